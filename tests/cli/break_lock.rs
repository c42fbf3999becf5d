//! `redlatch break`.

use crate::process::{Running, redlatch, run_on};
use crate::support::{Server, secs};
use crate::workdir::WorkDir;

#[tokio::test]
async fn break_frees_lock_and_terminates_its_command() {
    let (workdir, servers) = (WorkDir::new(), Server::start_many(3));
    let script = "echo up > up; exec sleep 600";
    // The lock is renewed every 1.5 seconds, so the loss is detected quickly.
    let args = ["run", "--ttl", "30s", "--grace", "27s", "k", "--", "sh", "-c", script];
    let running = Running::start(workdir.apply_to(&mut redlatch(&servers, &args)));
    workdir.wait_for_file("up").await;
    let holder = format!("-{}", running.pid());
    let broken = run_on(&servers, &["break", "--yes", "k"]).await;
    broken.assert_code(0).assert_stdout("broke k, held by ").assert_stdout(&holder);
    run_on(&servers, &["run", "--no-wait", "k", "--", "true"]).await.assert_code(0);
    running.finish().await.assert_code(70).assert_stderr("k was taken away");
}

#[tokio::test]
async fn break_without_terminal_requires_yes() {
    let servers = [Server::start()];
    assert!(servers[0].foreign_lock("k", "another", secs(60)));
    run_on(&servers, &["break", "k"]).await.assert_code(64).assert_stderr("--yes");
    assert_eq!(servers[0].get("k").as_deref(), Some("another"));
}

#[tokio::test]
async fn break_of_free_lock_exits_1() {
    let servers = Server::start_many(3);
    assert!(servers[0].foreign_lock("k", "another", secs(60)), "lock on a minority");
    run_on(&servers, &["break", "--yes", "k"]).await.assert_code(1).assert_stdout("k is free");
    let broken = run_on(&servers, &["break", "--yes", "k", "--json"]).await;
    assert_eq!(broken.assert_code(1).json()[0]["outcome"], "not-held");
}

#[tokio::test]
async fn break_removes_lock_of_other_library() {
    let servers = Server::start_many(3);
    for with_counter in [false, true] {
        servers.iter().for_each(|server| assert!(server.foreign_lock("k", "another", secs(60))));
        run_on(&servers, &["break", "--yes", "k"])
            .await
            .assert_code(0)
            .assert_stdout("broke k, held by another");
        assert!(servers.iter().all(|server| server.get("k").is_none()), "{with_counter}");
        // Creates a fencing counter for the second iteration.
        run_on(&servers, &["run", "k", "--", "true"]).await.assert_code(0);
    }
}

#[tokio::test]
async fn break_removes_key_without_expiry() {
    let servers = [Server::start()];
    servers[0].command(&["SET", "k", "for-ever-and-ever"]);
    run_on(&servers, &["inspect", "k"])
        .await
        .assert_code(0)
        .assert_stdout("k is held by for-ever… with no expiry");
    let broken = run_on(&servers, &["break", "--yes", "k", "--json"]).await;
    let report = &broken.assert_code(0).json()[0];
    assert_eq!(report["outcome"], "broken");
    assert_eq!(report["held_by"], "for-ever…");
    assert_eq!(servers[0].get("k"), None);
}

#[tokio::test]
async fn break_removes_key_kept_by_min_hold() {
    let servers = Server::start_many(3);
    let args = ["run", "--no-wait", "--min-hold", "60s", "k", "--", "true"];
    run_on(&servers, &args).await.assert_code(0);
    let broken = run_on(&servers, &["break", "--yes", "k"]).await;
    broken.assert_code(0).assert_stdout("broke k, held by ").assert_stdout("(released)");
    run_on(&servers, &args).await.assert_code(0);
}

#[tokio::test]
async fn break_removes_done_marker_on_minority() {
    let servers = Server::start_many(3);
    run_on(&servers, &["run", "--once", "1h", "k", "--", "true"]).await.assert_code(0);
    servers[1..].iter().for_each(|server| server.del("k"));
    run_on(&servers, &["inspect", "k"]).await.assert_code(1);
    run_on(&servers, &["break", "--yes", "k"])
        .await
        .assert_code(0)
        .assert_stdout("k was not held; removed");
    assert_eq!(servers[0].get("k"), None);
    run_on(&servers, &["break", "--yes", "k"]).await.assert_code(1).assert_stdout("k is free");
}

#[tokio::test]
async fn break_fails_when_fencing_counters_disagree() {
    let servers = Server::start_many(3);
    for (server, counter) in servers.iter().zip(["7", "8", "9"]) {
        assert!(server.foreign_lock("k", "another", secs(60)));
        server.command(&["SET", "{k}:fence", counter, "EX", "60"]);
    }
    let ended = run_on(&servers, &["break", "--yes", "k"]).await;
    ended
        .assert_code(75)
        .assert_stdout("k cannot be broken")
        .assert_stdout("delete the key on each server");
    assert!(servers.iter().all(|server| server.get("k").is_some()));
}

/// The failed attempts of rivals move the counters of nodes on which the lock is healed later.
#[tokio::test]
async fn break_removes_lock_whose_counters_differ() {
    let servers = Server::start_many(3);
    for (fences, token) in [
        (["9 a1", "7 a1h", "8 a1"], 7),
        (["5 b2h", "7 a1", "7 a1"], 7),
        (["9 a1", "10 a1", "8 a1"], 10),
    ] {
        for (server, fence) in servers.iter().zip(fences) {
            assert!(server.foreign_lock("k", "deploy-4711", secs(600)));
            server.command(&["SET", "{k}:fence", fence]);
        }
        let status = run_on(&servers, &["inspect", "k", "--json"]).await;
        assert_eq!(status.json()[0]["fencing_token"], token);
        run_on(&servers, &["break", "--yes", "k"]).await.assert_code(0).assert_stdout("broke k");
        assert!(servers[1..].iter().all(|server| server.get("k").is_none()));
        servers[0].del("k");
    }
}
