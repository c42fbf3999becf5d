//! `redlatch break`.

use serde_json::json;

use crate::isolation::isolated_command;
use crate::process::{Finished, Running, redlatch, run_on};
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
    run_on(&servers, &["break", "--foreign", "k"]).await.assert_code(64).assert_stderr("--yes");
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
    for options in [&["--foreign"][..], &[]] {
        servers.iter().for_each(|server| assert!(server.foreign_lock("k", "another", secs(60))));
        run_on(&servers, &[&["break", "--yes", "k"], options].concat())
            .await
            .assert_code(0)
            .assert_stdout("broke k, held by another");
        assert!(servers.iter().all(|server| server.get("k").is_none()), "{options:?}");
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
    let broken = run_on(&servers, &["break", "--yes", "--foreign", "k", "--json"]).await;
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
    run_on(&servers[..1], &["run", "--once", "1h", "k", "--", "true"]).await.assert_code(0);
    run_on(&servers, &["inspect", "k"]).await.assert_code(1);
    run_on(&servers, &["break", "--yes", "k"])
        .await
        .assert_code(0)
        .assert_stdout("k was not held; removed");
    assert_eq!(servers[0].get("k"), None);
    run_on(&servers, &["break", "--yes", "k"]).await.assert_code(1).assert_stdout("k is free");
}

#[tokio::test]
async fn break_reports_free_lock_if_different_marks_cannot_be_deleted() {
    let servers = Server::start_many(3);
    for server in servers[..2].chunks(1) {
        run_on(server, &["run", "--once", "1h", "k", "true"]).await.assert_code(0);
        server[0].command(&["ACL", "SETUSER", "default", "-del"]);
    }
    let ended = run_on(&servers, &["break", "--yes", "--json", "k"]).await;
    assert_eq!(ended.assert_code(1).json()[0]["outcome"], "not-held");
}

#[tokio::test]
async fn break_removes_foreign_lock_whose_counters_differ() {
    let servers = Server::start_many(3);
    for (server, counter) in servers.iter().zip(["7", "8", "9"]) {
        assert!(server.foreign_lock("k", "another", secs(60)));
        server.command(&["SET", "{k}:fence", counter, "EX", "60"]);
    }
    run_on(&servers, &["break", "--yes", "k"]).await.assert_code(0).assert_stdout("broke k");
    assert!(servers.iter().all(|server| server.get("k").is_none()));
}

/// Each key is the vote of a different attempt, which may still win with it.
#[tokio::test]
async fn break_leaves_unfinished_attempts_of_one_owner() {
    let servers = Server::start_many(3);
    for (server, fence) in servers.iter().zip(["7 a1", "7 b2", "7 c3"]) {
        assert!(server.foreign_lock("k", "deploy-4711", secs(60)));
        server.command(&["SET", "{k}:fence", fence, "EX", "60"]);
    }
    let ended = run_on(&servers, &["break", "--yes", "k"]).await;
    ended.assert_code(75).assert_stdout("k was not broken: deploy-4… still holds it");
    assert!(servers.iter().all(|server| server.get("k").is_some()));
}

#[tokio::test]
async fn break_says_why_it_leaves_value_that_is_not_utf8() {
    let servers = [Server::start()];
    servers[0].command(&["EVAL", r"return redis.call('SET', KEYS[1], '\255\254')", "1", "k"]);
    let ended = run_on(&servers, &["break", "--yes", "--foreign", "k"]).await;
    ended.assert_code(75).assert_stdout("k cannot be broken, because its value is not UTF-8");
}

#[tokio::test]
async fn break_frees_lock_whose_majority_includes_server_that_is_down() {
    for (mode, holder) in [
        (&[][..], &[][..]),
        (&[], &["--holder", "anna"]),
        (&["--shared"], &[]),
        (&["--shared"], &["--holder", "anna"]),
    ] {
        let servers = Server::start_many(3);
        let _running = hold(&servers[..2], &[mode, &["--holder", "anna", "k"]].concat()).await;
        servers[1].kill();
        let broken = run_on(&servers, &[&["break", "--yes", "k"], holder].concat()).await;
        broken.assert_code(0).assert_stdout("anna");
        run_on(&servers, &["run", "-n", "k", "true"]).await.assert_code(0);
        run_on(&servers, &["break", "--yes", "k"]).await.assert_code(1).assert_stdout("k is free");
    }
}

#[tokio::test]
async fn break_fails_if_server_that_is_down_decides_between_two_holders() {
    let servers = Server::start_many(3);
    assert!(servers[0].foreign_lock("k", "stale", secs(600)));
    let _running = hold(&servers[1..], &["--holder", "anna", "k"]).await;
    servers[2].kill();
    for holder in [&[][..], &["--holder", "anna"]] {
        let ended = run_on(&servers, &[&["break", "--yes", "k"], holder].concat()).await;
        ended.assert_code(69).assert_stderr("held by stale").assert_stderr("held by anna");
    }
    assert!(servers[..2].iter().all(|server| server.get("k").is_some()));
}

#[tokio::test]
async fn break_removes_different_marks_while_one_server_is_down() {
    for options in [["--once", "--once"], ["--once", "--min-hold"], ["--min-hold", "--min-hold"]] {
        let servers = Server::start_many(3);
        for (marked, option) in [&servers[..1], &servers[1..]].into_iter().zip(options) {
            run_on(marked, &["run", option, "1h", "k", "true"]).await.assert_code(0);
        }
        servers[2].kill();
        let ended = run_on(&servers, &["break", "--json", "k"]).await;
        assert_eq!(ended.assert_code(0).json()[0]["outcome"], "cleared");
        assert!(servers[..2].iter().all(|server| server.get("k").is_none()));
    }
}

#[tokio::test]
async fn break_fails_if_server_that_is_down_decides_between_mark_and_holder() {
    let servers = Server::start_many(3);
    run_on(&servers[..1], &["run", "--once", "1h", "k", "true"]).await.assert_code(0);
    let _running = hold(&servers[1..], &["k"]).await;
    servers[2].kill();
    run_on(&servers, &["break", "--yes", "k"]).await.assert_code(69);
    assert!(servers[..2].iter().all(|server| server.get("k").is_some()));
}

#[tokio::test]
async fn break_removes_healed_lock_while_one_server_is_down() {
    for fences in [["7", "9"], ["7 a1h", "9 a1"]] {
        let servers = Server::start_many(3);
        for (server, fence) in servers.iter().zip(fences) {
            assert!(server.foreign_lock("k", "deploy-4711", secs(600)));
            server.command(&["SET", "{k}:fence", fence]);
        }
        servers[2].kill();
        run_on(&servers, &["break", "--yes", "k"]).await.assert_code(0).assert_stdout("broke k");
        assert!(servers[..2].iter().all(|server| server.get("k").is_none()));
    }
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

async fn break_as(servers: &[Server], holder: &str, key: &str) -> Finished {
    run_on(servers, &["break", "--yes", "--holder", holder, key]).await
}

/// Starts a `run` with `args`, and waits until it has the lock.
async fn hold(servers: &[Server], args: &[&str]) -> Running {
    let args = [&["run", "--ttl", "10m"], args, &["sh", "-c", "echo up; exec sleep 600"]].concat();
    let mut running = Running::start(&mut redlatch(servers, &args));
    running.next_stdout_line().await;
    running
}

#[tokio::test]
async fn break_with_holder_frees_only_lock_with_exactly_that_name() {
    let servers = Server::start_many(3);
    let _running = hold(&servers, &["--holder", "job-42", "k"]).await;
    for other in ["job-4", "job-421", "JOB-42"] {
        let expected = format!("k is held by job-42, not by {other}; nothing was broken");
        break_as(&servers, other, "k").await.assert_code(75).assert_stdout(&expected);
    }
    // There is nothing to confirm, so no terminal is needed.
    let refused = run_on(&servers, &["break", "--json", "--holder", "job-4", "k"]).await;
    let expected = json!({"key": "k", "outcome": "other-holder", "held_by": "job-42"});
    assert_eq!(refused.assert_code(75).json(), [expected]);
    run_on(&servers, &["break", "--holder", "job-42", "k"]).await.assert_code(64);
    run_on(&servers, &["inspect", "k"]).await.assert_code(0);
    break_as(&servers, "job-42", "k").await.assert_code(0).assert_stdout("broke k, held by job-42");
    let free = run_on(&servers, &["break", "--json", "--holder", "job-42", "k"]).await;
    assert_eq!(free.assert_code(75).json()[0]["outcome"], "not-held");
}

#[tokio::test]
async fn break_with_holder_leaves_unnamed_lock_and_rejects_invalid_name() {
    let servers = [Server::start()];
    assert!(servers[0].foreign_lock("k", "another", secs(600)));
    break_as(&servers, "another", "k").await.assert_code(75);
    for name in ["", "a/b", &"x".repeat(65)] {
        break_as(&servers, name, "k").await.assert_code(64).assert_stderr("holder's name");
    }
    assert_eq!(servers[0].get("k").as_deref(), Some("another"));
}

#[tokio::test]
async fn break_with_holder_removes_only_marks_of_that_holder() {
    let servers = Server::start_many(3);
    for option in ["--min-hold", "--once"] {
        let args = ["run", "-n", option, "1h", "--holder", "anna", "k", "true"];
        run_on(&servers, &args).await.assert_code(0);
        break_as(&servers, "bert", "k").await.assert_code(75);
        break_as(&servers, "anna", "k").await.assert_code(0);
        run_on(&servers, &["inspect", "k"]).await.assert_code(1);
    }
    run_on(&servers[..1], &["run", "--once", "1h", "--holder", "anna", "m", "true"]).await;
    break_as(&servers, "bert", "m").await.assert_code(75);
    assert!(servers[0].get("m").is_some(), "the mark on a minority stays");
}

#[tokio::test]
async fn break_with_holder_releases_only_readers_with_that_name() {
    let servers = Server::start_many(3);
    let mut readers = Vec::new();
    for name in ["anna", "anna", "bert"] {
        readers.push(hold(&servers, &["--shared", "--holder", name, "k"]).await);
    }
    break_as(&servers, "carl", "k").await.assert_code(75).assert_stdout("k is shared by 3 readers");
    let broken = break_as(&servers, "anna", "k").await;
    broken.assert_code(0).assert_stdout("released 2 readers of k, held by anna");
    let status = run_on(&servers, &["inspect", "--json", "k"]).await.json();
    assert_eq!(status[0]["readers"].as_array().unwrap().len(), 1, "{status:?}");
    assert_eq!(status[0]["held_by"], "bert");
}

#[tokio::test]
async fn break_with_holder_frees_only_permits_of_that_holder() {
    let servers = [Server::start()];
    for name in ["anna", "bert", "anna"] {
        let args = ["run", "--permits", "3", "--min-hold", "1h", "--holder", name, "api", "true"];
        run_on(&servers, &args).await.assert_code(0);
    }
    break_as(&servers, "carl", "api").await.assert_code(75).assert_stdout("carl has no permit");
    let broken = run_on(&servers, &["break", "-y", "--json", "--holder", "anna", "api"]).await;
    let reports = broken.assert_code(0).json();
    assert_eq!(reports.iter().map(|report| &report["outcome"]).collect::<Vec<_>>(), ["broken"; 2]);
    let status = run_on(&servers, &["inspect", "api"]).await;
    status.assert_stdout("1 permit is taken").assert_stdout("bert");
}

#[tokio::test]
async fn ci_recipe_holds_lock_across_steps_and_frees_only_its_own() {
    let servers = [Server::start()];
    let (_, recipe) = include_str!("../../docs/recipes.md").split_once("across CI steps").unwrap();
    let blocks = recipe.split("```sh\n").skip(1).map(|rest| rest.split("```").next().unwrap());
    let [acquire, clean_up] = blocks.collect::<Vec<_>>()[..] else { panic!("{recipe}") };
    let step = |script: &str, job: &str| {
        let mut command = isolated_command("/bin/sh");
        command.args(["-ec", script]).env("CI_JOB_ID", job);
        command.env("REDLATCH_NODES", servers[0].url()).env("REDLATCH_NODE_TIMEOUT", "10s");
        Running::start(&mut command)
    };
    let assert_holder = async |name: &str| {
        run_on(&servers, &["inspect", "staging"]).await.assert_code(0).assert_stdout(name);
    };
    step(acquire, "42").finish().await.assert_code(0);
    let mut waiting = step(acquire, "43");
    waiting.wait_for_stderr("waiting").await;
    // Job 44 was cancelled before it got the lock.
    step(clean_up, "44").finish().await.assert_code(0);
    assert_holder("job-42").await;
    step(clean_up, "42").finish().await.assert_code(0);
    waiting.finish().await.assert_code(0);
    step(clean_up, "42").finish().await.assert_code(0);
    assert_holder("job-43").await;
    servers[0].kill();
    step(clean_up, "43").finish().await.assert_code(1);
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn break_with_holder_spares_lock_that_changes_hands_during_prompt() {
    let servers = [Server::start()];
    let keep = async |name: &str| {
        let args = ["run", "-n", "--min-hold", "1h", "--holder", name, "k", "true"];
        run_on(&servers, &args).await.assert_code(0);
    };
    keep("anna").await;
    let line = "redlatch break --holder anna k; exit $?";
    let mut session = crate::terminal::Session::start(&servers[0], line);
    session.wait_for_output("[y/N] ").await;
    servers[0].del("k");
    keep("bert").await;
    session.type_keys("y\n").await;
    session.wait_for_output("nothing was broken").await;
    assert_eq!(session.end().await, Some(75));
    run_on(&servers, &["inspect", "k"]).await.assert_code(0).assert_stdout("bert");
}
