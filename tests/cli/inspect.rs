//! `redlatch inspect`.

use crate::isolation::isolated_command;
use crate::process::{Running, redlatch, run_on};
use crate::support::{Fixture, Server, secs};
use crate::workdir::WorkDir;

#[tokio::test]
async fn inspect_shows_holder_and_every_vote() {
    let (workdir, fixture) = (WorkDir::new(), Fixture::with_servers(3));
    let servers = fixture.servers();
    let script = "echo $REDLATCH_FENCING_TOKEN > up; while ! test -e stop; do sleep 0.02; done";
    let mut command = redlatch(servers, &["run", "k", "--", "sh", "-c", script]);
    let running = Running::start(workdir.apply_to(&mut command));
    workdir.wait_for_file("up").await;
    fixture.wait_until_set("k").await;
    servers[2].kill();
    let token = workdir.read("up").trim().to_owned();
    let holder = format!("-{} since ", running.pid());
    let ended = run_on(servers, &["inspect", "k"]).await;
    ended.assert_code(0).assert_stdout("k is held by ").assert_stdout(&holder);
    ended.assert_stdout(&format!(", fencing token {token}\n")).assert_stdout("refused");

    let lock = run_on(servers, &["inspect", "--json", "k"]).await.assert_code(0).json().remove(0);
    assert_eq!((&lock["key"], &lock["held"]), (&"k".into(), &true.into()));
    assert_eq!(lock["fencing_token"].to_string(), token);
    assert!(lock["expires_in_ms"].as_u64().is_some_and(|remaining| remaining <= 30_000), "{lock}");
    let votes = lock["votes"].as_array().unwrap();
    assert_eq!((votes.len(), &votes[1]["node"]), (3, &servers[1].name().into()));
    assert_eq!(votes[1]["held_by"], lock["held_by"]);
    assert!(votes[0]["error"].is_null() && votes[2]["error"].is_string(), "{lock}");
    std::fs::write(workdir.path("stop"), "").unwrap();
    running.finish().await.assert_code(0);
}

#[tokio::test]
async fn inspect_of_free_lock_exits_1() {
    let servers = Server::start_many(3);
    run_on(&servers, &["inspect", "k"]).await.assert_code(1).assert_stdout("k is free\n");
    assert!(servers[1].foreign_lock("k", "another", secs(60)));
    run_on(&servers, &["inspect", "k"])
        .await
        .assert_code(1)
        .assert_stdout("k is free, but a minority of the servers has a holder");
    let lock = run_on(&servers, &["inspect", "k", "--json"]).await.assert_code(1).json().remove(0);
    assert!(lock["held"] == false && lock["held_by"].is_null(), "{lock}");
    assert_eq!(lock["votes"][1]["held_by"], "another");
}

#[tokio::test]
async fn output_never_contains_full_owner_token() {
    let (workdir, servers) = (WorkDir::new(), [Server::start()]);
    let script = "echo up > up; while ! test -e stop; do sleep 0.02; done; env";
    let mut command = redlatch(&servers, &["--json", "run", "k", "--", "sh", "-c", script]);
    let running = Running::start(workdir.apply_to(&mut command));
    workdir.wait_for_file("up").await;
    let owner = servers[0].get("k").unwrap();
    let (name, secret) = owner.split_once("/\u{1}").unwrap();
    assert!(name.ends_with(&format!("-{}", running.pid())) && secret.len() == 32, "{owner}");
    let (secret, shown) = (&secret[8..], &format!("held by {name} since "));
    let mut all = Vec::new();
    for args in
        [&["inspect", "k"][..], &["run", "--no-wait", "k", "--", "true"], &["break", "-y", "k"]]
    {
        all.push(run_on(&servers, args).await);
        all.push(run_on(&servers, &[&["--json"], args].concat()).await);
    }
    std::fs::write(workdir.path("stop"), "").unwrap();
    all.push(running.finish().await);
    let text = format!("{all:?}");
    assert!(text.contains(shown) && !text.contains(secret), "{text}");
}

#[tokio::test]
async fn broken_stdout_pipe_is_ignored() {
    let servers = [Server::start()];
    let inner = redlatch(&servers, &["ping"]);
    let mut command = isolated_command("bash");
    command.args(["-c", r#"sleep 0 | (exec 0<&-; "$0" "$@" | true); exit ${PIPESTATUS[0]}"#]);
    command.arg(inner.as_std().get_program()).args(inner.as_std().get_args());
    command.env("REDLATCH_NODES", servers[0].url());
    Running::start(&mut command).finish().await.assert_code(0).assert_silent();
}
