//! `redlatch run --min-hold` when the server does not confirm the release in time.

use rustix::process::Signal;
use tokio::time::sleep;

use crate::process::{Running, redlatch};
use crate::support::{Server, secs};
use crate::workdir::WorkDir;

const MAY_END_EARLY: &str = "--min-hold may end early";

/// A job that holds the lock on a paused server.
struct Job {
    servers: [Server; 1],
    workdir: WorkDir,
    running: Running,
}

impl Job {
    async fn start_and_pause_server(ttl: &str, min_hold: &str) -> Self {
        let (servers, workdir) = ([Server::start()], WorkDir::new());
        let script = "echo up > up; while ! test -e end; do sleep 0.02; done; echo end > ended";
        let args = ["run", "--ttl", ttl, "--min-hold", min_hold, "k", "sh", "-c", script];
        let running = Running::start(workdir.apply_to(&mut redlatch(&servers, &args)));
        workdir.wait_for_file("up").await;
        servers[0].pause();
        Self { servers, workdir, running }
    }

    async fn end(&self) {
        std::fs::write(self.workdir.path("end"), "").unwrap();
        self.workdir.wait_for_file("ended").await;
    }

    async fn end_and_exceed_release_timeout(&self) {
        self.end().await;
        sleep(secs(9)).await;
    }
}

#[tokio::test]
async fn min_hold_is_confirmed_after_pause_longer_than_release_timeout() {
    let job = Job::start_and_pause_server("10m", "1h").await;
    job.end_and_exceed_release_timeout().await;
    job.servers[0].resume();
    job.running.finish().await.assert_code(0).assert_no_stderr();
    assert!(job.servers[0].pttl("k") > Some(secs(3000)));
}

#[tokio::test]
async fn late_not_held_is_unconfirmed_min_hold_and_keeps_exit_code() {
    let job = Job::start_and_pause_server("10m", "1h").await;
    job.end_and_exceed_release_timeout().await;
    job.servers[0].restart();
    job.running.finish().await.assert_code(0).assert_stderr(MAY_END_EARLY);
}

#[tokio::test]
async fn warning_names_min_hold_if_pause_outlasts_ttl() {
    let job = Job::start_and_pause_server("12s", "1h").await;
    job.end().await;
    job.running.finish().await.assert_code(0).assert_stderr(MAY_END_EARLY);
}

#[tokio::test]
async fn min_hold_within_ttl_does_not_prolong_release() {
    let job = Job::start_and_pause_server("10m", "10m").await;
    job.end().await;
    job.running.finish().await.assert_code(0).assert_stderr("it may stay locked until its TTL");
}

#[tokio::test]
async fn min_hold_of_interrupted_job_does_not_prolong_release() {
    let job = Job::start_and_pause_server("10m", "1h").await;
    job.running.signal(Signal::TERM);
    job.running.finish().await.assert_code(143).assert_stderr(MAY_END_EARLY);
}
