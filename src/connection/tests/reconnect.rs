//! A lane from one connection to the next: proofs, back-offs, and who is told of them.

use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::net::TcpListener;

use super::*;
use crate::{
    LockManager, Node,
    connection::{pipeline::Disconnect, reconnect::ConnectJob},
};

/// The lane to the first of two nodes, whose server says nothing unless a test does.
struct Fixture {
    managed: ManagedConnection,
    listener: TcpListener,
    reconnects: Arc<AtomicUsize>,
}

async fn fixture(node_timeout: Duration) -> Fixture {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let manager = LockManager::single(format!("redis://{address}"))
        .node_timeout(node_timeout)
        .build()
        .unwrap();
    let node: &Node = manager.engine().quorum.node(0);
    let duplicates = Arc::new(DuplicateDetector::new([(node.name(), false); 2].into_iter()));
    let reconnects = Arc::<AtomicUsize>::default();
    let counter = reconnects.clone();
    let on_reconnect = Arc::new(move || _ = counter.fetch_add(1, Ordering::Relaxed));
    let connector = Connector::url(&format!("redis://{address}")).unwrap().without_client_info();
    let settings = &manager.engine().settings;
    let managed = ManagedConnection::new(
        ("a:1".into(), 0),
        duplicates,
        connector,
        Arc::default(),
        settings,
        (on_reconnect, Arc::new(|_, _| {})),
    );
    Fixture { managed, listener, reconnects }
}

#[tokio::test]
async fn a_server_that_does_not_tell_who_it_is_keeps_its_connection() {
    let Fixture { managed, listener, .. } = fixture(Duration::from_secs(30)).await;
    assert!(!managed.is_up());
    let serve = async {
        let (mut server, _) = listener.accept().await.unwrap();
        drop(listener);
        for (request, reply) in
            [(cmd("INFO").arg("server").take(), "-NOPERM\r\n"), (cmd("PING"), "+PONG\r\n")]
        {
            server.read_exact(&mut request.get_packed_command()).await.unwrap();
            server.write_all(reply.as_bytes()).await.unwrap();
        }
        server
    };
    let (pong, _server) = tokio::join!(managed.ping(), serve);
    assert!(pong.is_ok() && managed.is_up());
    assert!(
        lock(&managed.shared.state)
            .connections()
            .all(|opened| opened.connection_id.is_single_server)
    );
}

#[tokio::test(start_paused = true)]
async fn waiters_are_told_only_of_a_node_that_was_away_and_may_vote() {
    for (failures, excluded, expected) in
        [(0, None, 0), (1, None, 1), (1, Some(Failure::UnexpectedReply), 0)]
    {
        let Fixture { managed, listener, reconnects } = fixture(NODE_TIMEOUT).await;
        let (connection, mut server) = connection(32);
        lock(&connection.pipeline).eligibility.excluded = excluded;
        managed.shared.connect(ConnectJob { failures, suspect: Some(connection.clone()) });
        sleep(NODE_TIMEOUT / 5).await;
        server.write_all(b"+PONG\r\n").await.unwrap();
        assert!(timeout(TICK, listener.accept()).await.is_err(), "the proof came in time");
        assert!(managed.is_current(connection.connection_id));
        assert_eq!(reconnects.load(Ordering::Relaxed), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_connection_that_does_not_answer_its_proof_is_not_used_again() {
    let fixture = fixture(10 * NODE_TIMEOUT).await;
    let (connection, _server) = connection(32);
    fixture.managed.shared.connect(ConnectJob { failures: 0, suspect: Some(connection.clone()) });
    fixture.managed.shared.changed.notified().await;
    assert!(!fixture.managed.is_current(connection.connection_id));
}

#[tokio::test(start_paused = true)]
async fn a_call_waits_for_a_connection_no_longer_than_for_an_answer() {
    let fixture = fixture(NODE_TIMEOUT).await;
    let (query, replies) = Query::new([query(1)].into(), None);
    sleep(NODE_TIMEOUT / 2).await;
    fixture.managed.shared.send(Entry::Query(query.into()), WriteMode::Now);
    let result = timeout(NODE_TIMEOUT * 3 / 4, replies).await;
    assert!(matches!(result, Ok(Ok(Err(Failure::TimedOut(_))))), "{result:?}");
}

#[tokio::test(start_paused = true)]
async fn a_server_without_a_vote_breaks_no_lock_and_a_query_opens_the_next_connection() {
    let fixture = fixture(NODE_TIMEOUT).await;
    let (connection, mut server) = connection(32);
    lock(&connection.pipeline).eligibility.excluded = Some(Failure::UnexpectedReply);
    lock(&fixture.managed.shared.state).phase = Phase::Up(connection);
    fixture.managed.execute(&claim().identity, RELEASE).await.unwrap_err();
    assert!(!matches!(server.read_u8().now_or_never(), Some(Ok(_))));
    sleep(Duration::from_secs(1)).await;
    let ping = fixture.managed.query_at(None, cmd("PING"));
    assert!(matches!(ping.await, Err(Failure::TimedOut(_))));
}

#[tokio::test(start_paused = true)]
async fn the_back_off_doubles_up_to_a_second_and_is_up_to_a_quarter_longer() {
    let mut state = ConnectionState::new();
    let since = Instant::now();
    for (failures, millis) in [(0, 0), (1, 50), (2, 100), (9, 1_000)] {
        state.phase = Phase::Down(Disconnect { since, cause: Failure::NotConnected, failures });
        for _ in 0..50 {
            let delay = (state.reconnect_at().unwrap() - since).as_millis();
            assert!((millis..=millis * 5 / 4).contains(&delay), "{delay} ms after {failures}");
        }
    }
}

#[test]
fn a_lane_keeps_and_closes_all_connections_that_are_not_broken() {
    let all @ [broken, old, older, current] = &[(); 4].map(|()| driverless(SINGLE_SERVER));
    let mut state = ConnectionState::new();
    broken.fail_all(&Failure::NotConnected, &mut Deferred::default());
    for retired in [broken, older, old] {
        state.retire(retired.clone());
    }
    state.phase = Phase::Up(current.clone());
    assert!(
        state.start_health_check(old.clone(), entry()).is_err(),
        "another thread has replaced it"
    );
    state.close();
    let closing = all.each_ref().map(|connection| lock(&connection.pipeline).is_closing);
    assert_eq!(closing, [false, true, true, true]);
}
