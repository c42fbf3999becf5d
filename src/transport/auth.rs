//! What lets connections in, beside the user and password that a URL can say.
//!
//! Credentials that are asked for with every connection.

use std::{
    error::Error as StdError,
    fmt,
    future::{Future, pending},
    pin::Pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures_util::{FutureExt, Stream, StreamExt, future::Shared, stream};
#[cfg(all(feature = "tls-rustls", not(feature = "tls-native-tls")))]
use redis::ConnectionAddr;
#[cfg(feature = "tls-rustls")]
use redis::{Client, ConnectionInfo, TlsCertificates};
use redis::{
    ErrorKind, RedisConnectionInfo, RedisError, RedisResult,
    auth::{BasicAuth, StreamingCredentialsProvider},
};
#[cfg(feature = "tls-rustls")]
use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
#[cfg(not(all(feature = "tls-rustls", not(feature = "tls-native-tls"))))]
use tokio::io::DuplexStream;
#[cfg(all(feature = "tls-rustls", not(feature = "tls-native-tls")))]
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep_until};
#[cfg(all(feature = "tls-rustls", not(feature = "tls-native-tls")))]
use tokio_rustls::client::TlsStream;

use super::DISCOVERY_TIMEOUT;
#[cfg(all(feature = "tls-rustls", not(feature = "tls-native-tls")))]
use super::{standalone::connect_tcp, tls::tls_handshake};
use crate::{rt::lock, targets};

#[cfg(feature = "tls-rustls")]
const INVALID_PEM: (ErrorKind, &str) = (
    ErrorKind::InvalidClientConfig,
    "a certificate or its key is not in PEM, which has lines of their own for BEGIN and END",
);
#[cfg(feature = "tls-rustls")]
const ENCRYPTED_KEY: (ErrorKind, &str) = (
    ErrorKind::InvalidClientConfig,
    "the key is encrypted; write it without its passphrase, as `openssl pkey` does",
);
#[cfg(feature = "tls-rustls")]
const CORRUPT_ROOT_CERT: (ErrorKind, &str) =
    (ErrorKind::InvalidClientConfig, "one of the certificates to trust is damaged");

const DEFAULT_USER: &str = "default";
const MIN_LIFETIME: Duration = Duration::from_secs(1);

/// Who is asked for credentials, and the certificates for TLS.
#[derive(Clone, Default)]
pub(crate) struct AuthConfig {
    pub(crate) provider: Option<CredentialsProvider>,
    #[cfg(feature = "tls-rustls")]
    pub(crate) certificates: Option<TlsCertificates>,
}

impl AuthConfig {
    /// The same, changed, for those that log in so.
    pub(super) fn modified(
        mut self,
        change: impl FnOnce(&mut Self),
        settings: &RedisConnectionInfo,
    ) -> Self {
        change(&mut self);
        if let Some(provider) = &mut self.provider {
            provider.set_user(settings);
        }
        self
    }

    /// Asks for the credentials of one connection.
    pub(super) async fn fetch_credentials(
        &self,
    ) -> RedisResult<(Option<Credentials>, Option<StreamingAdapter>)> {
        Ok(match &self.provider {
            Some(provider) => {
                let (first, adapter) = provider.fetch().await?;
                (Some(first), Some(adapter))
            }
            None => (None, None),
        })
    }

    /// Opens a stream with TLS to a server. `None`: there is none, or only the library can open it, or tell why not.
    #[cfg(all(feature = "tls-rustls", not(feature = "tls-native-tls")))]
    pub(super) async fn connect_tls(&self, info: &ConnectionInfo) -> Option<TlsStream<TcpStream>> {
        let ConnectionAddr::TcpTls { host, port, insecure: false, tls_params } = info.addr() else {
            return None;
        };
        let certificates = self.certificates.as_ref();
        if tls_params.is_some() && certificates.is_none() {
            // The caller's own client has them, and keeps them to itself.
            return None;
        }
        let stream = connect_tcp(host, *port, info.tcp_settings()).await.ok()?;
        tls_handshake(stream, host, certificates).await
    }

    #[cfg(not(all(feature = "tls-rustls", not(feature = "tls-native-tls"))))]
    #[expect(clippy::unused_async, reason = "as with the feature")]
    pub(super) async fn connect_tls(&self, _: &redis::ConnectionInfo) -> Option<DuplexStream> {
        None
    }

    /// The certificates so far.
    #[cfg(feature = "tls-rustls")]
    pub(crate) fn certificates(&mut self) -> &mut TlsCertificates {
        let empty = TlsCertificates { client_tls: None, root_cert: None };
        self.certificates.get_or_insert(empty)
    }

    /// The same server, reached with the certificates.
    #[cfg(feature = "tls-rustls")]
    pub(super) fn apply_certificates(&self, info: ConnectionInfo) -> RedisResult<ConnectionInfo> {
        let Some(certificates) = &self.certificates else { return Ok(info) };
        let client = Client::build_with_tls(info, certificates.clone());
        let client = client
            .map_err(|error| if error.is_io_error() { pem_error(certificates) } else { error })?;
        // The library takes a text without any for no certificate at all, with which nobody can be trusted.
        let client_tls = certificates.client_tls.iter().map(|client_tls| &client_tls.client_cert);
        if !certificates.root_cert.iter().chain(client_tls).all(|pem| has_certificate(pem)) {
            return Err(INVALID_PEM.into());
        }
        Ok(client.get_connection_info().clone())
    }

    #[cfg(not(feature = "tls-rustls"))]
    #[expect(clippy::unnecessary_wraps, reason = "as with the feature")]
    pub(super) fn apply_certificates(
        &self,
        info: redis::ConnectionInfo,
    ) -> RedisResult<redis::ConnectionInfo> {
        Ok(info)
    }
}

#[cfg(feature = "tls-rustls")]
fn has_certificate(pem: &[u8]) -> bool {
    CertificateDer::pem_slice_iter(pem).next().is_some_and(|parsed| parsed.is_ok())
}

/// Why a text is of no use. The library's own words repeat the line that it stumbles over, and a key that has lost its
/// line breaks is one line.
#[cfg(feature = "tls-rustls")]
fn pem_error(certificates: &TlsCertificates) -> RedisError {
    let is_valid_pem =
        |pem: &Vec<u8>| CertificateDer::pem_slice_iter(pem).all(|parsed| parsed.is_ok());
    let client_tls = certificates.client_tls.as_ref();
    if client_tls.is_some_and(|client_tls| {
        client_tls.client_key.windows(9).any(|window| window == b"ENCRYPTED")
    }) {
        return ENCRYPTED_KEY.into();
    }
    let is_client_valid = client_tls.is_none_or(|client_tls| {
        is_valid_pem(&client_tls.client_cert)
            && PrivateKeyDer::from_pem_slice(&client_tls.client_key).is_ok()
    });
    let is_all_valid = is_client_valid && certificates.root_cert.iter().all(is_valid_pem);
    if is_all_valid { CORRUPT_ROOT_CERT.into() } else { INVALID_PEM.into() }
}

/// A user, a password or token, and how long it is valid: what the provider of
/// [`Node::with_credentials`](crate::Node::with_credentials) returns. `Debug` does not show the password.
///
/// ```
/// use std::time::Duration;
/// use redlatch::Credentials;
///
/// let of_the_day = Credentials::new("locks", "token").valid_for(Duration::from_secs(900));
/// ```
#[derive(Clone)]
pub struct Credentials {
    user: String,
    password: String,
    lifetime: Option<Duration>,
}

impl Credentials {
    /// Creates credentials from a user and a password. An empty user means the URL's, or the default user.
    #[must_use]
    pub fn new(user: impl Into<String>, password: impl Into<String>) -> Self {
        Self { user: user.into(), password: password.into(), lifetime: None }
    }

    /// Sets how long the credentials are valid, from now on. Default: for ever. An open connection asks the provider
    /// again after three quarters of this time.
    #[must_use]
    pub fn valid_for(mut self, lifetime: Duration) -> Self {
        self.lifetime = Some(lifetime);
        self
    }

    /// Says them at the beginning of a connection.
    #[cfg(feature = "sentinel")]
    pub(super) fn apply(&self, settings: RedisConnectionInfo) -> RedisConnectionInfo {
        settings.set_username(&self.user).set_password(&self.password)
    }

    fn to_basic_auth(&self) -> BasicAuth {
        BasicAuth::new(self.user.clone(), self.password.clone())
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("Credentials");
        debug.field("user", &self.user).field("lifetime", &self.lifetime).finish_non_exhaustive()
    }
}

type FetchFuture = Pin<Box<dyn Future<Output = RedisResult<Credentials>> + Send>>;

/// Whom to ask for credentials.
#[derive(Clone)]
pub(crate) struct CredentialsProvider {
    fetch: Arc<dyn Fn() -> FetchFuture + Send + Sync>,
    /// Who logs in if no other is named.
    user: Arc<str>,
    /// What was asked last.
    in_flight: Arc<Mutex<Option<SharedFetch>>>,
}

/// A question that several connections may have asked. One that has no time to wait for the answer leaves it to the next:
/// otherwise nobody would get one where that takes longer than a connection may.
struct SharedFetch {
    started: Instant,
    result: Shared<FetchFuture>,
    /// The answer goes for all connections that are opened together.
    is_cached: bool,
}

impl SharedFetch {
    fn is_reusable(&self) -> bool {
        self.is_cached || self.result.peek().is_none() && self.started.elapsed() < DISCOVERY_TIMEOUT
    }
}

/// Connections that are opened together have the same credentials, until this is dropped.
#[cfg(feature = "cluster")]
pub(super) struct CacheGuard<'a>(&'a CredentialsProvider);

#[cfg(feature = "cluster")]
impl Drop for CacheGuard<'_> {
    fn drop(&mut self) {
        *lock(&self.0.in_flight) = None;
    }
}

impl CredentialsProvider {
    pub(crate) fn new<F, A, E>(fetch: F) -> Self
    where
        F: Fn() -> A + Send + Sync + 'static,
        A: Future<Output = Result<Credentials, E>> + Send + 'static,
        E: Into<Box<dyn StdError + Send + Sync>>,
    {
        let fetch = Arc::new(move || {
            let future = fetch();
            let credentials =
                async { future.await.map_err(|error| provider_error(error.into().as_ref())) };
            Box::pin(credentials) as FetchFuture
        });
        Self { fetch, user: DEFAULT_USER.into(), in_flight: Arc::default() }
    }

    /// Logs in the user of the URL, if no other is named.
    pub(super) fn set_user(&mut self, settings: &RedisConnectionInfo) {
        self.user = settings.username().unwrap_or(DEFAULT_USER).into();
    }

    async fn credentials(&self) -> RedisResult<Credentials> {
        let result = {
            let mut in_flight = lock(&self.in_flight);
            let reusable = in_flight.take().filter(SharedFetch::is_reusable);
            let fetch = || SharedFetch {
                started: Instant::now(),
                result: (self.fetch)().shared(),
                is_cached: false,
            };
            in_flight.insert(reusable.unwrap_or_else(fetch)).result.clone()
        };
        let mut credentials = result.await?;
        if credentials.user.is_empty() {
            credentials.user.push_str(&self.user);
        }
        Ok(credentials)
    }

    /// Asks for the credentials of one connection.
    pub(super) async fn fetch(&self) -> RedisResult<(Credentials, StreamingAdapter)> {
        let first = self.credentials().await?;
        Ok((first.clone(), StreamingAdapter::new(self.clone(), Some(first))))
    }

    /// Asks for the credentials of all connections that are opened until the answer is dropped. The time that it takes to
    /// ask is not theirs then, and a server that is silent can be given up early.
    #[cfg(feature = "cluster")]
    pub(super) async fn fetch_and_cache(&self) -> RedisResult<CacheGuard<'_>> {
        let _credentials = self.credentials().await?;
        if let Some(in_flight) = &mut *lock(&self.in_flight) {
            in_flight.is_cached = true;
        }
        Ok(CacheGuard(self))
    }

    /// For any number of connections. Nobody tells which of them is asking, so that each asks twice, unless they are opened
    /// together.
    #[cfg(feature = "cluster")]
    pub(super) fn shared_adapter(&self) -> StreamingAdapter {
        StreamingAdapter::new(self.clone(), None)
    }
}

/// A provider in the form that redis-rs wants.
///
/// Each of its connections subscribes twice. It logs in with the first item of the first stream, and drops that. Then it logs in
/// again with every item of the second.
pub(super) struct StreamingAdapter {
    provider: CredentialsProvider,
    /// What the provider has given for the login, if this is for one connection.
    first: Option<Credentials>,
    subscriptions: AtomicUsize,
}

impl StreamingAdapter {
    const fn new(provider: CredentialsProvider, first: Option<Credentials>) -> Self {
        Self { provider, first, subscriptions: AtomicUsize::new(0) }
    }
}

impl StreamingCredentialsProvider for StreamingAdapter {
    fn subscribe(&self) -> Pin<Box<dyn Stream<Item = RedisResult<BasicAuth>> + Send + 'static>> {
        let (login, due) = match (&self.first, self.subscriptions.fetch_add(1, Ordering::Relaxed)) {
            (Some(first), 0) => (Some(Ok(first.to_basic_auth())), Refresh::before_expiry(first)),
            (Some(first), 1) => (None, Refresh::before_expiry(first)),
            _ => (None, Refresh::Now),
        };
        let refresher = Refresher { provider: self.provider.clone(), due };
        Box::pin(stream::iter(login).chain(stream::unfold(refresher, Refresher::next)))
    }
}

/// Asks the provider whenever credentials are due.
struct Refresher {
    provider: CredentialsProvider,
    due: Refresh,
}

/// When credentials are wanted again.
enum Refresh {
    Now,
    At(Instant, Duration),
    Never,
}

impl Refresh {
    fn before_expiry(credentials: &Credentials) -> Self {
        let Some(lifetime) = credentials.lifetime else { return Self::Never };
        let lifetime = lifetime.max(MIN_LIFETIME);
        let due = Instant::now().checked_add(lifetime / 4 * 3);
        due.map_or(Self::Never, |due| Self::At(due, lifetime))
    }
}

impl Refresher {
    async fn next(mut self) -> Option<(RedisResult<BasicAuth>, Self)> {
        let retry_delay = match self.due {
            Refresh::Now => MIN_LIFETIME,
            Refresh::At(deadline, lifetime) => {
                sleep_until(deadline).await;
                lifetime / 20
            }
            Refresh::Never => pending().await,
        };
        match self.provider.credentials().await {
            Ok(credentials) => {
                self.due = Refresh::before_expiry(&credentials);
                Some((Ok(credentials.to_basic_auth()), self))
            }
            // Asked again before the end, if it comes to that.
            Err(error) => {
                tracing::debug!(target: targets::NODE, %error, "credentials provider failed");
                self.due = Refresh::At(Instant::now() + retry_delay, retry_delay * 20);
                Some((Err(error), self))
            }
        }
    }
}

/// An outage, as long as it lasts: what is to be said of it is the provider's to choose.
fn provider_error(error: &(dyn StdError + Send + Sync)) -> RedisError {
    (ErrorKind::Io, "the credentials provider failed", error.to_string()).into()
}
