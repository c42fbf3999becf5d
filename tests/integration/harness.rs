//! Tests of the test harness in `tests/support`.

use std::process::Command;
use std::time::Duration;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::signal::unix::{SignalKind, signal};

use crate::support::shared_process::{in_own_process, uninterrupted};
use crate::support::{
    Monitor, Proxy, Server, ServerProcess, Trace, eventually, poll_times, reserve_port,
};

#[test]
fn started_server_replies_and_is_empty() {
    let server = Server::start();
    assert!(server.lock_keys().is_empty());
}

#[test]
fn dropped_server_stops_listening() {
    let server = Server::start();
    let address = ("127.0.0.1", server.port());
    drop(server);
    assert!(std::net::TcpStream::connect(address).is_err());
}

#[test]
fn start_many_uses_distinct_ports() {
    let mut ports: Vec<_> = Server::start_many(5).iter().map(Server::port).collect();
    ports.sort_unstable();
    ports.dedup();
    assert_eq!(ports.len(), 5);
}

#[test]
fn port_of_killed_server_is_not_given_to_another() {
    let server = Server::start();
    server.kill();
    assert!(reserve_port(server.port()).is_err());
}

#[test]
fn restarted_server_keeps_port_and_loses_keys() {
    let server = Server::start();
    server.command(&["SET", "k", "v"]);
    server.restart();
    assert_eq!(server.get("k"), None);
}

#[test]
fn cluster_node_starts_and_restarts_if_server_refuses_unprotected_bus() {
    const REFUSE_UNPROTECTED_BUS: &str = r#"
        case "$*" in
            *"--cluster-bus-port-protected-mode no"*) ;;
            *"--cluster-enabled yes"*)
                echo "cluster-bus-port-protected-mode is enabled but tls-cluster is disabled" >&2
                exit 1 ;;
        esac"#;
    let program = || server_after_script(REFUSE_UNPROTECTED_BUS);
    let server = ServerProcess::start(program, &["--cluster-enabled", "yes"]).unwrap();
    server.restart().unwrap();
}

#[test]
fn cluster_node_starts_after_port_conflict_if_server_rejects_bus_option() {
    const FAIL_ONCE_AND_REJECT_OPTION: &str = r#"
        case "$*" in *--cluster-bus-port-protected-mode*)
            echo ">>> 'cluster-bus-port-protected-mode \"no\"'" >&2
            echo "Bad directive or wrong number of arguments" >&2
            exit 1
        esac
        if [ ! -e failed ]; then
            echo "bind: Address already in use" | tee failed
            exit 1
        fi"#;
    let program = || server_after_script(FAIL_ONCE_AND_REJECT_OPTION);
    let server = ServerProcess::start(program, &["--cluster-enabled", "yes"]).unwrap();
    assert!(server.path("failed").exists());
}

#[test]
fn paused_server_replies_after_resume() {
    let server = Server::start();
    server.command(&["SET", "k", "v"]);
    server.pause();
    server.resume();
    assert_eq!(server.get("k").as_deref(), Some("v"));
}

#[test]
fn calls_are_counted_by_command() {
    let server = Server::start();
    server.reset_calls();
    server.command(&["SET", "k", "v"]);
    server.command(&["SET", "k", "v"]);
    assert_eq!(server.calls("set"), 2);
}

#[test]
fn monitor_omits_commands_called_by_scripts() {
    let server = Server::start();
    let monitor = Monitor::start(&server);
    server.command(&["EVAL", "return redis.call('GET', 'k')", "0"]);
    let commands = monitor.commands();
    assert_eq!(commands.len(), 1, "{commands:?}");
}

#[test]
fn proxy_drop_replies_still_forwards_requests() {
    use redlatch::deadpool_redis::redis::{Client, cmd};
    let server = Server::start();
    let proxy = Proxy::start(&server);
    let client = Client::open(proxy.url()).unwrap();
    let mut connection = client.get_connection().unwrap();
    connection.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
    proxy.drop_replies();
    let reply = uninterrupted(|| cmd("SET").arg("k").arg("v").query::<()>(&mut connection));
    assert!(reply.is_err() && server.get("k").is_some());
}

#[tokio::test]
async fn eventually_waits_for_condition() {
    let mut polls = 0;
    eventually("the third poll", async || {
        polls += 1;
        polls == 3
    })
    .await;
    assert_eq!(polls, 3);
}

#[tokio::test]
async fn poll_times_zero_does_not_poll() {
    let mut touched = false;
    poll_times(0, async { touched = true }).await;
    assert!(!touched);
}

#[test]
fn starting_server_raises_descriptor_limit_up_to_hard_limit() {
    in_own_process(|| {
        setrlimit(Resource::Nofile, Rlimit { current: Some(64), maximum: Some(200) }).unwrap();
        let _server = Server::start();
        assert_eq!(getrlimit(Resource::Nofile).current, Some(200));
    });
}

#[test]
fn trace_records_callsite_that_another_thread_reached_first() {
    in_own_process(|| {
        let (trace, log) = (Trace::start(), || tracing::warn!("logged"));
        std::thread::spawn(log).join().unwrap();
        log();
        assert_eq!(trace.events().len(), 1);
    });
}

#[test]
fn query_is_not_interrupted_by_exit_of_child_process() {
    in_own_process(|| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build().unwrap();
        let _handler = runtime.block_on(async { signal(SignalKind::child()) }).unwrap();
        let server = Server::start();
        let mut child = Command::new("sleep").arg("0.2").spawn().unwrap();
        let reply = server.try_query::<Option<String>>(&["BLPOP", "empty", "1"]);
        child.wait().unwrap();
        assert_eq!(reply, Ok(None));
    });
}

/// Runs `script` on the server's arguments, and then the real server. That gets no cluster options, because the ones
/// that it requires and accepts depend on its version.
fn server_after_script(script: &str) -> Command {
    const EXEC_WITHOUT_CLUSTER_OPTIONS: &str = r#"
        for argument; do
            shift
            case $argument in --*) option=$argument ;; esac
            case $option in --cluster-*) ;; *) set -- "$@" "$argument" ;; esac
        done
        exec "$0" "$@""#;
    let mut command = Command::new("sh");
    command.arg("-c").arg(format!("{script}{EXEC_WITHOUT_CLUSTER_OPTIONS}"));
    command.arg(Server::binary().get_program());
    command
}
