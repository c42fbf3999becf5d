//! Command line conventions, and habits that users bring from similar tools.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::time::{Duration, Instant};

use crate::process::{Running, bare_command, redlatch, run, run_on};
use crate::support::{Server, eventually, secs, with_timeout};
use crate::workdir::WorkDir;

#[tokio::test]
async fn double_dash_before_command_is_optional() {
    let servers = [Server::start()];
    for (args, out) in [
        (&["run", "k", "echo", "hi"][..], "hi\n"),
        (&["run", "k", "echo", "-n", "--json"], "--json"),
        (&["run", "k", "--ttl", "20s", "echo", "--", "-x"], "-- -x\n"),
        (&["run", "k", "--", "echo", "--", "-x"], "-- -x\n"),
        (&["lead", "k", "echo", "hi"], "hi\n"),
    ] {
        assert_eq!(run_on(&servers, args).await.assert_code(0).out, out, "{args:?}");
    }
}

#[tokio::test]
async fn last_of_shared_and_exclusive_applies() {
    let servers = [Server::start()];
    for (first, last, is_shared) in [("-s", "-x", false), ("-x", "-s", true)] {
        let inspect = ["redlatch", "inspect", "k"];
        let ended = run_on(&servers, &[&["run", first, last, "k"][..], &inspect].concat()).await;
        assert_eq!(ended.assert_code(0).out.contains("shared by"), is_shared, "{ended:?}");
    }
}

#[tokio::test]
async fn flock_style_flags_are_supported() {
    let servers = [Server::start()];
    assert!(servers[0].foreign_lock("k", "another", secs(600)));
    for (args, code) in [
        (&["run", "-n", "k", "true"][..], 75),
        (&["run", "--nonblock", "k", "true"], 75),
        (&["run", "-x", "--nonblocking", "k", "true"], 75),
        (&["run", "-en", "k", "true"], 75),
        (&["run", "--exclusive", "-x", "-n", "k", "true"], 75),
        (&["run", "-n", "-E", "3", "k", "true"], 3),
        (&["run", "-w", "1.5", "--conflict-exit-code", "0", "k", "true"], 0),
        (&["run", "--timeout", "1.5s", "k", "true"], 75),
        (&["run", "--wait", "1", "k", "true"], 75),
    ] {
        run_on(&servers, args)
            .await
            .assert_code(code)
            .assert_stderr("did not acquire k, held by another");
    }
    let start = Instant::now();
    run_on(&servers, &["run", "--wait", "1", "k", "true"]).await.assert_code(75);
    assert!(start.elapsed() >= Duration::from_secs(1), "a bare number is seconds");
    // In some other tools, `-n 3` sets the number of holders.
    run_on(&servers, &["run", "-n", "3", "command", "--"])
        .await
        .assert_code(127)
        .assert_stderr("--permits 3");
}

#[tokio::test]
async fn verbose_reports_acquire_and_release() {
    let servers = [Server::start()];
    let verbose = run_on(&servers, &["run", "-v", "k", "true"]).await;
    verbose.assert_code(0).assert_stderr("acquired k, fencing token ").assert_stderr("released k");
    run_on(&servers, &["run", "k", "true"]).await.assert_code(0).assert_silent();
}

#[tokio::test]
async fn quiet_prints_only_errors() {
    let servers = [Server::start()];
    for (args, code) in
        [(&["inspect", "k"][..], 1), (&["ping"], 0), (&["doctor"], 0), (&["list"], 0)]
    {
        run_on(&servers, &[&["-q"], args].concat()).await.assert_code(code).assert_silent();
    }
    servers[0].kill();
    run_on(&servers, &["-q", "inspect", "k"]).await.assert_code(69).assert_stderr("refused");
}

#[tokio::test]
async fn durations_in_output_are_rounded_and_readable() {
    let servers = [Server::start()];
    let ping =
        run_on(&servers, &["ping", "--json"]).await.assert_code(0).json()[0]["round_trip_ms"]
            .to_string();
    assert!(ping.split('.').next_back().is_some_and(|digits| digits.len() <= 3), "{ping}");
    assert!(servers[0].foreign_lock("k", "another", secs(600)));
    let ended = run_on(&servers, &["--json", "run", "--wait", "30ms", "k", "true"]).await;
    let (_, waited) = ended.err.split_once("\\\" after ").unwrap();
    let (waited, _) = waited.split_once("s and ").unwrap();
    let digits = waited.trim_end_matches(char::is_alphabetic).split('.').nth(1).unwrap_or_default();
    assert!(digits.len() <= 1, "{waited}");
    run_on(&servers, &["run", "--ttl", "0s", "k", "true"])
        .await
        .assert_code(64)
        .assert_stderr("TTL must be from 1 ms");
    let grace = ["run", "--ttl", "10s", "--grace", "9.5s", "k", "true"];
    run_on(&servers, &grace)
        .await
        .assert_code(64)
        .assert_stderr("at most 9s")
        .assert_stderr("not 9s 500ms");
}

#[tokio::test]
async fn completions_and_man_pages_cover_every_subcommand() {
    let help = run(bare_command(&["--help"])).await.assert_code(0).out.clone();
    let (_, commands) = help.split_once("Commands:\n").unwrap();
    let (commands, _) = commands.split_once("\n\n").unwrap();
    let is_name = |line: &&str| line.starts_with("  ") && !line.starts_with("   ");
    let names = commands.lines().filter(is_name).filter_map(|line| line.split_whitespace().next());
    let names: Vec<_> = names.filter(|name| *name != "help").collect();
    assert!(names.len() > 10, "{names:?}");
    let guide = include_str!("../../docs/cli.md");
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        let script = run(bare_command(&["completions", shell])).await.assert_code(0).out.clone();
        assert!(names.iter().all(|name| script.contains(name)), "{shell}");
    }
    let page = run(bare_command(&["man"])).await.assert_code(0).out.clone();
    for name in &names {
        assert!(page.contains(name) && guide.contains(&format!("`{name}")), "{name}");
        run(bare_command(&["man", name]))
            .await
            .assert_code(0)
            .assert_stdout(".SH SYNOPSIS")
            .assert_stdout(&format!("redlatch\\-{name}"));
    }
    run(bare_command(&["man", "frob"])).await.assert_code(64).assert_stderr("frob");
}

#[tokio::test]
async fn man_pages_have_usual_sections_with_one_entry_per_item() {
    for args in [&["man"][..], &["man", "run"], &["man", "lead"], &["man", "break"]] {
        let page = run(bare_command(args)).await;
        let headings = page.out.lines().filter_map(|line| line.strip_prefix(".SH "));
        let headings: Vec<_> = headings.filter(|heading| *heading != "SUBCOMMANDS").collect();
        let expected = "NAME SYNOPSIS DESCRIPTION OPTIONS \"GLOBAL OPTIONS\" \"EXIT STATUS\" \
                        ENVIRONMENT EXAMPLES \"SEE ALSO\"";
        assert_eq!(headings.join(" "), expected, "{args:?}");
        page.assert_stdout(".TP\n\\fB69\\fR\ntoo few servers are usable: ")
            .assert_stdout(".TP\n\\fBREDLATCH_NODES\\fR\n")
            .assert_stdout(".TP\n\\fBREDLATCH_TLS_KEY\\fR\n");
    }
    run(bare_command(&["man", "run"]))
        .await
        .assert_stdout(".TP\n\\fBredlatch run nightly ./report.sh\\fR\nwait for the lock, run")
        .assert_stdout(".TP\n\\fBREDLATCH_FENCING_TOKEN\\fR\n");
}

#[tokio::test]
async fn man_synopsis_shows_own_options_with_values() {
    let synopsis = async |args: &[&str]| {
        let page = run(bare_command(args)).await.out;
        let section = page.split(".SH ").find(|section| section.starts_with("SYNOPSIS")).unwrap();
        let markup = ["\\fB", "\\fI", "\\fR", "\\"];
        markup.iter().fold(section.to_owned(), |text, markup| text.replace(markup, ""))
    };
    let text = synopsis(&["man", "run"]).await;
    assert!(text.contains("[--ttl TIME]") && text.contains("KEY [--] COMMAND..."), "{text}");
    assert!(!text.contains("--nodes") && text.contains("[--pass-nodes]"), "{text}");
    let text = synopsis(&["man"]).await;
    assert!(text.contains("\"redlatch inspect\"\n[OPTIONS] KEY\n"), "{text}");
}

#[tokio::test]
async fn version_lists_features_only_with_verbose() {
    let version = concat!("redlatch ", env!("CARGO_PKG_VERSION"), "\n");
    for args in [&["--version"][..], &["-V"]] {
        assert_eq!(run(bare_command(args)).await.assert_code(0).out, version);
    }
    for args in [&["-v", "--version"][..], &["--version", "--verbose"], &["-vV"]] {
        let output_text = run(bare_command(args)).await.assert_code(0).out.clone();
        let features = output_text.strip_prefix(version).unwrap();
        assert!(features.starts_with("features: cluster, sentinel, tls-rustls"), "{output_text}");
    }
}

#[tokio::test]
async fn version_is_printed_beside_argument_that_is_not_utf8() {
    let mut command = bare_command(&["-V"]);
    command.arg(OsStr::from_bytes(b"caf\xe9"));
    let version = concat!("redlatch ", env!("CARGO_PKG_VERSION"), "\n");
    assert_eq!(run(command).await.assert_code(0).out, version);
}

#[tokio::test]
async fn suspicious_durations_cause_error_or_warning() {
    let servers = [Server::start()];
    run_on(&servers, &["run", "--wait", "5M", "k", "true"])
        .await
        .assert_code(64)
        .assert_stderr("write 5m");
    run_on(&servers, &["run", "--once", "2w", "k", "true"])
        .await
        .assert_code(64)
        .assert_stderr("write 14d");
    let mut command = bare_command(&["run", "k", "true"]);
    command.env("REDLATCH_NODES", servers[0].url()).env("REDLATCH_NODE_TIMEOUT", "500");
    run(command)
        .await
        .assert_code(0)
        .assert_stderr("REDLATCH_NODE_TIMEOUT")
        .assert_stderr("8m 20s")
        .assert_stderr("seconds");
}

#[tokio::test]
async fn shell_line_as_command_suggests_sh_c() {
    let servers = [Server::start()];
    let line = run_on(&servers, &["run", "k", "date && date"]).await;
    line.assert_code(127).assert_stderr("write sh -c 'date && date'");
    let option = run_on(&servers, &["run", "k", "-c", "date && date"]).await;
    option.assert_code(64).assert_stderr("sh -c 'COMMAND'");
    run_on(&servers, &["lead", "k", "date | cat"])
        .await
        .assert_code(127)
        .assert_stderr("write sh -c 'date | cat'");
}

/// A shortened line can be a valid command that does nothing.
#[tokio::test]
async fn shell_line_that_cannot_be_shown_whole_gets_placeholder() {
    for line in ["TZ=UTC touch a", "true A=b && touch a", "true\ntouch a", "true\t&& touch a"] {
        let ended = run_on(&[], &["--nodes=redis://127.0.0.1:1", "run", "k", line]).await;
        ended.assert_code(127).assert_stderr("write sh -c <COMMAND>");
    }
}

#[tokio::test]
async fn missing_program_fails_before_waiting_for_lock() {
    let servers = [Server::start()];
    assert!(servers[0].foreign_lock("k", "another", secs(600)));
    for (program, code) in [("no-such-command", 127), ("/no/such/command", 127), ("/", 126)] {
        for task in ["run", "lead"] {
            let ended = run_on(&servers, &[task, "k", program]).await;
            ended.assert_code(code).assert_stderr(&format!("redlatch: {program}: "));
            assert!(!ended.err.contains("waiting"), "{ended:?}");
        }
    }
}

#[tokio::test]
async fn max_hold_terminates_hanging_command() {
    let (servers, workdir) = (Server::start_many(3), WorkDir::new());
    // The first limit is below the default TTL. The second exceeds its TTL, so that lock is renewed before it ends.
    let limits =
        [("k", &["--max-hold", "9s"][..]), ("renewed", &["--ttl", "9s", "--max-hold", "13s"])];
    let start = Instant::now();
    let hanging = limits.map(|(key, limit)| {
        let job = [key, "sh", "-c", "echo $$ > $REDLATCH_KEY; exec sleep 600"];
        let mut command = redlatch(&servers, &[&["--json", "run"], limit, &job].concat());
        (key, Running::start(workdir.apply_to(&mut command)))
    });
    for (key, mut running) in hanging {
        assert_eq!(running.wait_for_event("ending").await["reason"], "max-hold");
        running.finish().await.assert_code(70);
        workdir.wait_until_reaped(key).await;
    }
    assert!(start.elapsed() >= secs(9), "{:?}", start.elapsed());
    run_on(&servers, &["run", "--max-hold", "1h", "k", "true"])
        .await
        .assert_code(0)
        .assert_silent();
}

#[tokio::test]
async fn holder_option_sets_holder_name() {
    let (servers, workdir) = ([Server::start()], WorkDir::new());
    let script = "echo up > up; while ! test -e stop; do sleep 0.02; done";
    for task in ["run", "lead"] {
        let args = [task, "--holder", "web 7", "k", "sh", "-c", script];
        let holder = Running::start(workdir.apply_to(&mut redlatch(&servers, &args)));
        workdir.wait_for_file("up").await;
        run_on(&servers, &["inspect", "k"])
            .await
            .assert_code(0)
            .assert_stdout("k is held by web 7 since ");
        std::fs::write(workdir.path("stop"), "").unwrap();
        holder.finish().await.assert_code(0);
        ["up", "stop"].iter().for_each(|file| std::fs::remove_file(workdir.path(file)).unwrap());
    }
    run_on(&servers, &["run", "--holder", "a/b", "k", "true"])
        .await
        .assert_code(64)
        .assert_stderr("holder's name");
}

/// `/dev/full` simulates a full disk.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn stdout_write_error_exits_71() {
    let servers = [Server::start()];
    for args in [
        &["list"][..],
        &["ping"],
        &["inspect", "k"],
        &["doctor"],
        &["leader", "k"],
        &["watch", "k"],
        &["man"],
        &["completions", "bash"],
        &["--help"],
        &["--version"],
    ] {
        let full = std::fs::File::options().write(true).open("/dev/full").unwrap();
        let mut command = redlatch(&servers, args);
        let child = command.stdout(full).stderr(std::process::Stdio::piped()).spawn().unwrap();
        let output = with_timeout(child.wait_with_output()).await.unwrap();
        let output_text = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(71), "{args:?}: {output_text}");
        assert!(output_text.contains("No space left on device"), "{args:?}: {output_text}");
    }
}

#[tokio::test]
async fn guide_lists_every_option_of_run() {
    let help = run(bare_command(&["run", "--help"])).await.assert_code(0).out.clone();
    let words = help.split_whitespace().filter(|word| word.starts_with("--") && word.len() > 2);
    let guide = include_str!("../../docs/cli.md");
    for word in words {
        let option = word.trim_matches(|c: char| !c.is_ascii_alphanumeric() && c != '-');
        let is_known = guide.contains(option) || ["--help", "--version"].contains(&option);
        assert!(is_known, "{option} is not in docs/cli.md");
    }
}

#[tokio::test]
async fn password_command_runs_again_on_reconnect_during_job() {
    let (server, workdir) = (Server::start(), WorkDir::new());
    server.create_user("tool", "right", &["~*", "&*", "+@all"]);
    let url = format!("redis://tool:@{}", server.name());
    let script = "echo up > up; while ! test -e stop; do sleep 0.02; done";
    let args = ["--nodes", &url, "run", "--ttl", "6s", "k", "sh", "-c", script];
    let mut command = redlatch(&[], &args);
    command.env("REDLATCH_PASSWORD_COMMAND", "echo asked >> asked; echo right");
    let running = Running::start(workdir.apply_to(&mut command));
    workdir.wait_for_file("up").await;
    let password_runs = || workdir.read("asked").lines().count();
    let before = password_runs();
    server.command(&["CLIENT", "KILL", "USER", "tool"]);
    eventually("the password command runs again", async || password_runs() > before).await;
    let renewed = async || server.pttl("k").is_some_and(|remaining| remaining > secs(5));
    eventually("the lock is renewed", renewed).await;
    std::fs::write(workdir.path("stop"), "").unwrap();
    running.finish().await.assert_code(0).assert_silent();
}
