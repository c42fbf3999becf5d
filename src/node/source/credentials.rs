//! Credentials that are asked for with every connection.

use std::{
    error::Error as StdError,
    fmt,
    future::{Future, pending},
    pin::Pin,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::{FutureExt, Stream, future::Shared, stream};
use redis::{
    ErrorKind, RedisConnectionInfo, RedisError, RedisResult,
    auth::{BasicAuth, StreamingCredentialsProvider},
};
use tokio::time::{Instant, sleep_until};

use super::ASKING;
use crate::host::sync::lock;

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
pub(in crate::node) struct Provider {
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
    pub(in crate::node) fn new<F, A, E>(ask: F) -> Self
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

    /// Asks, for one connection: the library asks once more before it logs in, and then for what comes later.
    pub(super) async fn ask(&self) -> RedisResult<(Credentials, Feeds)> {
        let first = self.given().await?;
        let begins = Arc::new(Mutex::new(Some(First::Given(first.clone()))));
        Ok((first, Feeds { provider: self.clone(), first: Some(begins) }))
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
        Feeds { provider: self.clone(), first: None }
    }
}

/// A provider in the form that the library wants.
pub(super) struct Feeds {
    provider: Provider,
    /// What the connection has begun, or will begin, with.
    first: Option<Arc<Mutex<Option<First>>>>,
}

enum First {
    Given(Credentials),
    Used(Credentials),
}

impl StreamingCredentialsProvider for Feeds {
    fn subscribe(&self) -> Pin<Box<dyn Stream<Item = RedisResult<BasicAuth>> + Send + 'static>> {
        let first = self.first.clone();
        let known = first.as_ref().and_then(|first| lock(first).take());
        let (given, due) = match known {
            Some(First::Given(credentials)) => (Some(credentials), Refresh::Now),
            Some(First::Used(credentials)) => (None, Refresh::before_the_end_of(&credentials)),
            None => (None, Refresh::Now),
        };
        let subscription = Feed { provider: self.provider.clone(), first, given, due };
        Box::pin(stream::unfold(subscription, Feed::next))
    }
}

/// One subscription to credentials.
struct Feed {
    provider: Provider,
    first: Option<Arc<Mutex<Option<First>>>>,
    given: Option<Credentials>,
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
        let given = match self.given.take() {
            Some(credentials) => Ok(credentials),
            None => self.provider.given().await,
        };
        match given {
            Ok(credentials) => {
                self.due = Refresh::before_the_end_of(&credentials);
                let basic = credentials.basic();
                if let Some(first) = self.first.take() {
                    *lock(&first) = Some(First::Used(credentials));
                }
                Some((Ok(basic), self))
            }
            // Asked again before the end, if it comes to that.
            Err(error) => {
                tracing::debug!(%error, "credentials provider failed");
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

const DEFAULT_USER: &str = "default";
const SHORTEST_LIFE: Duration = Duration::from_secs(1);
