//! Explains a failed connect by probing the server.
//!
//! redis-rs discards any response that is not RESP, and any message that a server sends just before it closes the
//! connection. After such a failure, a probe opens an unauthenticated plaintext connection, sends a `PING` and
//! classifies the raw response.

use std::{io, sync::Mutex, time::Duration};

use redis::{
    Client, ConnectionAddr, ConnectionInfo, ErrorKind, RedisConnectionInfo, RedisError, Value, cmd,
    parse_redis_value,
};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::TcpStream,
    time::{Instant, sleep, timeout},
};

use crate::{protocol::error::Failure, rt::lock};

/// An inline `PING`. The blank line ends an HTTP header, so that an HTTP server responds too.
const PING: &[u8] = b"PING\r\n\r\n";
/// The shortest input that a TLS server recognizes as a `ClientHello` and rejects with a TLS alert.
const TLS_HELLO: &[u8] = &[TLS_HANDSHAKE, 3, 1, 0, 4, 1, 0, 0, 0];
const DEFAULT_USER: &str = "default";
const TLS_ALERT: u8 = 0x15;
const TLS_HANDSHAKE: u8 = 0x16;
/// How long a diagnosis is reused for further errors of the same kind.
const CACHE_TTL: Duration = Duration::from_secs(10);
const MAX_RESPONSE_BYTES: usize = 256;
const MAX_DISPLAY_CHARS: usize = 60;

/// Diagnoses a node's failed connects, and caches the latest result.
#[derive(Debug, Default)]
pub(crate) struct ConnectDiagnoser {
    cached_diagnosis: Mutex<Option<Diagnosis>>,
}

#[derive(Debug)]
struct Diagnosis {
    recorded_at: Instant,
    /// The kind of error that was diagnosed.
    kind: ErrorKind,
    /// The more specific failure, or `None` if the probe found nothing or has not finished.
    failure: Option<Failure>,
}

impl ConnectDiagnoser {
    /// Returns a more specific failure if a probe finds one within `time_limit`, and otherwise `error` itself.
    pub(super) async fn explain(
        &self,
        info: &ConnectionInfo,
        error: RedisError,
        time_limit: Duration,
    ) -> Failure {
        let kind = error.kind();
        let is_refused = error.is_connection_refusal();
        let failure = Failure::from(error);
        // A probe cannot add anything if the error is already specific, or if nothing is listening on the port.
        if failure.code().is_some() || is_refused || matches!(failure, Failure::Tls(_)) {
            return failure;
        }
        let explained = timeout(time_limit, self.diagnose(info, kind)).await;
        explained.ok().flatten().unwrap_or(failure)
    }

    /// Waits for `delay`, then probes whether a TLS address is really a plaintext port. Never completes if it is not.
    ///
    /// Callers race this against the connect, because a TLS handshake with a plaintext server does not fail but hangs:
    /// each side waits for the other.
    pub(super) async fn detect_plaintext(&self, info: &ConnectionInfo, delay: Duration) -> Failure {
        if is_tls(info) {
            sleep(delay).await;
            if let Some(failure) = self.diagnose(info, ErrorKind::Io).await {
                return failure;
            }
        }
        std::future::pending().await
    }

    /// Clears the cached diagnosis after a successful connect.
    pub(super) fn reset(&self) {
        *lock(&self.cached_diagnosis) = None;
    }

    /// Probes the server, unless a recent result is cached: a struggling server must not be flooded with connections.
    async fn diagnose(&self, info: &ConnectionInfo, kind: ErrorKind) -> Option<Failure> {
        let is_fresh =
            |cached: &&Diagnosis| cached.kind == kind && cached.recorded_at.elapsed() < CACHE_TTL;
        if let Some(cached) = lock(&self.cached_diagnosis).as_ref().filter(is_fresh) {
            return cached.failure.clone();
        }
        // Recorded before the probe, so that the rate limit also holds if this future is cancelled.
        self.record(kind, None);
        let failure = match kind {
            ErrorKind::AuthenticationFailed => explain_auth_failure(info).await,
            _ => probe(info).await,
        };
        self.record(kind, failure.clone());
        failure
    }

    fn record(&self, kind: ErrorKind, failure: Option<Failure>) {
        *lock(&self.cached_diagnosis) =
            Some(Diagnosis { recorded_at: Instant::now(), kind, failure });
    }
}

fn is_tls(info: &ConnectionInfo) -> bool {
    matches!(info.addr(), ConnectionAddr::TcpTls { .. })
}

/// Finds out why `AUTH` failed. redis-rs returns the same error for a wrong password, for a server that has no
/// password, and for a server that rejects all clients.
async fn explain_auth_failure(info: &ConnectionInfo) -> Option<Failure> {
    let user = info.redis_settings().username();
    let is_default_user = user.is_none_or(|user| user == DEFAULT_USER);
    if is_tls(info) {
        return if is_default_user { probe_without_auth(info).await } else { None };
    }
    let response = raw_exchange(info, PING).await?;
    if response.starts_with(b"+PONG") {
        return is_default_user.then_some(Failure::UnexpectedPassword);
    }
    classify_response(&response, false)
}

/// Connects without credentials. If a `PING` then succeeds, the server has no password, so the URL must not have one.
async fn probe_without_auth(info: &ConnectionInfo) -> Option<Failure> {
    let anonymous = RedisConnectionInfo::default().set_skip_set_lib_name();
    let client = Client::open(info.clone().set_redis_settings(anonymous)).ok()?;
    let mut connection = client.get_multiplexed_async_connection().await.ok()?;
    let pong = connection.send_packed_command(&cmd("PING")).await.ok()?;
    pong.extract_error().is_ok().then_some(Failure::UnexpectedPassword)
}

/// Checks whether the server speaks another protocol than the URL specifies, or replies with an error.
async fn probe(info: &ConnectionInfo) -> Option<Failure> {
    let response = raw_exchange(info, PING).await?;
    if response.is_empty() && !is_tls(info) {
        // A TLS server closes the connection on plaintext input, so check whether it responds to TLS.
        let response = raw_exchange(info, TLS_HELLO).await?;
        return classify_response(&response, false);
    }
    classify_response(&response, is_tls(info))
}

/// Sends `request` on a new plaintext connection, and returns the response. Returns `None` if connecting fails.
async fn raw_exchange(info: &ConnectionInfo, request: &[u8]) -> Option<Vec<u8>> {
    match info.addr() {
        ConnectionAddr::Tcp(host, port) | ConnectionAddr::TcpTls { host, port, .. } => {
            let stream = TcpStream::connect((host.as_str(), *port)).await.ok()?;
            Some(exchange(stream, request).await)
        }
        #[cfg(unix)]
        ConnectionAddr::Unix(path) => {
            let stream = tokio::net::UnixStream::connect(path).await.ok()?;
            Some(exchange(stream, request).await)
        }
        _ => None,
    }
}

/// Sends `request`, and reads until the end of a line, the size limit or the end of the stream.
async fn exchange(mut stream: impl AsyncRead + AsyncWrite + Unpin, request: &[u8]) -> Vec<u8> {
    // A write error is ignored: a server that closes the connection at once may have sent the reason first.
    let _written: io::Result<()> = stream.write_all(request).await;
    let mut response = Vec::with_capacity(MAX_RESPONSE_BYTES);
    while response.len() < MAX_RESPONSE_BYTES && !response.contains(&b'\n') {
        match stream.read_buf(&mut response).await {
            Ok(0) | Err(_) => break,
            Ok(_) => {}
        }
    }
    response
}

/// Derives a failure from the response to a probe. `expects_tls` is whether the URL specifies TLS. Returns `None` if
/// the response is normal or inconclusive.
fn classify_response(response: &[u8], expects_tls: bool) -> Option<Failure> {
    match response {
        [] => None,
        [TLS_HANDSHAKE | TLS_ALERT, 3, ..] => (!expects_tls).then_some(Failure::TlsRequired),
        _ => match (parse_redis_value(response), expects_tls) {
            (Ok(_), true) if matches!(response, [b'+' | b'-', ..]) => Some(Failure::TlsUnsupported),
            (Ok(Value::ServerError(error)), false) if error.code() != "NOAUTH" => {
                Some(Failure::Redis(error.into()))
            }
            (Ok(Value::ServerError(_) | Value::SimpleString(_)), false) => None,
            _ => Some(Failure::NotRedis(printable(response))),
        },
    }
}

/// The first line, truncated and with control characters replaced, so that it is safe in a terminal or a log.
fn printable(response: &[u8]) -> String {
    let line = response.split(|byte| matches!(byte, b'\r' | b'\n')).next().unwrap_or_default();
    let line = String::from_utf8_lossy(line);
    line.chars().take(MAX_DISPLAY_CHARS).map(|c| if c.is_control() { '.' } else { c }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn describe(response: &[u8], is_tls: bool) -> Option<String> {
        classify_response(response, is_tls).map(|failure| failure.to_string())
    }

    #[test]
    fn normal_or_empty_response_yields_no_diagnosis() {
        assert!(describe(b"", false).is_none());
        assert!(describe(b"+PONG\r\n", false).is_none());
        assert!(describe(b"-NOAUTH Authentication required.\r\n", false).is_none());
    }

    #[test]
    fn server_error_message_is_preserved() {
        let message = describe(b"-ERR max number of clients reached\r\n", false).unwrap();
        assert!(message.contains("max number of clients reached"), "{message}");
    }

    #[test]
    fn plaintext_server_behind_tls_url_is_detected() {
        for response in [&b"+PONG\r\n"[..], b"-NOAUTH Authentication required.\r\n"] {
            assert!(describe(response, true).unwrap().contains("does not speak TLS"));
        }
    }

    #[test]
    fn tls_server_behind_plaintext_url_is_detected() {
        let alert = [0x15, 3, 3, 0, 2, 2, 70];
        assert!(describe(&alert, false).unwrap().contains("speaks TLS"));
        assert!(describe(&alert, true).is_none());
    }

    #[test]
    fn non_redis_response_is_sanitized_and_truncated() {
        let http = describe(b"HTTP/1.1 400 Bad Request\r\nServer: x\r\n", false).unwrap();
        assert_eq!(http, "not a Redis server: it answered \"HTTP/1.1 400 Bad Request\"");
        let noise: Vec<u8> = [0, 27, 255, b'x'].into_iter().cycle().take(300).collect();
        let noise = describe(&noise, false).unwrap();
        assert!(noise.chars().count() < 120 && !noise.contains('\u{1b}'), "{noise}");
    }
}
