//! Runs the example services on in-memory nodes and checks their behaviour.

use std::{process::Stdio, time::Duration};

use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, Lines},
    net::{TcpListener, TcpStream},
    process::{ChildStdout, Command},
    time::timeout,
};

/// Upper bound for every wait, far longer than any step takes.
const TIMEOUT: Duration = Duration::from_mins(1);

#[tokio::test]
async fn web_service_responds_and_releases_before_shutdown() {
    let mut service = command(env!("CARGO_BIN_EXE_web_service")).spawn().unwrap();
    let mut lines = BufReader::new(service.stdout.take().unwrap()).lines();
    let address = read_after(&mut lines, "listens on ").await;

    let mut request = TcpStream::connect(address).await.unwrap();
    let head = b"POST /reports/42 HTTP/1.1\r\nHost: service\r\nConnection: close\r\n\r\n";
    request.write_all(head).await.unwrap();
    read_after(&mut lines, "renders report").await;
    let pid = service.id().unwrap().to_string();
    assert!(Command::new("kill").args(["-TERM", &pid]).status().await.unwrap().success());
    let mut response = String::new();
    timeout(TIMEOUT, request.read_to_string(&mut response)).await.unwrap().unwrap();
    assert!(response.starts_with("HTTP/1.1 200 OK"), "{response}");
    assert!(response.ends_with("saved"), "{response}");

    assert_eq!(read_after(&mut lines, "locks left unreleased: ").await, "0");
    assert!(service.wait().await.unwrap().success());
}

/// Each update takes 300 ms, and a request waits for at most a second.
#[tokio::test]
async fn contended_updates_get_409_with_retry_after() {
    let mut service = command(env!("CARGO_BIN_EXE_web_service")).spawn().unwrap();
    let mut lines = BufReader::new(service.stdout.take().unwrap()).lines();
    let address = read_after(&mut lines, "listens on ").await;
    let updates: Vec<_> = (0..8).map(|_| tokio::spawn(post_update(address.clone()))).collect();
    let (mut saved, mut refused) = (0, 0);
    for update in updates {
        let response = timeout(TIMEOUT, update).await.unwrap().unwrap();
        if response.starts_with("HTTP/1.1 200 OK") {
            saved += 1;
        } else {
            assert!(response.starts_with("HTTP/1.1 409 Conflict"), "{response}");
            assert!(response.contains("retry-after: 1"), "{response}");
            refused += 1;
        }
    }
    assert!(saved > 0 && refused > 0, "{saved} were saved, {refused} refused");
}

/// The Redis server accepts connections but never replies.
#[tokio::test]
async fn outage_returns_503_with_retry_after() {
    let unresponsive = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut command = command(env!("CARGO_BIN_EXE_web_service"));
    command.env("REDLATCH_NODES", format!("redis://{}", unresponsive.local_addr().unwrap()));
    let mut service = command.spawn().unwrap();
    let mut lines = BufReader::new(service.stdout.take().unwrap()).lines();
    let address = read_after(&mut lines, "listens on ").await;
    let response = timeout(TIMEOUT, post_update(address)).await.unwrap();
    assert!(response.starts_with("HTTP/1.1 503 Service Unavailable"), "{response}");
    assert!(response.contains("retry-after: 1"), "{response}");
}

#[tokio::test]
async fn disconnected_client_leaves_no_lock() {
    let mut service = command(env!("CARGO_BIN_EXE_web_service")).spawn().unwrap();
    let mut lines = BufReader::new(service.stdout.take().unwrap()).lines();
    let address = read_after(&mut lines, "listens on ").await;
    let aborted = tokio::spawn(post_update(address.clone()));
    read_after(&mut lines, "renders report").await;
    aborted.abort();
    let response = timeout(TIMEOUT, post_update(address)).await.unwrap();
    assert!(response.starts_with("HTTP/1.1 200 OK"), "{response}");
}

async fn post_update(address: String) -> String {
    let mut request = TcpStream::connect(address).await.unwrap();
    let head = b"POST /reports/42 HTTP/1.1\r\nHost: service\r\nConnection: close\r\n\r\n";
    request.write_all(head).await.unwrap();
    let mut response = String::new();
    request.read_to_string(&mut response).await.unwrap();
    response
}

#[tokio::test]
async fn tokio_cron_scheduler_job_runs_once_across_replicas() {
    assert_makes_each_report_once(env!("CARGO_BIN_EXE_cron_job")).await;
}

#[tokio::test]
async fn apalis_job_runs_once_across_replicas() {
    assert_makes_each_report_once(env!("CARGO_BIN_EXE_apalis_job")).await;
}

async fn assert_makes_each_report_once(binary: &str) {
    let output = timeout(TIMEOUT, command(binary).output()).await.unwrap().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success(), "{text}");
    assert!(!text.contains("closed"), "{text}");
    let made = text.lines().filter_map(|line| line.split_once("has made report "));
    let mut reports: Vec<_> = made.map(|(_, report)| report).collect();
    assert!(reports.len() >= 3, "{text}");
    reports.sort_unstable();
    assert!(reports.windows(2).all(|pair| pair[0] != pair[1]), "{text}");
}

/// Reads lines until one contains `marker`, and returns the text after it.
async fn read_after(lines: &mut Lines<BufReader<ChildStdout>>, marker: &str) -> String {
    loop {
        let line = timeout(TIMEOUT, lines.next_line()).await.unwrap().unwrap();
        if let Some((_, rest)) = line.expect("the service is running").split_once(marker) {
            return rest.to_owned();
        }
    }
}

/// Builds the command for a service that uses in-memory nodes and is killed when the test ends.
fn command(binary: &str) -> Command {
    let mut command = Command::new(binary);
    command.env_remove("REDLATCH_NODES").stdin(Stdio::null()).stdout(Stdio::piped());
    command.kill_on_drop(true);
    command
}
