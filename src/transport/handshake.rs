//! The Redis handshake on a native connection (a socket that this crate reads and writes itself, without redis-rs), and
//! the one-request-at-a-time I/O that is used before pipelining starts.

use std::io;

use redis::{
    Cmd, ErrorKind, ProtocolVersion, RedisConnectionInfo, RedisError, ServerErrorKind, Value, cmd,
};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::protocol::resp::{self, ParseError};

/// The initial capacity of the read buffer.
const READ_BUFFER_SIZE: usize = 1 << 13;

/// Sets whether closing a socket discards its unacknowledged data and sends a RST (`SO_LINGER` of 0).
pub(crate) type SetResetOnClose = Box<dyn Fn(bool) + Send + Sync>;

/// A stream to one server that does not go through redis-rs.
pub(crate) struct NativeStream {
    pub(crate) reader: Box<dyn AsyncRead + Send + Unpin>,
    pub(crate) writer: Box<dyn AsyncWrite + Send + Unpin>,
    /// `None` unless the stream uses TCP.
    pub(crate) set_reset_on_close: Option<SetResetOnClose>,
    /// Bytes that have been read but not yet parsed.
    pub(crate) received: Vec<u8>,
    pub(super) database: i64,
}

impl NativeStream {
    pub(super) fn new(
        reader: impl AsyncRead + Send + Unpin + 'static,
        writer: impl AsyncWrite + Send + Unpin + 'static,
        database: i64,
    ) -> Self {
        let received = Vec::with_capacity(READ_BUFFER_SIZE);
        Self {
            reader: Box::new(reader),
            writer: Box::new(writer),
            set_reset_on_close: None,
            received,
            database,
        }
    }

    /// Authenticates, selects the database and sends `CLIENT SETINFO`, all in one write.
    pub(super) async fn handshake(
        &mut self,
        settings: &RedisConnectionInfo,
    ) -> Result<(), RedisError> {
        let user = settings.username();
        let result = self.send_handshake(Handshake::new(settings, user)).await;
        // Some proxies accept only `AUTH <password>`.
        if user.is_some() && result.as_ref().is_err_and(is_username_unsupported) {
            return self.send_handshake(Handshake::new(settings, None)).await;
        }
        result
    }

    /// Sends the commands, reads all of their replies, and returns the first error.
    async fn send_handshake(
        &mut self,
        Handshake { auth, select, set_info }: Handshake,
    ) -> Result<(), RedisError> {
        let commands = auth.iter().chain(&select).chain(&set_info);
        self.write(&commands.flat_map(Cmd::get_packed_command).collect::<Vec<_>>()).await?;
        let mut outcome = Ok(());
        if auth.is_some() {
            outcome = self.read_reply().await.map(drop).map_err(map_auth_error);
        }
        if select.is_some() {
            let selected = self.read_reply().await.map(drop).map_err(map_select_error);
            outcome = outcome.and(selected);
        }
        for _ in set_info {
            // The connection is still usable if the server does not support or allow `CLIENT SETINFO`. So only errors
            // without a code, which are connection errors, count.
            let reply = match self.read_reply().await {
                Err(error) if error.code().is_none() => Err(error),
                _ => Ok(()),
            };
            outcome = outcome.and(reply);
        }
        outcome
    }

    pub(super) async fn query(&mut self, cmd: &Cmd) -> Result<Value, RedisError> {
        self.write(&cmd.get_packed_command()).await?;
        self.read_reply().await
    }

    async fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.writer.write_all(bytes).await?;
        self.writer.flush().await
    }

    async fn read_reply(&mut self) -> Result<Value, RedisError> {
        loop {
            let mut rest = &self.received[..];
            let reply = resp::parse_reply(&mut rest);
            let consumed = self.received.len() - rest.len();
            match reply {
                Ok(reply) => {
                    self.received.drain(..consumed);
                    return reply;
                }
                Err(ParseError::Incomplete)
                    if self.reader.read_buf(&mut self.received).await? > 0 => {}
                Err(_) => return Err(io::Error::from(io::ErrorKind::BrokenPipe).into()),
            }
        }
    }
}

/// The first commands on a connection.
struct Handshake {
    auth: Option<Cmd>,
    select: Option<Cmd>,
    set_info: Vec<Cmd>,
}

impl Handshake {
    fn new(settings: &RedisConnectionInfo, user: Option<&str>) -> Self {
        let auth = match (settings.protocol(), settings.password()) {
            (ProtocolVersion::RESP2, password) => {
                password.map(|password| cmd("AUTH").arg(user).arg(password).take())
            }
            (_, None) => Some(cmd("HELLO").arg(3).take()),
            (_, Some(password)) => {
                let user = user.unwrap_or("default");
                Some(cmd("HELLO").arg(3).arg("AUTH").arg(user).arg(password).take())
            }
        };
        let database = Some(settings.db()).filter(|database| *database != 0);
        let select = database.map(|database| cmd("SELECT").arg(database).take());
        let name = ("LIB-NAME", settings.lib_name().unwrap_or(env!("CARGO_PKG_NAME")));
        let version = ("LIB-VER", settings.lib_ver().unwrap_or(env!("CARGO_PKG_VERSION")));
        let set_info = [name, version].into_iter().filter(|_| !settings.skip_set_lib_name());
        Self {
            auth,
            select,
            set_info: set_info
                .map(|(attribute, value)| {
                    cmd("CLIENT").arg("SETINFO").arg(attribute).arg(value).take()
                })
                .collect(),
        }
    }
}

fn is_username_unsupported(error: &RedisError) -> bool {
    error.detail().is_some_and(|detail| detail.contains("wrong number of arguments for 'auth'"))
}

/// Maps a rejected password to `AuthenticationFailed`, the kind that redis-rs uses. `ConnectDiagnoser` matches on it.
fn map_auth_error(error: RedisError) -> RedisError {
    if !error.to_string().contains("password") {
        return error;
    }
    wrap_error(ErrorKind::AuthenticationFailed, "Password authentication failed", &error)
}

/// Gives a rejected `SELECT` the same kind and description as redis-rs does. Leaves connection errors unchanged.
fn map_select_error(error: RedisError) -> RedisError {
    if error.code().is_none() {
        return error;
    }
    let kind = ErrorKind::Server(ServerErrorKind::ResponseError);
    wrap_error(kind, "Redis server refused to switch database", &error)
}

fn wrap_error(kind: ErrorKind, description: &'static str, error: &RedisError) -> RedisError {
    let [code, detail] = [error.code(), error.detail()].map(Option::unwrap_or_default);
    (kind, description, format!("{code} {detail}")).into()
}

#[cfg(test)]
mod tests {
    use tokio::io::duplex;

    use super::*;

    #[tokio::test]
    async fn handshake_retries_without_username_if_unsupported() {
        let replies =
            b"-ERR wrong number of arguments for 'auth' command\r\n-NOAUTH\r\n+OK\r\n+OK\r\n";
        let (client, mut server) = duplex(READ_BUFFER_SIZE);
        let settings = RedisConnectionInfo::default().set_skip_set_lib_name().set_db(3);
        let settings = settings.set_username("app").set_password("pw");
        NativeStream::new(&replies[..], client, 3).handshake(&settings).await.unwrap();
        let mut sent = String::new();
        server.read_to_string(&mut sent).await.unwrap();
        let args: Vec<_> = sent.lines().filter(|line| !line.starts_with(['*', '$'])).collect();
        assert_eq!(args.join(" "), "AUTH app pw SELECT 3 AUTH pw SELECT 3");
    }
}
