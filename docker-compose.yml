# Redis servers for trying out redlatch: one for the single-node manager, five for the quorum manager. All run the
# redis:7-alpine image, persist nothing and are published on the loopback interface only.
#
#     docker compose up --wait single
#     REDLATCH_NODES=redis://127.0.0.1:6379 cargo run --example quickstart
#
#     docker compose up --wait node1 node2 node3 node4 node5
#     REDLATCH_NODES=redis://127.0.0.1:7001,redis://127.0.0.1:7002,redis://127.0.0.1:7003,redis://127.0.0.1:7004,redis://127.0.0.1:7005 \
#         cargo run --example quickstart
#
#     docker compose down

name: redlatch

x-redis: &redis
  image: redis:7-alpine
  command: ["redis-server", "--save", "", "--appendonly", "no"]
  tmpfs: ["/data"]
  healthcheck:
    test: ["CMD-SHELL", "redis-cli ping | grep -q PONG"]
    interval: 1s
    timeout: 2s
    retries: 15

services:
  single:
    <<: *redis
    ports: ["127.0.0.1:6379:6379"]
  node1:
    <<: *redis
    ports: ["127.0.0.1:7001:6379"]
  node2:
    <<: *redis
    ports: ["127.0.0.1:7002:6379"]
  node3:
    <<: *redis
    ports: ["127.0.0.1:7003:6379"]
  node4:
    <<: *redis
    ports: ["127.0.0.1:7004:6379"]
  node5:
    <<: *redis
    ports: ["127.0.0.1:7005:6379"]
