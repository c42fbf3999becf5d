//! How holders and outages are reported to a user who waits for a lock or inspects it.

use std::time::{Duration, Instant};

use serde_json::Value;

use crate::process::{Running, redlatch, redlatch_with_timeout, run_on};
use crate::support::{Proxy, Server, eventually, secs, with_timeout};
use crate::workdir::WorkDir;

const UNTIL_STOPPED: &str = "echo up > up; while ! test -e stop; do sleep 0.02; done";

/// Starts a job that holds the lock until the file `stop` exists.
async fn holder(servers: &[Server], workdir: &WorkDir, options: &[&str], key: &str) -> Running {
    let args = [&["run"], options, &[key, "sh", "-c", UNTIL_STOPPED]].concat();
    let holder = Running::start(workdir.apply_to(&mut redlatch(servers, &args)));
    workdir.wait_for_file("up").await;
    holder
}

#[tokio::test]
async fn plain_run_on_done_marker_exits_immediately_with_hint() {
    let servers = Server::start_many(3);
    run_on(&servers, &["run", "--once", "12h", "--holder", "db1", "a job", "true"])
        .await
        .assert_code(0);
    let again = "a job already succeeded on db1, started at ";
    for options in [&[][..], &["-n"], &["--wait", "1h"]] {
        let args = [&["run"], options, &["a job", "echo", "ran"]].concat();
        let ended = with_timeout(run_on(&servers, &args)).await;
        ended
            .assert_code(75)
            .assert_stderr(again)
            .assert_stderr("; to run it again, remove the mark on the same servers and database: redlatch break --key-prefix='' 'a job'");
        assert_eq!(ended.out, "");
    }
    with_timeout(run_on(&servers, &["run", "-E", "3", "a job", "true"])).await.assert_code(3);
    let mut output = Running::start(&mut redlatch(&servers, &["--json", "run", "a job", "true"]));
    let event = output.wait_for_event("not-acquired").await;
    assert_eq!(event["done"], true);
    assert!(event["message"].as_str().unwrap().starts_with(again), "{event}");
    run_on(&servers, &["run", "--once", "12h", "a job", "echo", "ran"]).await.assert_code(0);
    run_on(&servers, &["break", "--yes", "a job"]).await.assert_code(0);
    run_on(&servers, &["run", "a job", "echo", "ran"]).await.assert_code(0).assert_stdout("ran\n");
}

#[tokio::test]
async fn output_shows_held_since_and_renewal_state() {
    let (servers, workdir) = (Server::start_many(3), WorkDir::new());
    let holder = holder(&servers, &workdir, &["--holder", "db1"], "k").await;
    for args in [&["inspect", "k"][..], &["list"]] {
        let output = run_on(&servers, args).await.assert_code(0).out.clone();
        let (_, since) = output.split_once("held by db1 since ").unwrap();
        let (time, rest) = since.split_once(", ").unwrap();
        assert!(time.len() == 5 && time.as_bytes()[2] == b':', "{output}");
        assert!(rest.starts_with("renewed"), "{output}");
    }
    run_on(&servers, &["run", "-n", "k", "true"])
        .await
        .assert_code(75)
        .assert_stderr("k, held by db1 since ");
    let mut waiter = Running::start(&mut redlatch(&servers, &["run", "k", "true"]));
    assert!(
        waiter.wait_for_stderr("waiting for k, held by db1 since ").await.ends_with(", renewed")
    );
    drop(waiter);

    let json = |text: &str| -> Value { serde_json::from_str(text).unwrap() };
    let mut waiter = Running::start(&mut redlatch(&servers, &["--json", "run", "k", "true"]));
    let mut watch = Running::start(&mut redlatch(&servers, &["--json", "watch", "k"]));
    let output = [
        waiter.wait_for_event("waiting").await,
        json(&watch.next_stdout_line().await),
        run_on(&servers, &["--json", "inspect", "k"]).await.json().remove(0),
        run_on(&servers, &["--json", "list"]).await.json().remove(0),
    ];
    for report in &output {
        let since = report["held_since"].as_str().unwrap();
        assert!(since.starts_with("20") && since.ends_with('Z'), "{report}");
        assert_eq!(
            (&report["held_since"], &report["done"]),
            (&output[0]["held_since"], &false.into())
        );
    }
    std::fs::write(workdir.path("stop"), "").unwrap();
    holder.finish().await.assert_code(0);
    waiter.finish().await.assert_code(0);
}

#[tokio::test]
async fn inspect_reports_overdue_renewal_after_holder_dies() {
    let (servers, workdir) = ([Server::start()], WorkDir::new());
    let holder = holder(&servers, &workdir, &["--ttl", "20s"], "k").await;
    run_on(&servers, &["inspect", "k"]).await.assert_code(0).assert_stdout(", renewed");
    holder.signal(rustix::process::Signal::KILL);
    eventually("the renewal is overdue", async || {
        let out = run_on(&servers, &["inspect", "k"]).await.out;
        out.contains(", no recent renewal: it expires in ") && out.contains(" unless it is renewed")
    })
    .await;
}

#[tokio::test]
async fn waiter_reports_outage_once_and_acquires_after_recovery() {
    let servers = [Server::start()];
    servers[0].kill();
    for task in [&["--wait", "10m"][..], &["--once", "12h", "--wait", "4h"]] {
        let args = [&["run"], task, &["k", "echo", "ran"]].concat();
        let mut waiting = Running::start(&mut redlatch_with_timeout("500ms", &servers, &args));
        waiting.wait_for_stderr("still waiting for k: ").await;
        tokio::time::sleep(secs(1)).await;
        servers[0].restart();
        let ended = waiting.finish().await;
        ended.assert_code(0).assert_stderr("acquired k").assert_stdout("ran\n");
        assert_eq!(ended.err.matches("still waiting").count(), 1, "{ended:?}");
        servers[0].kill();
    }
}

#[tokio::test]
async fn waiter_reports_end_of_outage_while_lock_is_still_held() {
    let servers = [Server::start()];
    assert!(servers[0].foreign_lock("k", "another", secs(600)));
    let args = ["--json", "run", "--wait", "10m", "k", "echo", "ran"];
    let mut waiting = Running::start(&mut redlatch_with_timeout("500ms", &servers, &args));
    waiting.wait_for_event("waiting").await;
    servers[0].pause();
    let outage = waiting.wait_for_event("unreachable").await;
    assert!(outage["message"].as_str().unwrap().contains("no answer within"), "{outage}");
    servers[0].resume();
    assert_eq!(waiting.wait_for_event("reachable").await["key"], "k");
    servers[0].del("k");
    waiting.finish().await.assert_code(0).assert_stdout("ran\n");
}

/// One node's fencing counter is ahead, so the acquire needs a second round to raise the others. The progress report
/// must not mistake our own keys for another holder during that round.
#[tokio::test]
async fn slow_acquire_does_not_report_itself_as_holder() {
    let servers = Server::start_many(3);
    servers[0].command(&["SET", "{k}:fence", "8000000000000000"]);
    let proxies: Vec<_> = servers.iter().map(Proxy::start).collect();
    proxies.iter().for_each(|proxy| proxy.delay_replies(Duration::from_millis(400)));
    let urls: Vec<_> = proxies.iter().map(Proxy::url).collect();
    let args = ["--nodes", &urls.join(","), "run", "k", "echo", "ran"];
    let start = Instant::now();
    let ended = run_on(&[], &args).await;
    assert!(start.elapsed() > secs(1), "the proxies must slow the acquire down");
    ended.assert_code(0).assert_stdout("ran\n");
    assert_eq!(ended.err, "");
}

/// The acquire and the first poll for the holder wait for the same connection, so their replies arrive together.
#[tokio::test]
async fn slow_connect_does_not_report_itself_as_holder() {
    let server = Server::start();
    let proxy = Proxy::start(&server);
    proxy.delay_replies(Duration::from_millis(400));
    for args in [&["run", "a"][..], &["run", "--once", "1h", "b"], &["lead", "c"]] {
        let ended = run_on(&[], &[&["--nodes", &proxy.url()], args, &["true"]].concat()).await;
        assert!(!ended.assert_code(0).err.contains("waiting"), "{ended:?}");
    }
}

#[tokio::test]
async fn inspect_and_watch_show_permits_of_semaphore() {
    let (servers, workdirs) = (Server::start_many(3), [WorkDir::new(), WorkDir::new()]);
    let mut holders = Vec::new();
    for workdir in &workdirs {
        holders
            .push(holder(&servers, workdir, &["--permits", "2", "--holder", "db1"], "api").await);
    }
    let output = run_on(&servers, &["inspect", "api"]).await;
    output.assert_code(1).assert_stdout("api is a semaphore, of which 2 permits are taken");
    output
        .assert_stdout("\n  api#0  held by db1 since ")
        .assert_stdout("\n  api#1  held by db1 since ");
    let lock =
        run_on(&servers, &["--json", "inspect", "api"]).await.assert_code(1).json().remove(0);
    assert_eq!((&lock["held"], &lock["permits"][1]["key"]), (&false.into(), &"api#1".into()));

    let mut watch = Running::start(&mut redlatch(&servers, &["watch", "api"]));
    let mut first = [(); 3].map(|()| String::new());
    for line in &mut first {
        *line = watch.next_stdout_line().await;
    }
    first.sort();
    assert!(first[0].starts_with("api is free"), "{first:?}");
    assert!(first[1].starts_with("api#0 is held by db1 since "), "{first:?}");
    workdirs.iter().for_each(|workdir| std::fs::write(workdir.path("stop"), "").unwrap());
    assert!(watch.next_stdout_line().await.contains("was released by db1"));
    for holder in holders {
        holder.finish().await.assert_code(0);
    }
}

#[tokio::test]
async fn inspect_finds_permit_in_high_slot() {
    let servers = [Server::start()];
    assert!(servers[0].foreign_lock("api#700", "another", secs(600)));
    let output = run_on(&servers, &["inspect", "api"]).await;
    output.assert_code(1).assert_stdout("of which 1 permit is taken\n  api#700  held by another ");
}

#[tokio::test]
async fn list_shows_number_of_waiters() {
    let (servers, workdir) = (Server::start_many(3), WorkDir::new());
    let holder = holder(&servers, &workdir, &[], "k").await;
    let waiting = async || run_on(&servers, &["--json", "list"]).await.json()[0]["waiting"].clone();
    assert_eq!(waiting().await, 0);
    let waiters = [(); 2].map(|()| Running::start(&mut redlatch(&servers, &["run", "k", "true"])));
    eventually("both are counted", async || waiting().await == 2).await;
    run_on(&servers, &["list"]).await.assert_code(0).assert_stdout("; 2 processes wait or watch");
    std::fs::write(workdir.path("stop"), "").unwrap();
    holder.finish().await.assert_code(0);
    for waiter in waiters {
        waiter.finish().await.assert_code(0);
    }
}
