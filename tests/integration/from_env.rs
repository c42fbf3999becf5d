//! `LockManager::from_env`. Each test sets its environment variables in a child process, called the service.

#![allow(clippy::print_stdout, reason = "the child process reports its result on stdout")]

use std::env;

use redlatch::{Error, LockManager, LockManagerBuilder, Node};
use tokio::process::Command;

use crate::support::{Server, Trace, with_timeout};

/// Runs the service with `variables`, and returns the result line of its acquire of `k`. The lock is left in Redis.
async fn service(variables: &[(&str, &str)]) -> String {
    let output = service_output(variables).await;
    let (_, result) = output.split_once("said: ").unwrap_or_else(|| panic!("{output}"));
    result.lines().next().unwrap().to_owned()
}

/// The service's whole output, including its warnings.
async fn service_output(variables: &[(&str, &str)]) -> String {
    let mut command = Command::new(env::current_exe().unwrap());
    command.args(["--exact", "from_env::service_child_process", "--ignored", "--nocapture"]);
    for (name, _) in env::vars().filter(|(name, _)| name.starts_with("REDLATCH_")) {
        command.env_remove(name);
    }
    let output =
        with_timeout(command.env(SERVICE, "").envs(variables.iter().copied()).output()).await;
    String::from_utf8(output.unwrap().stdout).unwrap()
}

#[tokio::test]
#[ignore = "run in a child process by the other tests in this file"]
async fn service_child_process() {
    if env::var_os(SERVICE).is_none() {
        return;
    }
    let trace = Trace::start();
    let locked = async {
        let manager = match env::var(OWN_PREFIX) {
            Ok(prefix) => LockManagerBuilder::from_env()?.key_prefix(prefix).build()?,
            Err(_) => LockManager::from_env()?,
        };
        let guard = manager.lock("k").acquire().await?;
        let ttl = guard.ttl();
        if env::var_os(OUTLAST_TTL).is_some() {
            guard.while_held(tokio::time::sleep(ttl)).await?;
        }
        guard.forget();
        Ok::<_, Error>(ttl)
    };
    match locked.await {
        Ok(ttl) => println!("\nsaid: locked for {ttl:?}"),
        Err(error) => println!("\nsaid: {error}"),
    }
    for event in trace.events().iter().filter(|event| event.level == "WARN") {
        println!("warning: {:?}", event.fields);
    }
}

const SERVICE: &str = "REDLATCH_TEST_SERVICE";
/// If this variable is set, the service works for as long as the TTL.
const OUTLAST_TTL: &str = "REDLATCH_TEST_OUTLAST_TTL";
/// If this variable is set, the service passes its value to `key_prefix`.
const OWN_PREFIX: &str = "REDLATCH_TEST_OWN_PREFIX";

#[tokio::test]
async fn key_prefix_ignores_quotes_bom_and_line_endings() {
    for prefix in ["app:", "\"app:\"", "'app:'\r", "\u{feff}app:\r\n"] {
        let server = Server::start();
        let (url, timeout) = (format!("\"{}\"\r", server.url()), ("REDLATCH_NODE_TIMEOUT", "10\r"));
        let variables = [("REDLATCH_NODES", &*url), ("REDLATCH_KEY_PREFIX", prefix), timeout];
        assert_eq!(service(&variables).await, "locked for 30s");
        assert!(server.pttl("app:k").is_some(), "{prefix:?}");
    }
}

#[tokio::test]
async fn lost_prefix_is_config_error_unless_program_sets_prefix() {
    let server = Server::start();
    let (nodes, timeout) = (("REDLATCH_NODES", &*server.url()), ("REDLATCH_NODE_TIMEOUT", "10s"));
    for (name, value, in_effect) in [
        ("REDLATCH_PREFIX", "app:", ""),
        ("REDLATCH_KEY_PREFX", "app:", ""),
        ("REDLATCH_KEY_PREFIX", "  # optional", "# optional"),
        ("REDLATCH_KEY_PREFIX", "'app:' # ours", "'app:' # ours"),
        ("REDLATCH_KEY_PREFIX", "${STAGE}:", "${STAGE}:"),
        ("REDLATCH_KEY_PREFIX", "app:$(STAGE):", "app:$(STAGE):"),
    ] {
        let error = service(&[nodes, timeout, (name, value)]).await;
        assert!(error.contains(name) && error.contains("`key_prefix`"), "{error}");
        assert!(!error.contains("REDLATCH_NODES"), "{error}");
        let result = service(&[nodes, timeout, (name, value), (OWN_PREFIX, in_effect)]).await;
        assert_eq!(result, "locked for 30s");
        assert!(server.pttl(&format!("{in_effect}k")).is_some(), "{value}");
    }
}

#[tokio::test]
async fn unknown_variable_beside_valid_prefix_only_warns() {
    let server = Server::start();
    let (nodes, timeout) = (("REDLATCH_NODES", &*server.url()), ("REDLATCH_NODE_TIMEOUT", "10s"));
    let variables = [nodes, timeout, ("REDLATCH_KEY_PREFIX", "{app}:"), ("REDLATCH_PREFIX", "a")];
    let output = service_output(&variables).await;
    assert!(output.contains(r#""variable": "REDLATCH_PREFIX""#), "{output}");
    assert!(server.pttl("{app}:k").is_some(), "{output}");
}

#[tokio::test]
async fn whitespace_inside_quotes_is_kept() {
    let server = Server::start();
    let nodes = ("REDLATCH_NODES", &*server.url());
    service(&[nodes, ("REDLATCH_KEY_PREFIX", "\"app \""), ("REDLATCH_NODE_TIMEOUT", "10s")]).await;
    assert!(server.pttl("app k").is_some());
}

#[tokio::test]
async fn empty_variable_is_treated_as_unset() {
    let server = Server::start();
    let url = server.url();
    let empty =
        ["KEY_PREFIX", "RESTART_QUARANTINE", "OUTAGE_PATIENCE", "PASSWORD_COMMAND", "TLS_CA"];
    let empty = empty.map(|name| format!("REDLATCH_{name}"));
    let mut variables: Vec<_> = empty.iter().map(|name| (&**name, "\"\"\r")).collect();
    variables.extend([("REDLATCH_NODES", &*url), ("REDLATCH_NODE_TIMEOUT", "10s")]);
    assert_eq!(service(&variables).await, "locked for 30s");
}

/// Otherwise the default TTL of 30 s would exceed the quarantine, and be rejected.
#[tokio::test]
async fn short_quarantine_lowers_default_ttl_and_keeps_renewal_implied() {
    let server = Server::start();
    let (nodes, timeout) = (("REDLATCH_NODES", &*server.url()), ("REDLATCH_NODE_TIMEOUT", "10s"));
    let quarantine = ("REDLATCH_RESTART_QUARANTINE", "1s");
    crate::support::eventually("the server votes", async || {
        service(&[nodes, timeout, quarantine, (OUTLAST_TTL, "")]).await == "locked for 1s"
    })
    .await;
}

#[tokio::test]
async fn invalid_value_error_names_variable_and_hides_secrets() {
    for (name, value, expected) in [
        ("REDLATCH_NODES", "", "is not set"),
        ("REDLATCH_NODES", "redis://a,redis://b?ssl=hunter2", "node 2 of 2"),
        ("REDLATCH_NODES", "\"redis://a\",\"redis://:hunter2@b\"", "quotes"),
        ("REDLATCH_NODES", "redis://a,redis://a", "listed twice"),
        ("REDLATCH_NODES", "unix:///none\nhunter2", "node 2 of 2"),
        ("REDLATCH_NODES", "unix:///none A=hunter2", "a space"),
        ("REDLATCH_NODES", "redis://a\nA=b@hunter2/c", "node 2 of 2"),
        ("REDLATCH_NODES", "redis://a A=b@hunter2", "a space"),
        ("REDLATCH_TLS_CA", "/none\rA=hunter2", if TLS { "/none…" } else { "tls-rustls" }),
        ("REDLATCH_NODE_TIMEOUT", "soon", "500ms"),
        ("REDLATCH_NODE_TIMEOUT", "0", "more than zero"),
        ("REDLATCH_KEY_PREFIX", &"long ".repeat(200), "512 bytes"),
        ("REDLATCH_RESTART_QUARANTINE", "48h", "24 h"),
        ("REDLATCH_PASSWORD_COMMAND", "echo hunter2", "with_credentials"),
        ("REDLATCH_TLS_CA", "/there/is/none", if TLS { "/there/is/none" } else { "tls-rustls" }),
        (
            "REDLATCH_TLS_KEY",
            "/there/is/none",
            if TLS { "REDLATCH_TLS_CERT" } else { "tls-rustls" },
        ),
    ] {
        let result = service(&[("REDLATCH_NODES", "redis://127.0.0.1:1"), (name, value)]).await;
        assert!(result.contains(name) && result.contains(expected), "{name}={value}: {result}");
        assert!(!result.contains("hunter2"), "{result}");
    }
}

#[cfg(feature = "tls-rustls")]
#[tokio::test]
async fn tls_certificates_are_read_from_files() {
    use crate::certificate::{Certificate, tls_address};

    let Some(certificate) = Certificate::for_servers() else { return };
    let server = Server::start_with(&certificate.args());
    let url = format!("rediss://{}", tls_address(&server));
    let (nodes, timeout) = (("REDLATCH_NODES", &*url), ("REDLATCH_NODE_TIMEOUT", "10s"));
    let (ca, cert) =
        (("REDLATCH_TLS_CA", &*certificate.cert), ("REDLATCH_TLS_CERT", &*certificate.cert));
    let key = ("REDLATCH_TLS_KEY", &*certificate.key);
    assert_eq!(service(&[nodes, timeout, ca, cert, key]).await, "locked for 30s");
    let plain = ("REDLATCH_NODES", "redis://127.0.0.1:1");
    let result = service(&[plain, ca]).await;
    assert!(result.contains("REDLATCH_TLS_CA") && result.contains("rediss://"), "{result}");
}

const TLS: bool = cfg!(feature = "tls-rustls");

#[test]
fn node_list_parses_several_urls() {
    let names = |text| {
        let nodes = Node::list(text).unwrap();
        nodes.iter().map(|node| node.name().to_owned()).collect::<Vec<_>>()
    };
    assert_eq!(
        names("redis://a,redis://b redis://c\r\nredis://d\n"),
        ["a", "b", "c", "d"].map(port)
    );
    assert_eq!(names("\u{feff}\"redis://a; redis://b\"\r"), ["a", "b"].map(port));
    assert_eq!(names("\"\""), [""; 0]);
    if cfg!(feature = "cluster") {
        assert_eq!(names("redis-cluster://a,b"), ["a:6379,b:6379"]);
    }
    let result = Node::list("redis://a 'redis://b'").unwrap_err().to_string();
    assert!(result.contains("node 2 of 2") && result.contains("quotes"), "{result}");
    assert!(LockManager::quorum(Node::list("redis://a").unwrap()).build().is_ok());
}

#[test]
fn node_list_refuses_list_that_lacks_url() {
    for list in ["redis://a,", "'redis://a;'\r\n", "redis://a, , redis://c", ",,redis://c"] {
        assert!(Node::list(list).is_err_and(|error| error.is_config()), "{list}");
    }
    assert_eq!(Node::list("redis://a,redis://b,").unwrap().len(), 2);
}

fn port(host: &str) -> String {
    format!("{host}:6379")
}
