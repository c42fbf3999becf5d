//! A lane from one connection to the next: proofs, back-offs, and who is told of them.

use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::net::TcpListener;

use super::*;
use crate::{
    LockManager, Node,
    connection::{pipeline::End, reconnect::Dial},
};

/// The lane to the first of two nodes, whose server says nothing unless a test does.
struct Scene {
    lane: Lane,
    listener: TcpListener,
    recoveries: Arc<AtomicUsize>,
}

async fn scene(node_timeout: Duration) -> Scene {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let manager = LockManager::single(format!("redis://{address}"))
        .node_timeout(node_timeout)
        .build()
        .unwrap();
    let node: &Node = manager.keeper().quorum.node(0);
    let servers = Arc::new(Servers::new([(node.name(), false); 2].into_iter()));
    let recoveries = Arc::<AtomicUsize>::default();
    let counted = recoveries.clone();
    let recovered = Arc::new(move || _ = counted.fetch_add(1, Ordering::Relaxed));
    let source = Connector::url(&format!("redis://{address}")).unwrap().without_client_info();
    let settings = &manager.keeper().settings;
    let lane = Lane::new(
        ("a:1".into(), 0),
        servers,
        source,
        Arc::default(),
        settings,
        (recovered, Arc::new(|_, _| {})),
    );
    Scene { lane, listener, recoveries }
}

#[tokio::test]
async fn a_server_that_does_not_tell_who_it_is_keeps_its_connection() {
    let Scene { lane, listener, .. } = scene(Duration::from_secs(30)).await;
    assert!(!lane.is_up());
    let serve = async {
        let (mut server, _) = listener.accept().await.unwrap();
        drop(listener);
        for (asked, reply) in
            [(cmd("INFO").arg("server").take(), "-NOPERM\r\n"), (cmd("PING"), "+PONG\r\n")]
        {
            server.read_exact(&mut asked.get_packed_command()).await.unwrap();
            server.write_all(reply.as_bytes()).await.unwrap();
        }
        server
    };
    let (pong, _server) = tokio::join!(lane.ping(), serve);
    assert!(pong.is_ok() && lane.is_up());
    assert!(lock(&lane.shared.state).connections().all(|opened| opened.via.is_single_server));
}

#[tokio::test(start_paused = true)]
async fn waiters_are_told_only_of_a_node_that_was_away_and_may_vote() {
    for (failures, barred, told) in
        [(0, None, 0), (1, None, 1), (1, Some(Failure::UnexpectedReply), 0)]
    {
        let Scene { lane, listener, recoveries } = scene(NODE_TIMEOUT).await;
        let (connection, mut server) = connection(32);
        lock(&connection.queue).standing.barred = barred;
        lane.shared.connect(Dial { failures, doubted: Some(connection.clone()) });
        sleep(NODE_TIMEOUT / 5).await;
        server.write_all(b"+PONG\r\n").await.unwrap();
        assert!(timeout(TICK, listener.accept()).await.is_err(), "the proof came in time");
        assert!(lane.stands(connection.via));
        assert_eq!(recoveries.load(Ordering::Relaxed), told);
    }
}

#[tokio::test(start_paused = true)]
async fn a_connection_that_does_not_answer_its_proof_is_not_used_again() {
    let scene = scene(10 * NODE_TIMEOUT).await;
    let (connection, _server) = connection(32);
    scene.lane.shared.connect(Dial { failures: 0, doubted: Some(connection.clone()) });
    scene.lane.shared.changed.notified().await;
    assert!(!scene.lane.stands(connection.via));
}

#[tokio::test(start_paused = true)]
async fn a_call_waits_for_a_connection_no_longer_than_for_an_answer() {
    let scene = scene(NODE_TIMEOUT).await;
    let (query, replies) = Query::new([query(1)].into(), None);
    sleep(NODE_TIMEOUT / 2).await;
    scene.lane.shared.post(Entry::Query(query.into()), Write::Now);
    let told = timeout(NODE_TIMEOUT * 3 / 4, replies).await;
    assert!(matches!(told, Ok(Ok(Err(Failure::TimedOut(_))))), "{told:?}");
}

#[tokio::test(start_paused = true)]
async fn a_server_without_a_vote_breaks_no_lock_and_a_query_opens_the_next_connection() {
    let scene = scene(NODE_TIMEOUT).await;
    let (connection, mut server) = connection(32);
    lock(&connection.queue).standing.barred = Some(Failure::UnexpectedReply);
    lock(&scene.lane.shared.state).phase = Phase::Up(connection);
    scene.lane.ask(&claim().identity, RELEASE).await.unwrap_err();
    assert!(!matches!(server.read_u8().now_or_never(), Some(Ok(_))));
    sleep(Duration::from_secs(1)).await;
    let ping = scene.lane.query_at(None, cmd("PING"));
    assert!(matches!(ping.await, Err(Failure::TimedOut(_))));
}

#[tokio::test(start_paused = true)]
async fn the_back_off_doubles_up_to_a_second_and_is_up_to_a_quarter_longer() {
    let mut state = LaneState::new();
    let since = Instant::now();
    for (failures, millis) in [(0, 0), (1, 50), (2, 100), (9, 1_000)] {
        state.phase = Phase::Down(End { since, cause: Failure::NotConnected, failures });
        for _ in 0..50 {
            let pause = (state.opens_at().unwrap() - since).as_millis();
            assert!((millis..=millis * 5 / 4).contains(&pause), "{pause} ms after {failures}");
        }
    }
}

#[test]
fn a_lane_keeps_and_closes_all_connections_that_are_not_broken() {
    let all @ [broken, old, older, current] = &[(); 4].map(|()| undriven(TO_ONE_SERVER));
    let mut state = LaneState::new();
    broken.end_all(&Failure::NotConnected, &mut Untold::default());
    for retired in [broken, older, old] {
        state.retire(retired.clone());
    }
    state.phase = Phase::Up(current.clone());
    assert!(state.doubt(old.clone(), entry()).is_err(), "another thread has replaced it");
    state.close();
    let are_closing = all.each_ref().map(|connection| lock(&connection.queue).is_closing);
    assert_eq!(are_closing, [false, true, true, true]);
}
