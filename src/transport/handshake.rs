//! A stream to one server, before there is a queue: one command after the other.

use std::io;

use redis::{
    Cmd, ErrorKind, ProtocolVersion, RedisConnectionInfo, RedisError, ServerErrorKind, Value, cmd,
};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::protocol::resp::{self, NoReply};

/// The bytes that are read at a time.
const AT_ONCE: usize = 1 << 13;

/// A connection of our own on which everything is said that comes before commands.
pub(crate) struct Stream {
    pub(crate) reader: Box<dyn AsyncRead + Send + Unpin>,
    pub(crate) writer: Box<dyn AsyncWrite + Send + Unpin>,
    pub(crate) received: Vec<u8>,
    pub(crate) database: i64,
}

impl Stream {
    pub(crate) fn new(
        reader: impl AsyncRead + Send + Unpin + 'static,
        writer: impl AsyncWrite + Send + Unpin + 'static,
        database: i64,
    ) -> Self {
        let received = Vec::with_capacity(AT_ONCE);
        Self { reader: Box::new(reader), writer: Box::new(writer), received, database }
    }

    /// Logs in, chooses the database and says who we are, all in one write.
    pub(crate) async fn log_in(
        &mut self,
        settings: &RedisConnectionInfo,
    ) -> Result<(), RedisError> {
        let user = settings.username();
        let greeted = self.greet(Greeting::new(settings, user)).await;
        // Some proxies know a password alone.
        if user.is_some() && greeted.as_ref().is_err_and(knows_no_users) {
            return self.greet(Greeting::new(settings, None)).await;
        }
        greeted
    }

    async fn greet(
        &mut self,
        Greeting { login, select, infos }: Greeting,
    ) -> Result<(), RedisError> {
        let all = login.iter().chain(&select).chain(&infos);
        self.write(&all.flat_map(Cmd::get_packed_command).collect::<Vec<_>>()).await?;
        let mut outcome = Ok(());
        if login.is_some() {
            outcome = self.next().await.map(drop).map_err(refused_login);
        }
        if select.is_some() {
            let selected = self.next().await.map(drop).map_err(refused_database);
            outcome = outcome.and(selected);
        }
        for _ in infos {
            // A server that does not know this, or does not allow it, goes on all the same.
            let told = match self.next().await {
                Err(error) if error.code().is_none() => Err(error),
                _ => Ok(()),
            };
            outcome = outcome.and(told);
        }
        outcome
    }

    pub(crate) async fn ask(&mut self, cmd: &Cmd) -> Result<Value, RedisError> {
        self.write(&cmd.get_packed_command()).await?;
        self.next().await
    }

    async fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.writer.write_all(bytes).await?;
        self.writer.flush().await
    }

    /// The next reply.
    async fn next(&mut self) -> Result<Value, RedisError> {
        loop {
            let mut rest = &self.received[..];
            let reply = resp::take(&mut rest);
            let read_bytes = self.received.len() - rest.len();
            match reply {
                Ok(reply) => {
                    self.received.drain(..read_bytes);
                    return reply;
                }
                Err(NoReply::Rest) if self.reader.read_buf(&mut self.received).await? > 0 => {}
                Err(_) => return Err(io::Error::from(io::ErrorKind::BrokenPipe).into()),
            }
        }
    }
}

/// What a connection begins with.
struct Greeting {
    login: Option<Cmd>,
    select: Option<Cmd>,
    infos: Vec<Cmd>,
}

impl Greeting {
    fn new(settings: &RedisConnectionInfo, user: Option<&str>) -> Self {
        let login = match (settings.protocol(), settings.password()) {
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
        let infos = [name, version].into_iter().filter(|_| !settings.skip_set_lib_name());
        Self {
            login,
            select,
            infos: infos
                .map(|(what, value)| cmd("CLIENT").arg("SETINFO").arg(what).arg(value).take())
                .collect(),
        }
    }
}

fn knows_no_users(error: &RedisError) -> bool {
    error.detail().is_some_and(|words| words.contains("wrong number of arguments for 'auth'"))
}

/// A password that was refused is told as the library tells it, so that a stranger may find out more.
fn refused_login(error: RedisError) -> RedisError {
    if !error.to_string().contains("password") {
        return error;
    }
    refused(ErrorKind::AuthenticationFailed, "Password authentication failed", &error)
}

fn refused_database(error: RedisError) -> RedisError {
    if error.code().is_none() {
        return error;
    }
    let kind = ErrorKind::Server(ServerErrorKind::ResponseError);
    refused(kind, "Redis server refused to switch database", &error)
}

fn refused(kind: ErrorKind, what: &'static str, error: &RedisError) -> RedisError {
    let [code, words] = [error.code(), error.detail()].map(Option::unwrap_or_default);
    (kind, what, format!("{code} {words}")).into()
}

#[cfg(test)]
mod tests {
    use tokio::io::duplex;

    use super::*;

    #[tokio::test]
    async fn a_server_that_knows_no_users_gets_the_password_alone() {
        let replies =
            b"-ERR wrong number of arguments for 'auth' command\r\n-NOAUTH\r\n+OK\r\n+OK\r\n";
        let (ours, mut theirs) = duplex(AT_ONCE);
        let settings = RedisConnectionInfo::default().set_skip_set_lib_name().set_db(3);
        let settings = settings.set_username("app").set_password("pw");
        Stream::new(&replies[..], ours, 3).log_in(&settings).await.unwrap();
        let mut sent = String::new();
        theirs.read_to_string(&mut sent).await.unwrap();
        let words: Vec<_> = sent.lines().filter(|line| !line.starts_with(['*', '$'])).collect();
        assert_eq!(words.join(" "), "AUTH app pw SELECT 3 AUTH pw SELECT 3");
    }
}
