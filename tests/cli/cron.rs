//! Runs the code blocks of `docs/cron.md` as a reader would.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use futures_util::future::join_all;
use tempfile::TempDir;

use crate::isolation::{BINARY, isolated_command};
use crate::process::{Finished, Running, run};
use crate::support::shared_process::write_executable;
use crate::support::{Server, eventually};

const PAGE: &str = include_str!("../../docs/cron.md");

/// The page's code blocks that are tagged with `language`.
fn blocks(language: &str) -> Vec<&'static str> {
    let fence = format!("```{language}\n");
    PAGE.split(&*fence).skip(1).map(|rest| rest.split("```").next().unwrap()).collect()
}

/// A simulated host, whose `/etc` and `/usr/local` map to a temporary directory.
struct Host(TempDir);

impl Host {
    /// Sets up a host by following the page, with `job` as the script that cron runs.
    async fn new(server: &Server, job: &str) -> Self {
        let host = Self(tempfile::tempdir().unwrap());
        host.script("fake/cargo", CARGO);
        host.shell(blocks("sh")[0], "fake").await.assert_code(0);
        // Without the page's quotes, the shell would expand `$cret` and end the assignment at `&`.
        let url = server.create_user("ops", "se$cret", &["~*", "&*", "+@all"]);
        let url = format!("{url}?db=0&protocol=resp3");
        let settings = blocks("env")[0].replace("redis://:secret@redis1:6379", &url);
        assert!(settings.contains(&url), "{settings}");
        fs::write(host.path("redlatch.env"), settings).unwrap();
        host.script("bin/report", job);
        host
    }

    fn path(&self, file: &str) -> PathBuf {
        self.0.path().join(file)
    }

    fn script(&self, file: &str, text: &str) {
        let path = self.path(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        write_executable(&path, &format!("#!/bin/sh\n{text}\n"));
    }

    /// Makes the page's paths relative, because they are unquoted and an absolute path could contain spaces.
    fn here(text: &str) -> String {
        text.replace("/usr/local", ".").replace("/etc", ".")
    }

    /// Runs a code block in a shell, with the directory `programs` first in `PATH`.
    async fn shell(&self, block: &str, programs: &str) -> Finished {
        let path = format!("{}:/usr/bin:/bin", self.path(programs).display());
        let mut command = isolated_command("/bin/sh");
        command.args(["-c", &Self::here(block)]).env("PATH", path);
        command.env("BUILT", BINARY).current_dir(self.0.path());
        run(command).await
    }

    /// Starts the crontab's only job the way cron would.
    fn cron(&self) -> Running {
        let table = Self::here(blocks("crontab")[0]);
        let mut variables = BTreeMap::from([("PATH", "/usr/bin:/bin"), ("SHELL", "/bin/sh")]);
        let mut lines = table.lines();
        let line = loop {
            let line = lines.next().expect("the crontab has a job");
            match line.split_once('=') {
                Some((name, value)) if !name.contains(' ') => variables.insert(name, value),
                _ => break line,
            };
        };
        assert_eq!(lines.next(), None, "the crontab has only one job");
        let command = line.splitn(6, ' ').last().unwrap();
        // cron cuts the command at an unescaped `%`, and passes the rest as stdin.
        let command = command.replace("\\%", "\0");
        let command = command.split('%').next().unwrap().replace('\0', "%");
        let mut shell = isolated_command(variables["SHELL"]);
        shell.args(["-c", &command]).envs(variables);
        Running::start(shell.current_dir(self.0.path()))
    }
}

/// A fake `cargo` that records its arguments and installs the binary under test.
const CARGO: &str = r#"echo "$@" > asked
while [ $# -gt 1 ]; do shift; [ "$1" = --root ] && root=$2; done
mkdir -p "$root/bin" && cp "$BUILT" "$root/bin/redlatch""#;

#[tokio::test]
async fn install_command_builds_cli_of_checkout() {
    let host = Host::new(&Server::start(), "true").await;
    let cargo_args = fs::read_to_string(host.path("asked")).unwrap();
    let install = "install --locked --path . --features cli --root ";
    assert!(cargo_args.starts_with(install), "{cargo_args}");
}

/// A shell removes the quotes, whereas Docker's `--env-file` passes them on as part of the value.
#[tokio::test]
async fn quoted_env_file_gives_same_settings_in_shell_and_docker() {
    let server = Server::start();
    let host = Host::new(&server, "true").await;
    let in_shell = "set -a; . /etc/redlatch.env; redlatch run --min-hold 1m nightly report";
    host.shell(in_shell, "bin").await.assert_code(0);
    assert!(server.get("jobs:nightly").is_some());

    let settings = fs::read_to_string(host.path("redlatch.env")).unwrap();
    let mut in_docker = isolated_command(host.path("bin/redlatch"));
    in_docker.envs(settings.lines().map(|line| line.split_once('=').unwrap()));
    in_docker.args(["inspect", "nightly"]);
    run(in_docker).await.assert_code(0);
}

#[tokio::test]
async fn same_crontab_on_three_hosts_runs_job_once_without_output() {
    let (server, log) = (Server::start(), tempfile::tempdir().unwrap());
    let log = log.path().join("log");
    let job = format!("echo \"$1\" >> '{}'; sleep 1", log.display());
    let hosts = join_all((0..3).map(|_| Host::new(&server, &job))).await;
    for ended in join_all(hosts.iter().map(|host| host.cron().finish())).await {
        ended.assert_silent();
    }
    let ran = || fs::read_to_string(&log).unwrap();
    let today = ran().trim().to_owned();
    assert!(today.len() == "2026-11-27".len() && today.starts_with("20"), "{today}");

    let [_, list, again, _, _] = blocks("sh")[..] else { panic!("expected five sh blocks") };
    hosts[0]
        .shell(list, "bin")
        .await
        .assert_code(0)
        .assert_stdout("nightly  done: it already succeeded on ");
    hosts[1].shell(again, "bin").await.assert_code(0);
    assert_eq!(ran().lines().count(), 2);
}

#[tokio::test]
async fn first_run_of_new_schedule_is_skipped_unless_mark_is_removed() {
    let server = Server::start();
    let host = Host::new(&server, "echo ran").await;
    host.cron().finish().await.assert_stdout("ran");
    host.cron().finish().await.assert_silent();
    host.shell(blocks("sh")[3], "bin").await.assert_code(0);
    host.cron().finish().await.assert_stdout("ran");
}

#[tokio::test]
async fn breaking_hung_job_lets_another_host_run_it() {
    let (server, shared) = (Server::start(), tempfile::tempdir().unwrap());
    let file = |name: &str| shared.path().join(name).display().to_string();
    let job = format!("mkdir '{}' && exec sleep 600; echo ran > '{}'", file("hangs"), file("ran"));
    let hosts = join_all((0..2).map(|_| Host::new(&server, &job))).await;
    let jobs = hosts.iter().map(Host::cron).collect::<Vec<_>>();
    eventually("the job hangs", async || shared.path().join("hangs").exists()).await;
    let list = blocks("sh")[1];
    eventually("the lock is held", async || {
        hosts[0].shell(list, "bin").await.out.contains("nightly  held by ")
    })
    .await;
    hosts[0].shell(blocks("sh")[4], "bin").await.assert_code(0).assert_stdout("broke nightly");
    let ended = join_all(jobs.into_iter().map(Running::finish)).await;
    let mut outputs: Vec<_> = ended.iter().map(|ended| ended.out.trim()).collect();
    outputs.sort_unstable();
    assert_eq!(outputs, ["", "nightly: exit code 70"]);
    assert!(shared.path().join("ran").exists());
}

#[tokio::test]
async fn silent_failure_of_job_is_reported_and_not_marked_as_done() {
    let server = Server::start();
    for (job, code) in [("kill -KILL $$", 137), ("exit 3", 3)] {
        let host = Host::new(&server, job).await;
        host.cron().finish().await.assert_stdout(&format!("nightly: exit code {code}"));
        assert_eq!(server.get("jobs:nightly"), None);
    }
}

#[tokio::test]
async fn killed_job_under_second_lock_is_reported_and_not_marked_as_done() {
    let server = Server::start();
    let host = Host::new(&server, "true").await;
    host.script("backup", "kill -KILL $$");
    host.script("prune", "kill -KILL $$");
    let lines = format!("set -a; . /etc/redlatch.env\n{}", blocks("text")[0]);
    let ended = host.shell(&lines, "bin").await;
    for name in ["backup", "prune"] {
        ended.assert_stdout(&format!("{name}: exit code 137"));
        assert_eq!(server.get(&format!("jobs:{name}")), None);
    }
}
