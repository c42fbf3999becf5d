name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

env:
  CARGO_TERM_COLOR: always
  FEATURES: serde,metrics,cluster,sentinel,cli,test-util

jobs:
  all:
    name: Every check
    runs-on: ubuntu-latest
    timeout-minutes: 90
    # A fixed version, so that a new lint does not fail an unrelated change. The nightly job `newest-dependencies` shows new lints.
    env:
      RUSTUP_TOOLCHAIN: "1.100.1" # overrides rust-toolchain.toml; must be identical to the name below and in CONTRIBUTING.md
    steps:
      - uses: actions/checkout@v7
      - uses: dtolnay/rust-toolchain@1.100.1
        with: { components: "rustfmt, clippy" }
      - uses: Swatinem/rust-cache@v2
      - uses: taiki-e/install-action@nextest
      - uses: mamba-org/setup-micromamba@v3
      - run: bash .ci/run --full

  cargo-test:
    name: Without nextest, and with few file descriptors
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
      - uses: dtolnay/rust-toolchain@stable
      - uses: Swatinem/rust-cache@v2
      - run: |
          ulimit -Sn 256 # the default of macOS
          ./scripts/test

  root:
    name: Stopping a job, partitions and protected mode, as root
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
      - uses: dtolnay/rust-toolchain@stable
      - uses: Swatinem/rust-cache@v2
      - run: ./scripts/ensure-redis
      - run: sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0
      - name: The tests that need root or user namespaces
        env:
          # The variables are listed because sudo-rs ignores -E.
          CARGO_TARGET_X86_64_UNKNOWN_LINUX_GNU_RUNNER: sudo --preserve-env=REDLATCH_TEST_SKIPPED,RUST_TEST_THREADS
          REDLATCH_TEST_SKIPPED: ${{ runner.temp }}/skipped
        run: |
          touch "$REDLATCH_TEST_SKIPPED"
          chmod o+x "$HOME" # in a user namespace, root has no special rights to the files of other users
          cargo test --features "$FEATURES" --test cli -- daemons:: descendants:: signals:: terminal::
          cargo test --features "$FEATURES" --test integration -- connection::partition:: server_in_protected_mode
          # A skipped test fails the job. Keep this last, because `set -e` ignores a negated command.
          ! grep . "$REDLATCH_TEST_SKIPPED"

  servers:
    name: ${{ matrix.image }}
    runs-on: ubuntu-latest
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        include:
          - { image: "redis:6.2", server: redis-server }
          - { image: "redis:7.4", server: redis-server }
          - { image: "redis:8.0", server: redis-server }
          - { image: "valkey/valkey:8.1", server: valkey-server }
    steps:
      - uses: actions/checkout@v7
      - uses: dtolnay/rust-toolchain@stable
      - uses: Swatinem/rust-cache@v2
      - uses: taiki-e/install-action@nextest
      - name: Put the server of the image on the PATH
        run: |
          sudo apt-get update -qq && sudo apt-get install -y -qq redis-tools
          container=$(docker create ${{ matrix.image }})
          docker cp "$container:/usr/local/bin/${{ matrix.server }}" server
          sudo install server /usr/local/bin/redis-server
          redis-server --version
      - run: ./scripts/test --servers system

  conda-forge:
    name: ${{ matrix.server }}
    runs-on: ubuntu-latest
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        server: [redis-6.2.6, redis-8.8.0, valkey-9.0.3, valkey-9.1.0]
    steps:
      - uses: actions/checkout@v7
      - uses: dtolnay/rust-toolchain@stable
      - uses: Swatinem/rust-cache@v2
      - uses: taiki-e/install-action@nextest
      - uses: mamba-org/setup-micromamba@v3
      - run: ./scripts/test --servers ${{ matrix.server }}

  macos:
    name: macOS
    runs-on: macos-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
      - uses: dtolnay/rust-toolchain@stable
      - uses: Swatinem/rust-cache@v2
      - uses: taiki-e/install-action@nextest
      - run: cargo build --all-targets --features "$FEATURES"
      - run: cargo nextest run --lib --features "$FEATURES" -E 'not test(/^simulation::|::differential::/)' # no redis-server here
      - run: ./scripts/test --simulation
      - name: In-memory tests
        run: cargo nextest run --test integration --features "$FEATURES" -E 'test(in_memory) | test(/^memory::paused_clock::/)'

  windows:
    name: Quick start on Windows
    runs-on: windows-latest
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v7
      - uses: dtolnay/rust-toolchain@stable
      - uses: Swatinem/rust-cache@v2
      - run: cargo run --example quickstart

  features:
    name: Features, alone and in pairs
    runs-on: ubuntu-latest
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v7
      - uses: dtolnay/rust-toolchain@stable
      - uses: Swatinem/rust-cache@v2
      - uses: taiki-e/install-action@cargo-hack
      - run: cargo hack check --lib --feature-powerset --depth 2 --exclude-features model --no-dev-deps

  minimal-versions:
    name: Oldest dependencies that we ask for
    runs-on: ubuntu-latest
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v7
      - uses: dtolnay/rust-toolchain@nightly
      - uses: dtolnay/rust-toolchain@stable
      - name: Remove the examples and dev-dependencies, which users do not build
        run: sed -i -e '/^members =/d;/^default-members =/d' -e '/^\[dev-dependencies\]/,/^$/d' Cargo.toml
      - run: cargo +nightly generate-lockfile -Z direct-minimal-versions
      - run: cargo +stable check --lib --bins --features "$FEATURES"

  deny:
    name: Licences and advisories
    runs-on: ubuntu-latest
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v7
      - uses: EmbarkStudios/cargo-deny-action@v2

  semver:
    name: Semantic versioning since the last release
    runs-on: ubuntu-latest
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v7
        with: { fetch-depth: 0 }
      - uses: dtolnay/rust-toolchain@stable
      - uses: Swatinem/rust-cache@v2
      - uses: taiki-e/install-action@cargo-semver-checks
      - run: cargo semver-checks --package redlatch --only-explicit-features --features serde,metrics,cluster,sentinel,tls-rustls,test-util --release-type minor --baseline-rev "$(cat scripts/lib/compat/baseline)"
