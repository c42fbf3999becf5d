//! Why a node did not answer.

use std::{borrow::Cow, sync::Arc, time::Duration};

use redis::{ErrorKind, RedisError};

use super::{distrust::distrust, words};

/// Why a node did not answer.
#[cfg_attr(
    not(all(feature = "cluster", feature = "sentinel")),
    allow(dead_code, reason = "some failures are those of clusters and Sentinels")
)]
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum Failure {
    #[error("no answer within {0:?}")]
    TimedOut(Duration),
    /// It has no source: that would be what it wraps, and says, once more.
    #[error("{0}")]
    Redis(RedisError),
    #[error("not sent: the lock was released first")]
    Withdrawn,
    #[error("unexpected reply")]
    Shape,
    #[error("connection closed after a reply that does not match its request")]
    MismatchedReply,
    #[error("not connected yet")]
    NotConnected,
    #[error("not a Redis server: it answered {0:?}")]
    NoRedis(String),
    #[error("the server does not speak TLS on this port: use its TLS port, or a URL without TLS")]
    SpeaksNoTls,
    #[error("the server speaks TLS on this port: use a URL with TLS, `rediss://`")]
    WantsTls,
    #[error("a password was given, but the default user of this server has none")]
    NoPassword,
    /// Of a deployment of several servers, which one it is about.
    #[error("{0}: {1}")]
    Of(Box<str>, Box<Self>),
    #[error("it knows no master with the name {0:?}")]
    UnknownMaster(Box<str>),
    /// It may have just started, and not be told yet which master to watch.
    #[error("it watches no master yet")]
    WatchesNothing,
    #[error("not a master, although Sentinel names it as one")]
    NoMaster,
    /// Why a connection with TLS cannot be trusted.
    #[error("{0}")]
    Distrust(Cow<'static, str>),
    #[error("restarted too recently to vote; eligible in {0:.0?}")]
    Quarantined(Duration),
    /// `lasts`: the setting is wrong. Otherwise one of the names has come to lead elsewhere.
    #[error("{} and {} are the same server", nodes[0], nodes[1])]
    SameServer { nodes: [Arc<str>; 2], lasts: bool },
    #[error("called outside a tokio runtime")]
    NoRuntime,
}

impl From<RedisError> for Failure {
    /// A server repeats the arguments of a command that it does not know, and those may be a password.
    fn from(error: RedisError) -> Self {
        if let Some(why) = distrust(&error) {
            return Self::Distrust(why);
        }
        let known = error.detail().and_then(|detail| detail.split_once(ARGUMENTS));
        let known = known.map(|(known, _)| (error.kind(), "", known.to_owned()));
        Self::Redis(known.map_or(error, RedisError::from))
    }
}

impl Failure {
    /// The same, said of one of several servers.
    #[cfg(any(feature = "cluster", feature = "sentinel"))]
    pub(super) fn of(self, server: String) -> Self {
        Self::Of(server.into(), self.into())
    }

    /// Whether waiting does not mend it: somebody has to. Only what is certain lasts.
    pub(super) fn is_lasting(&self) -> bool {
        match self {
            Self::NoPassword | Self::SpeaksNoTls | Self::WantsTls => true,
            Self::UnknownMaster(_) | Self::Distrust(_) => true,
            Self::SameServer { lasts, .. } => *lasts,
            Self::Of(_, failure) => failure.is_lasting(),
            Self::Redis(error) => words::is_lasting(error),
            _ => false,
        }
    }

    /// The first word of the server's own error.
    pub(super) fn code(&self) -> Option<&str> {
        match self {
            Self::Redis(error) => words::code_of(error),
            Self::Of(_, failure) => failure.code(),
            _ => None,
        }
    }

    /// Whether the manager was built with a wrong setting.
    pub(super) const fn is_setting(&self) -> bool {
        matches!(self, Self::SameServer { lasts: true, .. })
    }

    /// Whether the command has certainly left nothing behind.
    pub(super) fn left_nothing(&self) -> bool {
        matches!(self, Self::Redis(error) if words::left_nothing(error))
    }

    /// Whether the connection is of no use any more.
    pub(super) fn ends_connection(&self) -> bool {
        matches!(self, Self::MismatchedReply)
            || matches!(self, Self::Redis(error) if error.is_unrecoverable_error())
    }

    /// Whether none of a cluster's servers was found.
    pub(super) fn is_of_all_servers(&self) -> bool {
        matches!(self, Self::Redis(error) if error.kind() == ErrorKind::ClusterConnectionNotFound)
    }

    /// Whether it was not for the node to answer: nothing was sent.
    pub(super) const fn is_our_own(&self) -> bool {
        matches!(
            self,
            Self::Withdrawn | Self::Quarantined(_) | Self::SameServer { .. } | Self::NoRuntime
        )
    }
}

const ARGUMENTS: &str = ", with args beginning with";

#[cfg(test)]
mod tests {
    use redis::ServerErrorKind;

    use super::*;

    #[test]
    fn a_wrong_setting_is_not_mended_by_waiting_but_silence_is() {
        for failure in [Failure::NoPassword, Failure::SpeaksNoTls, Failure::WantsTls] {
            assert!(failure.is_lasting(), "{failure}");
        }
        assert!(!Failure::TimedOut(Duration::from_secs(1)).is_lasting());
    }

    #[test]
    fn what_a_server_repeats_is_not_told() {
        let kind = ErrorKind::Server(ServerErrorKind::ResponseError);
        let said = "unknown command 'HELLO', with args beginning with: '3' 'AUTH' 'ann' 'secret'";
        let failure = Failure::from(RedisError::from((kind, "", said.to_owned())));
        assert!(failure.to_string().ends_with("unknown command 'HELLO'"), "{failure}");
        assert_eq!(failure.code(), Some("ERR"));
    }
}
