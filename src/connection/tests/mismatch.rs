//! Replies that do not belong to the request at their position.

use std::assert_matches;

use super::{redis_rs_driver::redis_rs_connection, *};

const EXTEND: Command =
    Command::Touch { ttl: Some(TTL), token: 7, mode: crate::claim::command::TouchMode::Extend };

/// Commands, each with a reply that would be positive if it came from the right request.
const MISMATCHES: [(Command, &str); 5] = [
    (ACQUIRE, "$1\r\n1\r\n"),
    (ACQUIRE, ":7\r\n"),
    (EXTEND, "+OK\r\n"),
    (EXTEND, "*4\r\n$1\r\n1\r\n:2\r\n:7\r\n:60000\r\n"),
    (EXTEND, "$-1\r\n"),
];

async fn assert_closes(connection: &Connection, mut server: DuplexStream, case: (Command, &str)) {
    let claims = [claim(), claim()];
    send(connection, command(&claims[0], case.0));
    send(connection, command(&claims[1], ACQUIRE));
    sleep(TICK).await;
    // The second reply has the right shape, but nothing after a mismatch may count.
    server.write_all(format!("{}+OK\r\n", case.1).as_bytes()).await.unwrap();
    sleep(TICK).await;
    assert!(connection.is_broken(), "{case:?}");
    assert_matches!(connection.retirement().unwrap().cause, Failure::MismatchedReply);
    for claim in claims {
        assert!(!claim.read(|state| state.has_votes()));
        claim.withdraw();
        assert_eq!(claim.nodes_to_release()[..], [0], "the node may hold the key");
    }
}

#[tokio::test(start_paused = true)]
async fn mismatched_reply_closes_native_connection() {
    for case in MISMATCHES {
        let (connection, server) = connection(1 << 10);
        assert_closes(&connection, server, case).await;
    }
}

#[tokio::test(start_paused = true)]
async fn mismatched_reply_closes_redis_rs_connection() {
    for case in MISMATCHES {
        let (connection, server, _) = redis_rs_connection().await;
        assert_closes(&connection, server, case).await;
    }
}
