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

use super::ASKING;
#[cfg(all(feature = "tls-rustls", not(feature = "tls-native-tls")))]
use super::{standalone::connect_tcp, tls::secured};
use crate::{rt::lock, targets};

#[cfg(feature = "tls-rustls")]
const NO_PEM: (ErrorKind, &str) = (
    ErrorKind::InvalidClientConfig,
    "a certificate or its key is not in PEM, which has lines of their own for BEGIN and END",
);
#[cfg(feature = "tls-rustls")]
const ENCRYPTED: (ErrorKind, &str) = (
    ErrorKind::InvalidClientConfig,
    "the key is encrypted; write it without its passphrase, as `openssl pkey` does",
);
#[cfg(feature = "tls-rustls")]
const DAMAGED: (ErrorKind, &str) =
    (ErrorKind::InvalidClientConfig, "one of the certificates to trust is damaged");

const DEFAULT_USER: &str = "default";
const SHORTEST_LIFE: Duration = Duration::from_secs(1);

/// Who is asked for credentials, and the certificates for TLS.
#[derive(Clone, Default)]
pub(crate) struct Access {
    pub(crate) provider: Option<Provider>,
    #[cfg(feature = "tls-rustls")]
    pub(crate) certificates: Option<TlsCertificates>,
}

impl Access {
    /// The same, changed, for those that log in so.
    pub(super) fn changed(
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
    pub(super) async fn ask(&self) -> RedisResult<(Option<Credentials>, Option<Feeds>)> {
        Ok(match &self.provider {
            Some(provider) => {
                let (first, later) = provider.ask().await?;
                (Some(first), Some(later))
            }
            None => (None, None),
        })
    }

    /// Opens a stream with TLS to a server. `None`: there is none, or only the library can open it, or tell why not.
    #[cfg(all(feature = "tls-rustls", not(feature = "tls-native-tls")))]
    pub(super) async fn secured(&self, info: &ConnectionInfo) -> Option<TlsStream<TcpStream>> {
        let ConnectionAddr::TcpTls { host, port, insecure: false, tls_params } = info.addr() else {
            return None;
        };
        let certificates = self.certificates.as_ref();
        if tls_params.is_some() && certificates.is_none() {
            // The caller's own client has them, and keeps them to itself.
            return None;
        }
        let stream = connect_tcp(host, *port, info.tcp_settings()).await.ok()?;
        secured(stream, host, certificates).await
    }

    #[cfg(not(all(feature = "tls-rustls", not(feature = "tls-native-tls"))))]
    #[expect(clippy::unused_async, reason = "as with the feature")]
    pub(super) async fn secured(&self, _: &redis::ConnectionInfo) -> Option<DuplexStream> {
        None
    }

    /// The certificates so far.
    #[cfg(feature = "tls-rustls")]
    pub(crate) fn certificates(&mut self) -> &mut TlsCertificates {
        let none = TlsCertificates { client_tls: None, root_cert: None };
        self.certificates.get_or_insert(none)
    }

    /// The same server, reached with the certificates.
    #[cfg(feature = "tls-rustls")]
    pub(super) fn certified(&self, info: ConnectionInfo) -> RedisResult<ConnectionInfo> {
        let Some(certificates) = &self.certificates else { return Ok(info) };
        let client = Client::build_with_tls(info, certificates.clone());
        let client = client
            .map_err(|error| if error.is_io_error() { unreadable(certificates) } else { error })?;
        // The library takes a text without any for no certificate at all, with which nobody can be trusted.
        let ours = certificates.client_tls.iter().map(|ours| &ours.client_cert);
        if !certificates.root_cert.iter().chain(ours).all(|pem| has_certificate(pem)) {
            return Err(NO_PEM.into());
        }
        Ok(client.get_connection_info().clone())
    }

    #[cfg(not(feature = "tls-rustls"))]
    #[expect(clippy::unnecessary_wraps, reason = "as with the feature")]
    pub(super) fn certified(
        &self,
        info: redis::ConnectionInfo,
    ) -> RedisResult<redis::ConnectionInfo> {
        Ok(info)
    }
}

#[cfg(feature = "tls-rustls")]
fn has_certificate(pem: &[u8]) -> bool {
    CertificateDer::pem_slice_iter(pem).next().is_some_and(|read| read.is_ok())
}

/// Why a text is of no use. The library's own words repeat the line that it stumbles over, and a key that has lost its
/// line breaks is one line.
#[cfg(feature = "tls-rustls")]
fn unreadable(certificates: &TlsCertificates) -> RedisError {
    let is_read = |pem: &Vec<u8>| CertificateDer::pem_slice_iter(pem).all(|read| read.is_ok());
    let ours = certificates.client_tls.as_ref();
    if ours.is_some_and(|ours| ours.client_key.windows(9).any(|word| word == b"ENCRYPTED")) {
        return ENCRYPTED.into();
    }
    let are_ours_read = ours.is_none_or(|ours| {
        is_read(&ours.client_cert) && PrivateKeyDer::from_pem_slice(&ours.client_key).is_ok()
    });
    let are_read = are_ours_read && certificates.root_cert.iter().all(is_read);
    if are_read { DAMAGED.into() } else { NO_PEM.into() }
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

    fn basic(&self) -> BasicAuth {
        BasicAuth::new(self.user.clone(), self.password.clone())
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut shown = f.debug_struct("Credentials");
        shown.field("user", &self.user).field("lifetime", &self.lifetime).finish_non_exhaustive()
    }
}

type Fetching = Pin<Box<dyn Future<Output = RedisResult<Credentials>> + Send>>;

/// Whom to ask for credentials.
#[derive(Clone)]
pub(crate) struct Provider {
    ask: Arc<dyn Fn() -> Fetching + Send + Sync>,
    /// Who logs in if no other is named.
    user: Arc<str>,
    /// What was asked last.
    question: Arc<Mutex<Option<Fetch>>>,
}

/// A question that several connections may have asked. One that has no time to wait for the answer leaves it to the next:
/// otherwise nobody would get one where that takes longer than a connection may.
struct Fetch {
    began: Instant,
    answer: Shared<Fetching>,
    /// The answer goes for all connections that are opened together.
    is_kept: bool,
}

impl Fetch {
    fn is_open(&self) -> bool {
        self.is_kept || self.answer.peek().is_none() && self.began.elapsed() < ASKING
    }
}

/// Connections that are opened together have the same credentials, until this is dropped.
#[cfg(feature = "cluster")]
pub(super) struct Together<'a>(&'a Provider);

#[cfg(feature = "cluster")]
impl Drop for Together<'_> {
    fn drop(&mut self) {
        *lock(&self.0.question) = None;
    }
}

impl Provider {
    pub(crate) fn new<F, A, E>(ask: F) -> Self
    where
        F: Fn() -> A + Send + Sync + 'static,
        A: Future<Output = Result<Credentials, E>> + Send + 'static,
        E: Into<Box<dyn StdError + Send + Sync>>,
    {
        let ask = Arc::new(move || {
            let asked = ask();
            let given = async { asked.await.map_err(|error| not_given(error.into().as_ref())) };
            Box::pin(given) as Fetching
        });
        Self { ask, user: DEFAULT_USER.into(), question: Arc::default() }
    }

    /// Logs in the user of the URL, if no other is named.
    pub(super) fn set_user(&mut self, settings: &RedisConnectionInfo) {
        self.user = settings.username().unwrap_or(DEFAULT_USER).into();
    }

    async fn given(&self) -> RedisResult<Credentials> {
        let answer = {
            let mut question = lock(&self.question);
            let open = question.take().filter(Fetch::is_open);
            let ask =
                || Fetch { began: Instant::now(), answer: (self.ask)().shared(), is_kept: false };
            question.insert(open.unwrap_or_else(ask)).answer.clone()
        };
        let mut given = answer.await?;
        if given.user.is_empty() {
            given.user.push_str(&self.user);
        }
        Ok(given)
    }

    /// Asks for the credentials of one connection.
    pub(super) async fn ask(&self) -> RedisResult<(Credentials, Feeds)> {
        let first = self.given().await?;
        Ok((first.clone(), Feeds::new(self.clone(), Some(first))))
    }

    /// Asks for the credentials of all connections that are opened until the answer is dropped. The time that it takes to
    /// ask is not theirs then, and a server that is silent can be given up early.
    #[cfg(feature = "cluster")]
    pub(super) async fn ask_for_all(&self) -> RedisResult<Together<'_>> {
        let _given = self.given().await?;
        if let Some(question) = &mut *lock(&self.question) {
            question.is_kept = true;
        }
        Ok(Together(self))
    }

    /// For any number of connections. Nobody tells which of them is asking, so that each asks twice, unless they are opened
    /// together.
    #[cfg(feature = "cluster")]
    pub(super) fn of_many_connections(&self) -> Feeds {
        Feeds::new(self.clone(), None)
    }
}

/// A provider in the form that redis-rs wants.
///
/// Each of its connections subscribes twice. It logs in with the first item of the first stream, and drops that. Then it logs in
/// again with every item of the second.
pub(super) struct Feeds {
    provider: Provider,
    /// What the provider has given for the login, if this is for one connection.
    first: Option<Credentials>,
    subscriptions: AtomicUsize,
}

impl Feeds {
    const fn new(provider: Provider, first: Option<Credentials>) -> Self {
        Self { provider, first, subscriptions: AtomicUsize::new(0) }
    }
}

impl StreamingCredentialsProvider for Feeds {
    fn subscribe(&self) -> Pin<Box<dyn Stream<Item = RedisResult<BasicAuth>> + Send + 'static>> {
        let (login, due) = match (&self.first, self.subscriptions.fetch_add(1, Ordering::Relaxed)) {
            (Some(first), 0) => (Some(Ok(first.basic())), Refresh::before_the_end_of(first)),
            (Some(first), 1) => (None, Refresh::before_the_end_of(first)),
            _ => (None, Refresh::Now),
        };
        let later = Feed { provider: self.provider.clone(), due };
        Box::pin(stream::iter(login).chain(stream::unfold(later, Feed::next)))
    }
}

/// Asks the provider whenever credentials are due.
struct Feed {
    provider: Provider,
    due: Refresh,
}

/// When credentials are wanted again.
enum Refresh {
    Now,
    At(Instant, Duration),
    Never,
}

impl Refresh {
    fn before_the_end_of(credentials: &Credentials) -> Self {
        let Some(lifetime) = credentials.lifetime else { return Self::Never };
        let lifetime = lifetime.max(SHORTEST_LIFE);
        let due = Instant::now().checked_add(lifetime / 4 * 3);
        due.map_or(Self::Never, |due| Self::At(due, lifetime))
    }
}

impl Feed {
    async fn next(mut self) -> Option<(RedisResult<BasicAuth>, Self)> {
        let again_in = match self.due {
            Refresh::Now => SHORTEST_LIFE,
            Refresh::At(when, lifetime) => {
                sleep_until(when).await;
                lifetime / 20
            }
            Refresh::Never => pending().await,
        };
        match self.provider.given().await {
            Ok(credentials) => {
                self.due = Refresh::before_the_end_of(&credentials);
                Some((Ok(credentials.basic()), self))
            }
            // Asked again before the end, if it comes to that.
            Err(error) => {
                tracing::debug!(target: targets::NODE, %error, "credentials provider failed");
                self.due = Refresh::At(Instant::now() + again_in, again_in * 20);
                Some((Err(error), self))
            }
        }
    }
}

/// An outage, as long as it lasts: what is to be said of it is the provider's to choose.
fn not_given(error: &(dyn StdError + Send + Sync)) -> RedisError {
    (ErrorKind::Io, "the credentials provider failed", error.to_string()).into()
}
