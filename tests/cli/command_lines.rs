//! Shell command lines with the spellings of options and variables, and their exit codes and output.

use std::path::Path;

use rustix::process::Signal;
use tokio::process::Command;

use crate::isolation::isolated_command;
use crate::process::{Running, redlatch};
use crate::support::{Server, eventually, with_timeout};

/// A command line, its expected exit code, and a substring of its expected stdout.
type Line = (&'static str, i32, &'static str);

#[tokio::test]
async fn run_and_lead_accept_their_options() {
    assert_results(&[
        ("redlatch run k ./say ran", 0, "ran\n"),
        ("redlatch run k -- ./say --json -q", 0, "--json -q\n"),
        ("redlatch run k sh -c 'exit 7'", 7, ""),
        ("redlatch run k sh -c 'kill -9 $$'", 137, ""),
        ("redlatch run k no-such-command", 127, ""),
        ("redlatch run k ./page", 126, ""),
        ("redlatch run k", 64, ""),
        ("redlatch run --nonsense k ./say ran", 64, ""),
        (
            "redlatch run k sh -c 'test $REDLATCH_FENCING_TOKEN -gt 1 && ./say $REDLATCH_KEY'",
            0,
            "k\n",
        ),
        ("redlatch run --ttl '1m 30s' --grace 20s --wait 20s k ./say ran", 0, "ran\n"),
        ("redlatch run k --no-wait --ttl 90 ./say ran", 0, "ran\n"),
        ("redlatch run -w 2.5 held ./say ran", 75, ""),
        ("redlatch run --timeout 2500ms held ./say ran", 75, ""),
        ("redlatch run -n held ./say ran", 75, ""),
        ("redlatch run --nonblock -E 9 held ./say ran", 9, ""),
        ("redlatch run --nb --conflict-exit-code 0 held ./say ran", 0, ""),
        ("redlatch run --min-hold 1m kept ./say 1 && redlatch run -n kept ./say 2", 75, "1\n"),
        ("redlatch run --once 1h o ./say 1 && redlatch run --once 1h o ./say 2", 0, "1\n"),
        ("redlatch run --once 1h p false || redlatch run --once 1h p ./say 2", 0, "2\n"),
        ("redlatch run --permits 2 s sh -c './say ${REDLATCH_KEY%#*}'", 0, "s\n"),
        ("redlatch run --pass-nodes k sh -c 'redlatch run inner ./say both'", 0, "both\n"),
        ("redlatch lead --ttl 5s --pass-nodes e sh -c 'redlatch leader e && exit 5'", 5, "e"),
        ("redlatch lead --json e true 2>&1", 0, "{\"event\":\"elected\",\"key\":\"e\",\"leader\":"),
        (
            "redlatch run --json k true 2>&1",
            0,
            "{\"event\":\"released\",\"key\":\"k\",\"exit_code\":0}",
        ),
        (
            "redlatch run --json -n held true 2>&1",
            75,
            "{\"event\":\"not-acquired\",\"key\":\"held\",\"held_by\":",
        ),
        ("redlatch run -v k true 2>&1", 0, "k"),
        ("redlatch --verbose run k true 2>&1", 0, "k"),
    ])
    .await;
}

#[tokio::test]
async fn inspection_break_and_help_commands_accept_their_options() {
    assert_results(&[
        ("redlatch inspect held", 0, "held is held by "),
        ("redlatch inspect free", 1, "free is free"),
        ("redlatch inspect --json held", 0, "{\"key\":\"held\",\"held\":true,\"held_by\":"),
        ("redlatch list", 0, "held  held by "),
        ("redlatch list --limit 5 --json 'h*'", 0, "\"held_by\":"),
        ("redlatch leader free", 1, ""),
        ("redlatch leader --json held", 0, "{\"election\":\"held\",\"leader\":"),
        ("redlatch leader --watch held | head -n 1", 0, "held"),
        ("redlatch leader -w held | head -n 1", 0, "held"),
        ("redlatch watch held | head -n 1", 0, "held is held by "),
        ("redlatch watch --json free | head -n 1", 0, "{\"event\":\"free\",\"key\":\"free\"}"),
        ("redlatch break held", 64, ""),
        ("redlatch break --yes free", 1, "free"),
        ("redlatch break -y held", 0, "broke held"),
        (
            "redlatch break --json --yes held",
            1,
            "{\"key\":\"held\",\"outcome\":\"not-held\",\"held_by\":null}",
        ),
        ("redlatch --version", 0, "redlatch "),
        ("redlatch -V", 0, "redlatch "),
        ("redlatch run --help", 0, "--conflict-exit-code"),
        ("redlatch -h", 0, "run"),
        ("redlatch completions bash", 0, "complete"),
        ("redlatch man run", 0, ".TH"),
    ])
    .await;
}

#[tokio::test]
async fn connection_options_and_variables_are_accepted() {
    assert_results(&[
        ("redlatch ping", 0, "127.0.0.1:"),
        ("redlatch ping --json", 0, "{\"node\":\"127.0.0.1:"),
        ("redlatch ping --quiet", 0, ""),
        ("redlatch -q ping", 0, ""),
        ("REDLATCH_NODES= redlatch ping", 64, ""),
        ("REDLATCH_NODES= redlatch --nodes $SERVER ping", 0, "127.0.0.1:"),
        ("REDLATCH_NODES= redlatch ping --nodes $SERVER --nodes $DOWN --json", 69, "\"error\":\""),
        (
            "printf '# one\\n%s\\n' $SERVER > nodes; redlatch --nodes-file nodes ping",
            0,
            "127.0.0.1:",
        ),
        ("redlatch doctor", 0, ""),
        ("redlatch doctor --json", 0, ""),
        (
            "redlatch --key-prefix p: run k redlatch --key-prefix= --nodes $SERVER inspect p:k",
            0,
            "p:k is held by ",
        ),
        (
            "REDLATCH_KEY_PREFIX=p: redlatch run --pass-nodes k redlatch --key-prefix '' inspect p:k",
            0,
            "p:k is held",
        ),
        ("redlatch --node-timeout 20s ping", 0, "127.0.0.1:"),
        ("REDLATCH_NODE_TIMEOUT=20s redlatch ping", 0, "127.0.0.1:"),
        ("redlatch --outage-patience 0 run --nodes $DOWN k true", 69, ""),
        ("REDLATCH_OUTAGE_PATIENCE=100ms redlatch run --nodes $DOWN k true", 69, ""),
        ("redlatch --restart-quarantine 1ms run --ttl 1s k true", 64, ""),
        ("REDLATCH_RESTART_QUARANTINE=1ms redlatch run --ttl 1s k true", 64, ""),
        ("redlatch --password-command './say hunter2' --nodes $LOGIN ping", 0, "127.0.0.1:"),
        ("REDLATCH_PASSWORD_COMMAND='./say hunter2' redlatch --nodes $LOGIN ping", 0, "127.0.0.1:"),
        // Only checks that the options exist. The TLS tests cover their effect.
        ("redlatch --tls-ca none.pem ping 2>&1", 64, "--tls-ca"),
        ("REDLATCH_TLS_CA=none.pem redlatch ping 2>&1", 64, "cannot read"),
        ("redlatch --tls-cert none.pem --tls-key none.key ping 2>&1", 64, "--tls-cert"),
        ("REDLATCH_TLS_CERT=none.pem REDLATCH_TLS_KEY=none.key redlatch ping 2>&1", 64, "cannot read"),
    ])
    .await;
}

/// Runs each line in a shell and checks its result, while another process holds the lock `held`.
async fn assert_results(lines: &[Line]) {
    let (servers, home) = ([Server::start(), Server::start()], tempfile::tempdir().unwrap());
    servers[1].kill();
    std::os::unix::fs::symlink("/bin/echo", home.path().join("say")).unwrap();
    std::fs::write(home.path().join("page"), "no program").unwrap();
    servers[0].create_user("tool", "hunter2", &["~*", "&*", "+@all"]);
    let holder = Running::start(&mut redlatch(&servers[..1], &["run", "held", "sleep", "600"]));
    eventually("the lock is held", async || servers[0].get("held").is_some()).await;
    let mut mismatches = Vec::new();
    for (line, code, part) in lines {
        let output = with_timeout(shell(line, &servers, home.path()).output()).await.unwrap();
        let out = String::from_utf8_lossy(&output.stdout);
        if output.status.code() != Some(*code) || !out.contains(part) {
            mismatches.push(format!("{line}\n  not {code} with {part:?}: {output:?}"));
        }
    }
    // SIGTERM lets the holder terminate its child process.
    holder.signal(Signal::TERM);
    holder.finish().await;
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}

fn shell(line: &str, [server, down]: &[Server; 2], home: &Path) -> Command {
    let mut shell = isolated_command("sh");
    shell.args(["-c", line]).current_dir(home);
    shell.env("REDLATCH_NODES", server.url()).env("SERVER", server.url());
    shell.env("LOGIN", format!("redis://tool:@{}", server.name()));
    shell.env("DOWN", down.url());
    // Long enough for a loaded machine.
    shell.env("REDLATCH_NODE_TIMEOUT", "20s");
    shell
}
