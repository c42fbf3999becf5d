//! The lines that the stock `tracing_subscriber::fmt` prints during the life of a lock.

use std::io::Write;
use std::ops::ControlFlow;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::{assert_matches, future::pending};

use redlatch::{LockManager, Once};
use tokio::time::{sleep, timeout};
use tracing::subscriber::DefaultGuard;
use tracing::{Instrument, Level};
use tracing_subscriber::fmt::format::FmtSpan;

use crate::support::{LONG_TTL, MAX_WAIT, Server, millis, secs, set_thread_subscriber};

/// The output of the stock subscriber on this thread, without timestamps.
#[derive(Clone, Default)]
struct Output(Arc<Mutex<Vec<u8>>>);

impl Output {
    fn capture(level: Level, span_events: FmtSpan) -> (Self, DefaultGuard) {
        let output = Self::default();
        let writer = output.clone();
        let builder = tracing_subscriber::fmt().with_max_level(level).with_span_events(span_events);
        let subscriber =
            builder.without_time().with_ansi(false).with_writer(move || writer.clone());
        (output, set_thread_subscriber(subscriber.finish()))
    }

    fn lines(&self) -> Vec<String> {
        let bytes = self.0.lock().unwrap();
        str::from_utf8(&bytes).unwrap().lines().map(|line| line.trim().to_owned()).collect()
    }
}

impl Write for Output {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn life_of_lock_is_logged_as_documented_in_memory() {
    let (output, _default) = Output::capture(Level::DEBUG, FmtSpan::NONE);
    let request = LockManager::in_memory().lock("invoice:42").ttl(secs(30));
    let work = request.run(async |guard| {
        tracing::info!(target: "shop", "charging the card");
        sleep(secs(12)).await;
        guard.extend(secs(60)).await.unwrap();
        guard.fencing_token().to_string()
    });
    let token = work.instrument(tracing::info_span!("request", id = 7)).await.unwrap();

    let lines = output.lines().join("\n").replace(&token, "1798236000123456");
    let spans = r#"request{id=7}:hold{key="invoice:42" fencing_token=1798236000123456}:"#;
    let expected = [
        format!(
            r#"DEBUG {spans} redlatch::lock: lock acquired key="invoice:42" fencing_token=1798236000123456 waited=0ns attempts=1"#
        ),
        format!("INFO {spans} shop: charging the card"),
        format!(r#"DEBUG {spans} redlatch::lock: lock renewed key="invoice:42" ttl=30s"#),
        format!(r#"DEBUG {spans} redlatch::lock: lock extended key="invoice:42" ttl=60s"#),
        format!(
            r#"DEBUG {spans} redlatch::lock: lock released key="invoice:42" held_for=12s was_valid=true"#
        ),
    ];
    assert_eq!(lines, expected.join("\n"));
    let manual = include_str!("../../../docs/monitoring.md");
    assert!(expected.iter().all(|line| manual.contains(line)), "monitoring.md shows other lines");
}

#[tokio::test(start_paused = true)]
async fn adoption_is_logged_in_memory() {
    let manager = LockManager::in_memory();
    let ticket = manager.lock("k").await.unwrap().into_ticket();
    let (output, _default) = Output::capture(Level::DEBUG, FmtSpan::NONE);
    let guard = manager.adopt(ticket).await.unwrap();

    let line = format!(r#"lock adopted key="k" fencing_token={}"#, guard.fencing_token());
    assert_matches!(&output.lines()[..], [only] if only.ends_with(&line), "{:?}", output.lines());
}

#[cfg(feature = "test-util")]
#[tokio::test(start_paused = true)]
async fn restored_lock_is_logged_in_hold_span_in_memory() {
    let (output, _default) = Output::capture(Level::DEBUG, FmtSpan::NONE);
    let (nodes, faults): (Vec<_>, Vec<_>) =
        (0..3).map(|_| redlatch::Node::in_memory_with_faults()).unzip();
    let guard = LockManager::quorum(nodes).build().unwrap().lock("k").auto_renew().await.unwrap();
    faults[0].lose("k");
    sleep(guard.ttl()).await;

    let line = output.lines().into_iter().find(|line| line.contains("lock restored")).unwrap();
    assert!(line.starts_with(r#"DEBUG hold{key="k""#), "{line}");
}

#[tokio::test(start_paused = true)]
async fn one_span_covers_whole_wait_in_memory() {
    let manager = LockManager::in_memory();
    manager.lock("k").ttl(millis(800)).await.unwrap().forget();
    let (output, _default) = Output::capture(Level::DEBUG, FmtSpan::NEW | FmtSpan::CLOSE);
    let _guard = manager.lock("k").await.unwrap();

    let lines = output.lines();
    let (acquired, waiting) = lines.split_last().unwrap();
    let waiting: Vec<_> = waiting.iter().filter(|line| !line.contains("hold{")).collect();
    assert!(waiting.iter().all(|line| line.starts_with(r#"DEBUG wait{key="k"}:"#)), "{lines:#?}");
    let count = |text: &str| waiting.iter().filter(|line| line.contains(text)).count();
    assert_eq!(count(r#"wait{key="k"}: redlatch::acquire: new"#), 1, "{lines:#?}");
    let attempts = count("attempt failed") + 1;
    assert!(attempts > 1 && acquired.ends_with(&format!("attempts={attempts}")), "{lines:#?}");
    assert!(acquired.contains("waited=80"), "{acquired}");
}

#[tokio::test(start_paused = true)]
async fn every_kind_of_request_logs_acquire_and_runs_work_in_hold_span_in_memory() {
    let (output, _default) = Output::capture(Level::DEBUG, FmtSpan::NONE);
    let manager = LockManager::in_memory();
    let work = || tracing::info!(target: "shop", "working");
    let once = manager.lock("once").run_once(secs(1), async |_| {
        work();
        Ok::<_, ()>(())
    });
    assert_matches!(once.await.unwrap(), Once::Ran(()));
    let election = manager.election("leader");
    let lead = election.lead(async |_| {
        work();
        ControlFlow::Break(())
    });
    lead.await.unwrap();
    manager.lock_all(["set"]).run(async |_| work()).await.unwrap();
    manager.lock_any(["any"]).run(async |_| work()).await.unwrap();
    drop(manager.lock("try").try_acquire().await.unwrap());
    drop(manager.lock_any(["try any"]).try_acquire().await.unwrap());

    let lines = output.lines();
    let count = |key: &str, text: &str| {
        let span = format!(r#"hold{{key="{key}" "#);
        lines.iter().filter(|line| line.contains(&span) && line.contains(text)).count()
    };
    for key in ["once", "leader", "set", "any", "try", "try any"] {
        let counts = ["lock acquired", "working", "lock released"].map(|text| count(key, text));
        assert_eq!(counts, [1, usize::from(!key.starts_with("try")), 1], "{key}: {lines:#?}");
    }
}

#[tokio::test(start_paused = true)]
async fn cancelled_work_is_dropped_in_hold_span_which_then_closes_in_memory() {
    struct LogOnDrop;
    impl Drop for LogOnDrop {
        fn drop(&mut self) {
            tracing::info!(target: "shop", "dropped");
        }
    }
    let (output, _default) = Output::capture(Level::DEBUG, FmtSpan::CLOSE);
    let run = LockManager::in_memory().lock("k").run(async |_| {
        let _state = LogOnDrop;
        pending::<()>().await;
    });
    timeout(secs(1), run).await.unwrap_err();

    let lines = output.lines();
    let [.., dropped, _released, closed] = &lines[..] else { panic!("{lines:#?}") };
    assert!(dropped.starts_with("INFO hold{") && dropped.ends_with("dropped"), "{lines:#?}");
    assert!(closed.starts_with("DEBUG hold{") && closed.ends_with("close"), "{lines:#?}");
}

#[tokio::test(start_paused = true)]
async fn renew_span_has_no_parent_if_another_task_left_its_span_entered_in_memory() {
    let (output, _default) = Output::capture(Level::DEBUG, FmtSpan::NEW);
    let _guard = LockManager::in_memory().lock("k").auto_renew_every(secs(1)).await.unwrap();
    let _stale = tracing::info_span!("request").entered();
    sleep(secs(2)).await;
    let lines = output.lines();
    assert!(lines.iter().any(|line| line.starts_with("DEBUG renew{")), "{lines:#?}");
}

#[test]
fn blocking_work_runs_in_hold_span() {
    let (output, _default) = Output::capture(Level::DEBUG, FmtSpan::NONE);
    let request = LockManager::in_memory().lock("k");
    request.blocking_run(|_| tracing::info!(target: "shop", "working")).unwrap();
    let is_work = |line: &String| line.starts_with("INFO hold{") && line.ends_with("working");
    assert!(output.lines().iter().any(is_work), "{:#?}", output.lines());
}

#[test]
fn blocking_run_once_runs_work_in_hold_span() {
    let (output, _default) = Output::capture(Level::DEBUG, FmtSpan::NONE);
    let outcome = LockManager::in_memory().lock("k").blocking_run_once(secs(60), |_| {
        tracing::info!(target: "shop", "working");
        Ok::<_, ()>(())
    });
    assert_eq!(outcome.unwrap(), Once::Ran(()));
    let is_work = |line: &String| line.starts_with("INFO hold{") && line.ends_with("working");
    assert!(output.lines().iter().any(is_work), "{:#?}", output.lines());
}

#[tokio::test(start_paused = true)]
async fn guard_does_not_keep_span_of_caller_open_at_info_level_in_memory() {
    let (output, _default) = Output::capture(Level::INFO, FmtSpan::CLOSE);
    let manager = LockManager::in_memory();
    let acquire = async {
        let ticket = manager.lock("adopted").await.unwrap().into_ticket();
        let guard = manager.lock("k").auto_renew().await.unwrap();
        (guard, manager.lock_all(["a", "b"]).await.unwrap(), manager.adopt(ticket).await.unwrap())
    };
    let _guards = acquire.instrument(tracing::info_span!("request", id = 7)).await;
    let [line] = &output.lines()[..] else { panic!("{:#?}", output.lines()) };
    assert!(line.starts_with("INFO request{id=7}") && line.ends_with("close"), "{line}");
}

#[tokio::test(start_paused = true)]
async fn loss_during_scoped_work_is_logged_in_span_of_caller_at_info_level_in_memory() {
    let (output, _default) = Output::capture(Level::INFO, FmtSpan::NONE);
    let manager = LockManager::in_memory();
    let request = |key| manager.lock(key).ttl(secs(10)).max_hold(secs(10));
    let set = manager.lock_all(["a", "b"]).ttl(secs(10)).max_hold(secs(10));
    let election = manager.election("leader").ttl(secs(10));
    let scopes = async {
        tokio::join!(
            request("run").run(async |_| pending::<()>().await),
            request("once").run_once(secs(60), async |_| pending::<Result<(), ()>>().await),
            set.run(async |_| pending::<()>().await),
            election.lead(async |_| pending::<ControlFlow<()>>().await),
        )
    };
    let mut scopes = pin!(scopes.instrument(tracing::info_span!("request", id = 7)));
    timeout(secs(1), scopes.as_mut()).await.unwrap_err();
    let leader = manager.inspect("leader").await.unwrap();
    manager.release("leader", leader.owner_token().unwrap()).await.unwrap();
    // The scopes are not polled, so the background task is the first to find the losses.
    sleep(secs(10)).await;
    let lines = output.lines();
    let is_in_span =
        |line: &String| line.starts_with("WARN request{id=7}: redlatch::lock: lock lost");
    assert!(lines.len() == 5 && lines.iter().all(is_in_span), "{lines:#?}");
}

#[test]
fn warnings_after_close_do_not_advise_close() {
    let (output, _default) = Output::capture(Level::WARN, FmtSpan::NONE);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let server = Server::start();
    let builder = LockManager::single(server.url()).node_timeout(MAX_WAIT).ttl(LONG_TTL);
    let manager = builder.release_timeout(millis(50)).build().unwrap();
    let live_guard = runtime.block_on(async {
        let guards = (manager.lock("dropped").await.unwrap(), manager.lock("live").await.unwrap());
        server.kill();
        drop(guards.0);
        assert_eq!(manager.close().await, 2);
        guards.1
    });
    drop(runtime);
    drop(live_guard);
    let mut lines = output.lines();
    lines.retain(|line| line.contains("the runtime ended"));
    assert_eq!(lines.len(), 2, "{lines:#?}");
    assert!(lines.iter().all(|line| !line.contains("await")), "{lines:#?}");
}
