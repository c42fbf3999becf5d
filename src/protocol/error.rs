//! Why a node did not answer.
//!
//! The words of servers: what their errors say of a command, and of waiting. They are those of Redis 6.2, 7.0, 7.2 and 8, and
//! of Valkey 8 and 9.

use std::{borrow::Cow, sync::Arc, time::Duration};

use redis::{ErrorKind, RedisError};

use super::tls_error::describe_tls_error;

const ECHOED_ARGS_MARKER: &str = ", with args beginning with";

/// What a server says before it runs anything, and says again until somebody does something about it. (Of `WRONGTYPE`, our
/// scripts make sure.)
const PERMANENT_CODES: [&str; 7] =
    ["CROSSSLOT", "DENIED", "NOAUTH", "NOPERM", "NOPROTO", "WRONGPASS", "WRONGTYPE"];
/// What a server says before it runs anything, and may not say the next time.
const TRANSIENT_CODES: [&str; 12] = [
    "ASK",
    "BUSY",
    "CLUSTERDOWN",
    "LOADING",
    "MASTERDOWN",
    "MISCONF",
    "MOVED",
    "NOREPLICAS",
    "NOSCRIPT",
    "OOM",
    "READONLY",
    "TRYAGAIN",
];
/// The same as [`LASTING`], where there is no code: the library takes it from a refusal of `SELECT`, and has only words for why
/// it reached none of a cluster's servers; and what is said of a missing right within a script begins with `ERR`.
const PERMANENT_MESSAGES: [&str; 11] = [
    "authentication required",
    "authenticationfailed",
    "in protected mode",
    "no permissions to",
    "user executing the script can't",
    "acl failure in script",
    "db index is out of range",
    "select is not allowed in cluster mode",
    // Of a certificate that one side does not accept. The alert `unknown_ca` is the only one that does not name it.
    "certificate",
    "unknownca",
    "unknown ca",
];
const PROVIDER_FAILED: &str = "the credentials provider failed";
/// By the server, and within a script by Redis and by Valkey.
const UNKNOWN_COMMAND: [&str; 2] = ["unknown command", "unknown redis command"];
/// What tells that a script has failed: servers name the place, unless it returns the error that a command gave it.
const SCRIPT_ERROR_MESSAGES: [&str; 4] = [
    "@user_script",
    "user executing the script can't",
    "acl failure in script",
    "the fencing counter holds no usable number",
];

/// Why a node did not answer.
#[cfg_attr(
    not(all(feature = "cluster", feature = "sentinel")),
    allow(dead_code, reason = "some failures are those of clusters and Sentinels")
)]
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum Failure {
    #[error("no answer within {0:?}")]
    TimedOut(Duration),
    /// It has no source: that would be what it wraps, and says, once more.
    #[error("{0}")]
    Redis(RedisError),
    #[error("not sent: the lock was released first")]
    Withdrawn,
    #[error("unexpected reply")]
    UnexpectedReply,
    #[error("connection closed after a reply that does not match its request")]
    MismatchedReply,
    #[error("not connected yet")]
    NotConnected,
    #[error("not a Redis server: it answered {0:?}")]
    NotRedis(String),
    #[error("the server does not speak TLS on this port: use its TLS port, or a URL without TLS")]
    TlsUnsupported,
    #[error("the server speaks TLS on this port: use a URL with TLS, `rediss://`")]
    TlsRequired,
    #[error("a password was given, but the default user of this server has none")]
    UnexpectedPassword,
    /// Of a deployment of several servers, which one it is about.
    #[error("{0}: {1}")]
    Context(Box<str>, Box<Self>),
    #[error("it knows no master with the name {0:?}")]
    UnknownMaster(Box<str>),
    /// It may have just started, and not be told yet which master to watch.
    #[error("it watches no master yet")]
    NoMonitoredMasters,
    #[error("not a master, although Sentinel names it as one")]
    NotMaster,
    /// Why a connection with TLS cannot be trusted.
    #[error("{0}")]
    Tls(Cow<'static, str>),
    #[error("restarted too recently to vote; eligible in {0:.0?}")]
    Quarantined(Duration),
    /// `lasts`: the setting is wrong. Otherwise one of the names has come to lead elsewhere.
    #[error("{} and {} are the same server", nodes[0], nodes[1])]
    SameServer { nodes: [Arc<str>; 2], permanent: bool },
    #[error("called outside a tokio runtime")]
    NoRuntime,
}

impl From<RedisError> for Failure {
    /// A server repeats the arguments of a command that it does not know, and those may be a password.
    fn from(error: RedisError) -> Self {
        if let Some(reason) = describe_tls_error(&error) {
            return Self::Tls(reason);
        }
        let redacted = error.detail().and_then(|detail| detail.split_once(ECHOED_ARGS_MARKER));
        let redacted = redacted.map(|(redacted, _)| (error.kind(), "", redacted.to_owned()));
        Self::Redis(redacted.map_or(error, RedisError::from))
    }
}

impl Failure {
    /// The same, said of one of several servers.
    #[cfg(any(feature = "cluster", feature = "sentinel"))]
    pub(crate) fn context(self, server: String) -> Self {
        Self::Context(server.into(), self.into())
    }

    /// Whether waiting does not mend it: somebody has to. Only what is certain lasts.
    pub(crate) fn is_permanent(&self) -> bool {
        match self {
            Self::UnexpectedPassword | Self::TlsUnsupported | Self::TlsRequired => true,
            Self::UnknownMaster(_) | Self::Tls(_) => true,
            Self::SameServer { permanent, .. } => *permanent,
            Self::Context(_, failure) => failure.is_permanent(),
            Self::Redis(error) => is_permanent(error),
            _ => false,
        }
    }

    /// The first word of the server's own error.
    pub(crate) fn code(&self) -> Option<&str> {
        match self {
            Self::Redis(error) => error_code(error),
            Self::Context(_, failure) => failure.code(),
            _ => None,
        }
    }

    /// Whether the manager was built with a wrong setting.
    pub(crate) const fn is_config_error(&self) -> bool {
        matches!(self, Self::SameServer { permanent: true, .. })
    }

    /// Whether the command has certainly left nothing behind.
    pub(crate) fn was_not_applied(&self) -> bool {
        matches!(self, Self::Redis(error) if was_not_applied(error))
    }

    /// Whether the connection is of no use any more.
    pub(crate) fn breaks_connection(&self) -> bool {
        matches!(self, Self::MismatchedReply)
            || matches!(self, Self::Redis(error) if error.is_unrecoverable_error())
    }

    /// Whether none of a cluster's servers was found.
    pub(crate) fn is_cluster_unreachable(&self) -> bool {
        matches!(self, Self::Redis(error) if error.kind() == ErrorKind::ClusterConnectionNotFound)
    }

    /// Whether it was not for the node to answer: nothing was sent.
    pub(crate) const fn is_local(&self) -> bool {
        matches!(
            self,
            Self::Withdrawn | Self::Quarantined(_) | Self::SameServer { .. } | Self::NoRuntime
        )
    }
}

/// Whether waiting does not mend it, as a password, a right or the type of a key.
pub(crate) fn is_permanent(error: &RedisError) -> bool {
    // What a provider of credentials says is no server's, whatever its words.
    !message_contains(error, &[PROVIDER_FAILED])
        && (has_code(error, &PERMANENT_CODES)
            || message_contains(error, &PERMANENT_MESSAGES)
            || is_unknown_command(error))
}

/// Whether the command has certainly left nothing behind: the server has refused to run it, or it was a script of ours, which
/// fails before it writes. A proxy says `ERR` too, of a command that the server may have run.
pub(crate) fn was_not_applied(error: &RedisError) -> bool {
    has_code(error, &PERMANENT_CODES)
        || has_code(error, &TRANSIENT_CODES)
        || is_unknown_command(error)
        || message_contains(error, &SCRIPT_ERROR_MESSAGES)
}

/// Whether the server does not know a command, as after `rename-command`.
pub(crate) fn is_unknown_command(error: &RedisError) -> bool {
    message_contains(error, &UNKNOWN_COMMAND)
}

/// The first word of a server's error, which tells its kind. Where a command of a script fails, Redis 6 puts before it
/// which script that was, and where: `ERR Error running script (call to f_..): @user_script:36: WRONGTYPE Operation ..`.
pub(crate) fn error_code(error: &RedisError) -> Option<&str> {
    let in_script = error.detail().and_then(|detail| {
        let (_, rest) = detail.rsplit_once("@user_script:")?;
        let (_line, message) = rest.split_once(": ")?;
        message.trim_start_matches('-').split(' ').next()
    });
    let is_code = |word: &&str| word.len() > 1 && word.bytes().all(|b| b.is_ascii_uppercase());
    error.code().map(|code| in_script.filter(is_code).unwrap_or(code))
}

fn has_code(error: &RedisError, codes: &[&str]) -> bool {
    error_code(error).is_some_and(|code| codes.contains(&code))
}

/// Whether an error has one of these texts, whose case differs from server to server.
fn message_contains(error: &RedisError, expected: &[&str]) -> bool {
    let message = error.to_string().to_ascii_lowercase();
    expected.iter().any(|expected| message.contains(expected))
}

#[cfg(test)]
mod tests {
    use redis::{ErrorKind, ServerErrorKind, Value, parse_redis_value};

    use super::*;

    #[test]
    fn a_wrong_setting_is_not_mended_by_waiting_but_silence_is() {
        for failure in [Failure::UnexpectedPassword, Failure::TlsUnsupported, Failure::TlsRequired]
        {
            assert!(failure.is_permanent(), "{failure}");
        }
        assert!(!Failure::TimedOut(Duration::from_secs(1)).is_permanent());
    }

    #[test]
    fn what_a_server_repeats_is_not_told() {
        let kind = ErrorKind::Server(ServerErrorKind::ResponseError);
        let message =
            "unknown command 'HELLO', with args beginning with: '3' 'AUTH' 'ann' 'secret'";
        let failure = Failure::from(RedisError::from((kind, "", message.to_owned())));
        assert!(failure.to_string().ends_with("unknown command 'HELLO'"), "{failure}");
        assert_eq!(failure.code(), Some("ERR"));
    }

    /// What a server has said.
    fn server_error(message: &str) -> RedisError {
        match parse_redis_value(format!("-{message}\r\n").as_bytes()) {
            Ok(Value::ServerError(error)) => error.into(),
            other => panic!("an error: {other:?}"),
        }
    }

    /// What the library makes of a refusal of `SELECT`.
    fn select_error(message: &str) -> RedisError {
        let (_code, detail) = message.split_once(' ').unwrap();
        let kind = ErrorKind::Server(ServerErrorKind::ResponseError);
        (kind, "Redis server refused to switch database", detail.to_owned()).into()
    }

    #[test]
    fn what_somebody_has_to_mend_is_not_waited_for() {
        for message in [
            "NOAUTH Authentication required.",
            "WRONGPASS invalid username-password pair or user is disabled.",
            "DENIED Redis is running in protected mode because protected mode is enabled and no password is set",
            "DENIED Running in protected mode because protected mode is enabled and no password is set",
            "NOPERM this user has no permissions to run the 'evalsha' command or its subcommand",
            "NOPERM User ann has no permissions to run the 'evalsha' command",
            "NOPERM No permissions to access a key",
            "NOPERM No permissions to access database",
            "ERR unknown command `EVALSHA`, with args beginning with: `ab`, `1`, ",
            "ERR unknown command 'EVALSHA', with args beginning with: 'ab' '1' ",
            "ERR Unknown Redis command called from script script: ab, on @user_script:1.",
            "ERR Unknown command called from script script: on @user_script:1.",
            "WRONGTYPE Operation against a key holding the wrong kind of value",
            "ERR The user executing the script can't run this command or subcommand",
            "ERR ACL failure in script: User u has no permissions to run the 'set' command",
            "ERR ACL failure in script: No permissions to access a key",
        ] {
            assert!(is_permanent(&server_error(message)), "{message}");
            assert!(was_not_applied(&server_error(message)), "{message}");
        }
        for message in [
            "NOAUTH Authentication required.",
            "NOPERM this user has no permissions to run the 'select' command or its subcommand",
            "NOPERM User ann has no permissions to run the 'select' command",
            "NOPERM No permissions to access database",
            "ERR SELECT is not allowed in cluster mode",
            "ERR DB index is out of range",
        ] {
            assert!(is_permanent(&select_error(message)), "{message}");
        }
    }

    #[test]
    fn what_may_pass_is_waited_for() {
        for message in TRANSIENT_CODES.map(|code| format!("{code} ..")) {
            assert!(
                !is_permanent(&server_error(&message)) && was_not_applied(&server_error(&message)),
                "{message}"
            );
        }
        for message in [
            "ERR max number of clients reached",
            "ERR Script attempted to access nonexistent global variable 'x' script: ab, on @user_script:1.",
        ] {
            assert!(!is_permanent(&server_error(message)), "{message}");
        }
    }

    #[test]
    fn only_what_a_server_refuses_and_what_a_script_fails_with_has_left_nothing() {
        for (message, expected) in [
            ("ERR the fencing counter holds no usable number", true),
            ("ERR Error running script (call to f_ab): @user_script:36: WRONGTYPE Operation", true),
            ("@user_script: 36: -OOM command not allowed when used memory > 'maxmemory'.", true),
            // Proxies say these when a server does not answer them in time.
            ("ERR Connection timed out", false),
            ("ERR server connection close", false),
            ("upstream failure", false),
            ("ERR", false),
        ] {
            assert_eq!(was_not_applied(&server_error(message)), expected, "{message}");
        }
    }

    #[test]
    fn the_code_of_an_error_is_found_behind_the_place_in_the_script() {
        for (message, code) in [
            ("@user_script:36: WRONGTYPE Operation against a key", "WRONGTYPE"),
            ("@user_script:1: @user_script: 1: -READONLY You can't write", "READONLY"),
            ("@user_script: 1: The user executing the script can't run this command", "ERR"),
            ("@user_script:1: user_script:1: attempt to index a nil value", "ERR"),
        ] {
            let error =
                server_error(&format!("ERR Error running script (call to f_72bf421b): {message}"));
            assert_eq!(error_code(&error), Some(code), "{message}");
        }
    }
}
