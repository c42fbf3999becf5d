//! Behaviour on a pseudo-terminal, which `script` provides.

use std::collections::BTreeSet;
use std::process::Stdio;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, ChildStdin, ChildStdout};

use crate::descendants::{STEP, alive, skip_without_namespaces};
use crate::isolation::isolated_command;
use crate::support::{Server, eventually, secs, with_timeout};
use crate::workdir::WorkDir;

/// A shell on its own pseudo-terminal.
pub(crate) struct Session {
    child: Child,
    keyboard: ChildStdin,
    screen: ChildStdout,
    seen: String,
}

impl Session {
    pub(crate) fn start(server: &Server, line: &str) -> Self {
        let mut command = isolated_command("script");
        command.args(["-qec", line, "/dev/null"]).env("REDLATCH_NODES", server.url());
        command
            .env("REDLATCH_NODE_TIMEOUT", "10s")
            .env("TERM", "xterm")
            .env("SHELL", "/bin/bash")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut child = command.spawn().expect("`script` is installed");
        let keyboard = child.stdin.take().unwrap();
        let screen = child.stdout.take().unwrap();
        Self { child, keyboard, screen, seen: String::new() }
    }

    pub(crate) async fn wait_for_output(&mut self, text: &str) {
        let read_until_found = async {
            while !self.seen.contains(text) {
                self.read_more().await;
            }
        };
        with_timeout(read_until_found).await;
    }

    async fn read_more(&mut self) {
        let mut buffer = [0; 1024];
        let length = with_timeout(self.screen.read(&mut buffer)).await.expect("output is readable");
        assert!(length > 0, "unexpected end of output after {:?}", self.seen);
        self.seen.push_str(&String::from_utf8_lossy(&buffer[..length]));
    }

    pub(crate) async fn type_keys(&mut self, keys: &str) {
        self.keyboard.write_all(keys.as_bytes()).await.unwrap();
        self.keyboard.flush().await.unwrap();
    }

    /// Waits for the shell to exit, and returns all its output.
    async fn rest(mut self) -> String {
        let mut rest = Vec::new();
        with_timeout(self.screen.read_to_end(&mut rest)).await.expect("output is readable");
        with_timeout(self.child.wait()).await.unwrap();
        self.seen + &String::from_utf8_lossy(&rest)
    }

    /// Waits for the shell to exit, and returns its exit code.
    pub(crate) async fn end(mut self) -> Option<i32> {
        with_timeout(self.child.wait()).await.unwrap().code()
    }
}

#[tokio::test]
async fn terminal_is_lent_to_command_and_returned() {
    let server = Server::start();
    let line = r#"redlatch run k -- sh -c 'printf "a? "; read a; echo "got $a"'; printf "b? "; read b; echo "then $b""#;
    let mut session = Session::start(&server, line);
    session.wait_for_output("a? ").await;
    session.type_keys("one\n").await;
    session.wait_for_output("got one").await;
    session.wait_for_output("b? ").await;
    session.type_keys("two\n").await;
    session.wait_for_output("then two").await;
    assert_eq!(session.end().await, Some(0));
}

#[tokio::test]
async fn terminal_is_lent_on_demand_in_pipeline() {
    let server = Server::start();
    let line = r#"redlatch run k -- sh -c 'printf "a? " > /dev/tty; read a < /dev/tty; echo "got $a"' | cat"#;
    let mut session = Session::start(&server, line);
    session.wait_for_output("a? ").await;
    session.type_keys("one\n").await;
    session.wait_for_output("got one").await;
    assert!(!session.seen.contains("waiting for the terminal"), "{}", session.seen);
    assert_eq!(session.end().await, Some(0));
}

#[tokio::test]
async fn ctrl_c_ends_command_and_ctrl_z_does_not_suspend_it() {
    let server = Server::start();
    // With `tostop`, a background process that writes to the terminal is stopped. redlatch must not be.
    for terminal in ["", "stty tostop; "] {
        let line = "redlatch run k -- sh -c 'echo up; exec sleep 600'; exit $?";
        let mut session = Session::start(&server, &format!("{terminal}{line}"));
        session.wait_for_output("up").await;
        session.type_keys("\x1a").await;
        session.wait_for_output("cannot be suspended").await;
        session.type_keys("\x03").await;
        assert_eq!(session.end().await, Some(130));
        assert!(server.lock_keys().is_empty(), "the lock is released");
    }
}

#[tokio::test]
async fn ctrl_c_keeps_short_time_limit_for_release_of_min_hold() {
    let server = Server::start();
    let line = "redlatch run --ttl 10m --min-hold 1h k -- sh -c 'echo up; exec sleep 600'; exit $?";
    let mut session = Session::start(&server, line);
    session.wait_for_output("up").await;
    server.pause();
    session.type_keys("\x03").await;
    session.wait_for_output("--min-hold may end early").await;
    assert_eq!(session.end().await, Some(130));
}

/// `top`, `more` and `runuser` handle Ctrl-Z by sending STOP to themselves.
#[tokio::test]
async fn command_that_stops_itself_with_terminal_is_continued() {
    let server = Server::start();
    let line = r#"redlatch run k sh -c 'read a; kill -STOP $$; echo "got $a"'"#;
    let mut session = Session::start(&server, line);
    session.type_keys("one\n").await;
    session.wait_for_output("got one").await;
    assert_eq!(session.end().await, Some(0));
}

#[tokio::test]
async fn pager_gets_terminal_back_after_command_has_prompted() {
    let server = Server::start();
    let job = r#"sh -c 'read a < /dev/tty; echo "$a"; exec sleep 600'"#;
    let pager = r#"sh -c 'read a; printf "b? "; read b < /dev/tty; echo "got $a $b"'"#;
    let mut session = Session::start(&server, &format!("set -m; redlatch run k {job} | {pager}"));
    session.type_keys("one\n").await;
    session.wait_for_output("b? ").await;
    session.type_keys("two\n").await;
    session.wait_for_output("got one two").await;
    session.type_keys("\x03").await;
    let seen = session.rest().await;
    assert!(!seen.contains("cannot be suspended"), "{seen}");
}

#[tokio::test]
async fn pager_is_continued_if_command_exits_right_after_its_prompt() {
    let server = Server::start();
    // redlatch is stopped until the job has exited, so that it sees the exit before the pager's TTIN.
    let job =
        r#"sh -c 'read a < /dev/tty; kill -STOP $PPID; (sleep 1; kill -CONT $PPID) & echo "$a"'"#;
    let pager = r#"sh -c 'read a; printf "b? "; read b < /dev/tty; echo "got $a $b"'"#;
    let line = format!("set -m; redlatch run k {job} | {pager} | (trap '' TTIN; cat)");
    let mut session = Session::start(&server, &line);
    session.type_keys("one\n").await;
    session.wait_for_output("b? ").await;
    session.type_keys("two\n").await;
    session.wait_for_output("got one two").await;
}

#[tokio::test]
async fn stopped_process_of_calling_script_stays_stopped() {
    let server = Server::start();
    let line = "sleep 600 & kill -STOP $!; until grep -q ') T ' /proc/$!/stat; do sleep 0.02; done
        redlatch run k true; grep State /proc/$!/status; kill -KILL $!";
    let seen = Session::start(&server, line).rest().await;
    assert!(seen.contains("(stopped)"), "{seen}");
}

/// The foreground group has no ID in the namespace, which must not be mistaken for a terminal that is gone.
#[tokio::test]
async fn command_in_other_pid_namespace_waits_for_terminal() {
    if skip_without_namespaces().await {
        return;
    }
    let server = Server::start();
    let line = "unshare -Urpf --kill-child redlatch run k sh -c 'read a'";
    let mut session = Session::start(&server, line);
    session.wait_for_output("waiting for the terminal").await;
    session.type_keys("\x03").await;
    session.end().await;
}

#[tokio::test]
async fn command_that_waits_for_terminal_ends_after_logout() {
    let server = Server::start();
    let line = "set -m; redlatch run --ttl 1h k sh -c 'read a < /dev/tty' & read line";
    let mut session = Session::start(&server, line);
    session.wait_for_output("waiting for the terminal").await;
    session.type_keys("\n").await;
    session.end().await;
    eventually("the lock is released", async || server.get("k").is_none()).await;
}

/// The job has the terminal, so Ctrl-C reaches the calling script only if redlatch propagates it.
#[tokio::test]
async fn ctrl_c_also_ends_calling_script() {
    let server = Server::start();
    let command = "redlatch run k -- sh -c 'echo up; exec sleep 600'";
    for line in [command, &format!("{command} | cat"), &format!("{command} > /dev/tty")] {
        let mut session = Session::start(&server, &format!("{line}; echo went on; sleep 600"));
        session.wait_for_output("up").await;
        session.type_keys("\x03").await;
        let seen = session.rest().await;
        assert!(!seen.contains("went on"), "{line}: {seen}");
    }
}

#[tokio::test]
async fn terminal_modes_are_restored_after_lost_lock() {
    // With job control, the shell passes the terminal on to another process group.
    for shell in ["sh -c", "bash -mc"] {
        let server = Server::start();
        let job = format!("{shell} 'sh -c \"stty -echo; echo up; read line\"; true'");
        let line = format!("before=$(stty -g); redlatch run --ttl 3s k {job}; {COMPARE_MODES}");
        let mut session = Session::start(&server, &line);
        session.wait_for_output("up").await;
        server.command(&["SET", "k", "another"]);
        session.wait_for_output("modes: ").await;
        session.type_keys("\n").await;
        let seen = session.rest().await;
        assert!(seen.contains("modes: same") && seen.contains("read: 0"), "{shell}: {seen}");
    }
}

#[tokio::test]
async fn terminal_modes_are_kept_after_normal_exit() {
    let server = Server::start();
    let line = format!("before=$(stty -g); redlatch run k stty -echo; {COMPARE_MODES}");
    Session::start(&server, &line).wait_for_output("modes: changed").await;
}

/// Shell code that compares the terminal's modes with `$before`, and then reads from the terminal.
const COMPARE_MODES: &str = r#"test "$before" = "$(stty -g)" && echo modes: same || echo modes: changed
    read line; echo "read: $?""#;

#[tokio::test]
async fn waiting_line_is_updated_in_place() {
    let server = Server::start();
    assert!(server.foreign_lock("k", "another", secs(600)));
    let mut session = Session::start(&server, "redlatch run k -- echo ran");
    session.wait_for_output("waiting for k, held by another for another ").await;
    let times = |seen: &str| -> BTreeSet<String> {
        let times = seen.split("(waited ").skip(1).filter_map(|rest| rest.split_once(')'));
        times.map(|(time, _)| time.to_owned()).collect()
    };
    with_timeout(async {
        while times(&session.seen).len() < 3 {
            session.read_more().await;
        }
    })
    .await;
    assert!(!session.seen.contains('\n'), "expected a single line: {:?}", session.seen);
    server.command(&["SET", "k", "somebody", "PX", "600000"]);
    session.wait_for_output("held by somebody").await;
    server.del("k");
    session.wait_for_output("\r\x1b[Kredlatch: acquired k").await;
    session.wait_for_output("ran").await;
    assert_eq!(session.end().await, Some(0));
}

#[tokio::test]
async fn list_watch_refreshes_table_until_ctrl_c() {
    let server = Server::start();
    assert!(server.foreign_lock("app:1", &"0".repeat(32), secs(600)));
    let mut session = Session::start(&server, "redlatch list --watch 'app:*'; echo went on");
    session.wait_for_output("LOCK   HOLDER     SINCE  STATE ").await;
    session.wait_for_output("app:1  00000000…  -      expires in ").await;
    server.command(&["PEXPIRE", "app:1", "900000"]);
    session.wait_for_output("app:1  00000000…  -      renewed").await;
    assert!(server.foreign_lock("app:2", &"1".repeat(32), secs(600)));
    session.wait_for_output("app:2  11111111…").await;
    session.type_keys("\x03").await;
    let seen = session.rest().await;
    let (_, after_exit) = seen.rsplit_once("\x1b[?1049l").unwrap();
    assert!(
        after_exit.contains("app:1") && after_exit.contains("app:2"),
        "the last table stays: {after_exit:?}"
    );
    assert!(!after_exit.contains("went on"), "Ctrl-C must also end the shell: {after_exit:?}");
}

#[tokio::test]
async fn list_watch_heading_names_limit_only_while_it_is_reached() {
    let server = Server::start();
    for key in ["a", "b", "c"] {
        assert!(server.foreign_lock(key, &"0".repeat(32), secs(600)));
    }
    let mut session = Session::start(&server, "redlatch list --watch --limit 2");
    session.wait_for_output("; there may be more (--limit)").await;
    server.command(&["DEL", "b", "c"]);
    session.wait_for_output("1 held at ").await;
    session.type_keys("\x03").await;
    let seen = session.rest().await;
    let (_, last_table) = seen.rsplit_once("1 held at ").unwrap();
    assert!(!last_table.contains("--limit"), "{last_table:?}");
}

#[tokio::test]
async fn break_prompts_for_confirmation() {
    let server = Server::start();
    assert!(server.foreign_lock("k", "another", secs(600)));
    server.command(&["SET", "{k}:fence", "7"]);
    let mut session = Session::start(&server, "redlatch break k; exit $?");
    session.wait_for_output("k is held by another").await;
    session.wait_for_output("If `redlatch run` holds it, its command is terminated").await;
    session.wait_for_output("[y/N] ").await;
    session.type_keys("n\n").await;
    session.wait_for_output("left k as it was").await;
    assert_eq!(session.end().await, Some(75));
    assert_eq!(server.get("k").as_deref(), Some("another"));

    let mut session = Session::start(&server, "redlatch break k; exit $?");
    session.wait_for_output("[y/N] ").await;
    session.type_keys("y\n").await;
    session.wait_for_output("broke k").await;
    assert_eq!(session.end().await, Some(0));
    assert_eq!(server.get("k"), None);
}

#[tokio::test]
async fn break_does_not_advise_deleting_lock_that_its_owner_acquired_again() {
    let server = Server::start();
    assert!(server.foreign_lock("k", "deploy", secs(600)));
    server.command(&["SET", "{k}:fence", "7 a1h"]);
    let mut session = Session::start(&server, "redlatch break k; exit $?");
    session.wait_for_output("[y/N] ").await;
    server.command(&["SET", "{k}:fence", "8 b2h"]);
    session.type_keys("y\n").await;
    let seen = session.rest().await;
    assert!(seen.contains("k was not broken") && !seen.contains("delete"), "{seen}");
    assert_eq!(server.get("k").as_deref(), Some("deploy"));
}

#[tokio::test]
async fn ctrl_c_and_kill_on_terminal_stop_descendants_in_other_groups() {
    for keys in ["\x03", "\n"] {
        let (server, workdir) = (Server::start(), WorkDir::new());
        std::fs::write(workdir.path("step"), STEP).unwrap();
        let job = "timeout 60 sh step job & read line; kill -KILL $PPID; wait";
        let directory = workdir.path("").display().to_string();
        let line = format!("cd '{directory}'; redlatch run --grace 200ms k sh -c '{job}'; exit");
        let mut session = Session::start(&server, &line);
        workdir.wait_for_file("job").await;
        session.type_keys(keys).await;
        eventually("the step is stopped", async || alive(&workdir, "job") == 0).await;
        session.end().await;
    }
}
