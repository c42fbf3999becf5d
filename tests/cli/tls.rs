//! `rediss://` connections, with certificates that the tests generate.

use crate::certificate::{Certificate, tls_address};
use crate::process::{bare_command, run};
use crate::support::Server;
use crate::workdir::WorkDir;

#[tokio::test]
async fn run_works_over_tls() {
    let Some(fixture) = TlsFixture::start("no") else { return };
    let args = ["--node-timeout", "10s", "--nodes", &fixture.url, "run", "k", "--", "echo", "ran"];
    let mut trusting = bare_command(&args);
    trusting.env("SSL_CERT_FILE", &fixture.certificate.cert);
    run(trusting).await.assert_code(0).assert_stdout("ran\n");
    run(bare_command(&args)).await.assert_code(69).assert_stderr("certificate");
    let plain = fixture.url.replace("rediss", "redis");
    let args = ["--node-timeout", "10s", "--nodes", &plain, "run", "k", "--", "echo", "ran"];
    let ended = run(bare_command(&args)).await;
    ended.assert_code(69).assert_stderr("speaks TLS on this port");
    ended.assert_stderr("`rediss://`, `rediss-cluster://` or `rediss-sentinel://`");
}

/// TLS errors are permanent, so even a long `--outage-patience` does not delay the failure.
#[tokio::test]
async fn tls_errors_fail_without_waiting() {
    let Some(fixture) = TlsFixture::start("yes") else { return };
    let Certificate { cert, .. } = &fixture.certificate;
    let plain = fixture.url.replace("rediss", "redis");
    for (url, options, expected) in [
        (&plain, &[][..], "speaks TLS on this port"),
        (&fixture.url, &[], "certificate"),
        // The server requires a client certificate.
        (&fixture.url, &["--tls-ca", cert], ""),
    ] {
        let args = ["--node-timeout", "10s", "--outage-patience", "1h", "--nodes", url];
        let ended =
            run(bare_command(&[&args, options, &["run", "k", "--", "echo", "ran"]].concat())).await;
        ended.assert_code(69).assert_stderr(expected);
    }
}

#[tokio::test]
async fn certificates_are_read_from_files() {
    let Some(fixture) = TlsFixture::start("yes") else { return };
    let run_with = async |nodes: &str, options: &[&str], code: i32| {
        let args = ["--node-timeout", "10s", "--outage-patience", "0s", "--nodes", nodes];
        let ended =
            run(bare_command(&[&args, options, &["run", "k", "--", "echo", "ran"]].concat())).await;
        ended.assert_code(code);
        ended
    };
    let Certificate { cert, key, .. } = &fixture.certificate;
    let tls_args = ["--tls-ca", cert, "--tls-cert", cert, "--tls-key", key];
    run_with(&fixture.url, &tls_args, 0).await.assert_stdout("ran\n");
    // The server requires a client certificate.
    run_with(&fixture.url, &tls_args[..2], 69).await;
    run_with(&fixture.url, &tls_args[..4], 64).await.assert_stderr("--tls-key");
    run_with(&fixture.url, &["--tls-ca", "/there/is/none"], 64).await.assert_stderr("--tls-ca");
    run_with(&fixture.url.replace("rediss", "redis"), &tls_args, 64)
        .await
        .assert_stderr("rediss://");
}

#[tokio::test]
async fn invalid_server_certificate_fails_immediately_with_reason() {
    if Certificate::for_servers().is_none() {
        return;
    }
    let name = "subjectAltName=IP:127.0.0.1";
    for (extensions, expected) in [
        (
            &["basicConstraints=CA:FALSE"][..],
            "contains no host name; it needs the subjectAltName 127.0.0.1",
        ),
        (&["basicConstraints=critical,CA:TRUE", name], "the server presented a CA certificate"),
        (&["basicConstraints=CA:FALSE", "subjectAltName=DNS:a.example"], "is for a.example and"),
    ] {
        let certificate = Certificate::with_extensions(extensions);
        let server = Server::start_with(&certificate.args());
        let url = format!("rediss://{}", tls_address(&server));
        let args = ["--node-timeout", "10s", "--nodes", &url, "--tls-ca", &certificate.cert];
        let args = [&args[..], &["run", "--wait", "1h", "k", "true"]].concat();
        run(bare_command(&args)).await.assert_code(69).assert_stderr(expected);
    }
}

/// The error comes from redis-rs, which does not read the store with both TLS features.
#[cfg(not(feature = "tls-native-tls"))]
#[tokio::test]
async fn unreadable_system_trust_store_is_reported() {
    let Some(fixture) = TlsFixture::start("no") else { return };
    let broken = fixture.certificate.corrupted_file();
    let args = ["--node-timeout", "10s", "--nodes", &fixture.url];
    let run_in = async |args: &[&str]| {
        let mut command = bare_command(&[args, &["run", "--wait", "1h", "k", "true"]].concat());
        command.env("SSL_CERT_FILE", &broken);
        run(command).await
    };
    let ended = run_in(&args).await;
    ended.assert_code(69).assert_stderr("the system's CA certificates cannot be read");
    // With `--tls-ca`, the system's trust store is not needed.
    run_in(&[&args[..], &["--tls-ca", &fixture.certificate.cert]].concat()).await.assert_code(0);
}

#[tokio::test]
async fn certificate_files_with_bom_and_crlf_are_accepted() {
    let Some(fixture) = TlsFixture::start("yes") else { return };
    let workdir = WorkDir::new();
    let saved = |name: &str, file: &str| {
        let text = std::fs::read_to_string(file).unwrap().replace('\n', "\r\n");
        std::fs::write(workdir.path(name), format!("\u{feff}{text}")).unwrap();
        format!("\"{}\"\r", workdir.path(name).display())
    };
    let Certificate { cert, key, .. } = &fixture.certificate;
    let mut command = bare_command(&["--node-timeout", "10s", "--nodes", &fixture.url, "ping"]);
    command.env("REDLATCH_TLS_CA", saved("ca", cert)).env("REDLATCH_TLS_CERT", saved("cert", cert));
    run(command)
        .await
        .assert_code(64)
        .assert_stderr("REDLATCH_TLS_CERT")
        .assert_stderr("REDLATCH_TLS_KEY");
    let mut command = bare_command(&["--node-timeout", "10s", "--nodes", &fixture.url, "ping"]);
    command.env("REDLATCH_TLS_CA", saved("ca", cert)).env("REDLATCH_TLS_CERT", saved("cert", cert));
    command.env("REDLATCH_TLS_KEY", saved("key", key));
    run(command).await.assert_code(0);
}

/// A TLS server and its certificate, which also serves as the client certificate.
struct TlsFixture {
    url: String,
    certificate: Certificate,
    _server: Server,
}

impl TlsFixture {
    /// Returns `None` if the server was built without TLS.
    fn start(auth_clients: &str) -> Option<Self> {
        let certificate = Certificate::for_servers()?;
        let args = [&certificate.args()[..], &["--tls-auth-clients", auth_clients]].concat();
        let server = Server::start_with(&args);
        Some(Self {
            url: format!("rediss://{}", tls_address(&server)),
            certificate,
            _server: server,
        })
    }
}

#[tokio::test]
async fn rediss_url_for_plaintext_server_reports_missing_tls() {
    let server = Server::start();
    let url = format!("rediss://{}", server.name());
    let mut command = bare_command(&["--node-timeout", "5s", "--nodes", &url]);
    // On a busy machine, the diagnosis may be too late for the first attempt.
    command.args(["--outage-patience", "1h", "run", "k", "--", "echo", "ran"]);
    run(command).await.assert_code(69).assert_stderr("does not speak TLS on this port");
}
