//! One server, and the connections to it.
//!
//! Opening a direct connection: the stream, and what is said on it before any command.
//!
//! The TCP settings of every connection that is opened here.

use std::{io, time::Duration};

use futures_util::future::select_ok;
use redis::{
    AsyncConnectionConfig, Client, ConnectionAddr, ConnectionInfo, ProtocolVersion,
    RedisConnectionInfo, RedisResult,
    aio::{AsyncPushSender, MultiplexedConnection},
    io::tcp::{
        TcpSettings,
        socket2::{SockRef, TcpKeepalive},
    },
};
#[cfg(unix)]
use tokio::net::UnixStream;
use tokio::{
    io::{AsyncRead, AsyncWrite, split},
    net::{TcpStream, lookup_host},
};

use super::{
    auth::{AuthConfig, StreamingAdapter},
    diagnose::ConnectDiagnoser,
    handshake::NativeStream,
    redis_rs::RawConnection,
};
use crate::protocol::error::Failure;

/// Commands that may wait for the connection's driver: more than there will ever be, since a caller that finds the
/// queue full loses its place in the order. It takes memory only as it fills.
pub(super) const QUEUE_SIZE: usize = 1 << 20;

/// How long a connection is idle before its peer is asked for a sign, and a third of it where that does not come.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(30);
/// How long what was sent may go without a sign that it has arrived.
#[cfg(any(target_os = "android", target_os = "fuchsia", target_os = "linux"))]
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(30);

/// Connects a lane, and finds out why if that comes to nothing.
pub(super) async fn connect(
    client: &Client,
    auth: &AuthConfig,
    diagnoser: &ConnectDiagnoser,
    timeout: Duration,
) -> Result<RawConnection, Failure> {
    let (_, credentials) = auth.fetch_credentials().await?;
    let info = client.get_connection_info();
    let opened = tokio::select! {
        biased;
        opened = open(client, auth, credentials) => opened,
        failure = diagnoser.detect_plaintext(info, timeout / 2) => return Err(failure),
    };
    match opened {
        Ok(connection) => {
            diagnoser.reset();
            Ok(connection)
        }
        Err(error) => Err(diagnoser.explain(info, error, timeout / 4).await),
    }
}

/// Opens a connection of our own where that will do. Logging in again later is the library's.
async fn open(
    client: &Client,
    auth: &AuthConfig,
    credentials: Option<StreamingAdapter>,
) -> RedisResult<RawConnection> {
    let info = client.get_connection_info();
    if credentials.is_none()
        && let Some(connected) = connect_native(info, auth).await
    {
        return connected.map(RawConnection::Native);
    }
    let config = config(credentials).set_pipeline_buffer_size(QUEUE_SIZE);
    client.get_multiplexed_async_connection_with_config(&config).await.map(RawConnection::server)
}

/// Opens a connection on which pushes are heard.
pub(super) async fn connect_for_pushes(
    info: &ConnectionInfo,
    credentials: Option<StreamingAdapter>,
    on_push: impl AsyncPushSender,
) -> Result<MultiplexedConnection, Failure> {
    let use_resp3 = |settings: RedisConnectionInfo| settings.set_protocol(ProtocolVersion::RESP3);
    let client = Client::open(with_settings(info.clone(), use_resp3))?;
    let config = config(credentials).set_push_sender(on_push);
    Ok(client.get_multiplexed_async_connection_with_config(&config).await?)
}

/// Where a server is, as another tells it.
#[cfg(any(feature = "cluster", feature = "sentinel"))]
pub(super) type Address = (String, u16);

/// How to connect to a server that another of its deployment has named.
#[cfg(any(feature = "cluster", feature = "sentinel"))]
pub(super) fn connection_info(
    (host, port): Address,
    is_tls: bool,
    settings: RedisConnectionInfo,
) -> RedisResult<ConnectionInfo> {
    use redis::{ConnectionAddr, IntoConnectionInfo};

    let address = if is_tls {
        ConnectionAddr::TcpTls { host, port, insecure: false, tls_params: None }
    } else {
        ConnectionAddr::Tcp(host, port)
    };
    let info = address.into_connection_info()?;
    Ok(info.set_tcp_settings(tcp_settings()).set_redis_settings(settings))
}

/// The same server, to which other things are said at first.
pub(super) fn with_settings(
    info: ConnectionInfo,
    change: impl FnOnce(RedisConnectionInfo) -> RedisConnectionInfo,
) -> ConnectionInfo {
    let settings = change(info.redis_settings().clone());
    info.set_redis_settings(settings)
}

/// The node timeout is ours to see to.
pub(super) fn config(credentials: Option<StreamingAdapter>) -> AsyncConnectionConfig {
    let config =
        AsyncConnectionConfig::new().set_connection_timeout(None).set_response_timeout(None);
    match credentials {
        Some(credentials) => config.set_credentials_provider(credentials),
        None => config,
    }
}

/// Connects to a server over TCP, with TLS or without, or a Unix socket. `None`: it is reached in another way.
pub(super) async fn connect_native(
    info: &ConnectionInfo,
    auth: &AuthConfig,
) -> Option<RedisResult<NativeStream>> {
    let settings = info.redis_settings();
    let connected = match info.addr() {
        ConnectionAddr::Tcp(host, port) => {
            match connect_tcp(host, *port, info.tcp_settings()).await {
                Ok(stream) => handshake(settings, stream, TcpStream::into_split).await,
                Err(error) => Err(error.into()),
            }
        }
        #[cfg(unix)]
        ConnectionAddr::Unix(path) => match UnixStream::connect(path).await {
            Ok(stream) => handshake(settings, stream, UnixStream::into_split).await,
            Err(error) => Err(error.into()),
        },
        _ => match auth.connect_tls(info).await {
            Some(stream) => handshake(settings, stream, split).await,
            None => return None,
        },
    };
    Some(connected)
}

/// Connects to whichever of the host's addresses is there first.
pub(super) async fn connect_tcp(
    host: &str,
    port: u16,
    settings: &TcpSettings,
) -> io::Result<TcpStream> {
    let addresses: Vec<_> = lookup_host((host, port)).await?.collect();
    if addresses.is_empty() {
        return Err(io::Error::new(io::ErrorKind::NotFound, "the host has no address"));
    }
    let streams = addresses.into_iter().map(|address| Box::pin(TcpStream::connect(address)));
    let (stream, _slower) = select_ok(streams).await?;
    stream.set_nodelay(settings.nodelay())?;
    let socket = SockRef::from(&stream);
    if let Some(keepalive) = settings.keepalive() {
        socket.set_tcp_keepalive(keepalive)?;
    }
    #[cfg(any(target_os = "android", target_os = "fuchsia", target_os = "linux"))]
    socket.set_tcp_user_timeout(settings.user_timeout())?;
    Ok(stream)
}

/// Begins to speak with a server.
pub(super) async fn handshake<S, R, W>(
    settings: &RedisConnectionInfo,
    stream: S,
    split: impl FnOnce(S) -> (R, W),
) -> RedisResult<NativeStream>
where
    R: AsyncRead + Send + Unpin + 'static,
    W: AsyncWrite + Send + Unpin + 'static,
{
    let (reader, writer) = split(stream);
    let mut stream = NativeStream::new(reader, writer, settings.db());
    stream.handshake(settings).await?;
    Ok(stream)
}

/// `TCP_NODELAY` is on: a lock's commands are small and their latency is all. A peer that is gone without a word is
/// found within a minute, also by a connection on which nothing is sent.
pub(crate) fn tcp_settings() -> TcpSettings {
    let keepalive = TcpKeepalive::new().with_time(KEEPALIVE_IDLE);
    // Other systems cannot be told, and probe in their own time.
    #[cfg(any(
        target_os = "android",
        target_os = "dragonfly",
        target_os = "freebsd",
        target_os = "fuchsia",
        target_os = "illumos",
        target_os = "ios",
        target_os = "linux",
        target_os = "macos",
        target_os = "netbsd",
    ))]
    let keepalive = keepalive.with_interval(KEEPALIVE_IDLE / 3).with_retries(3);
    let settings = TcpSettings::default().set_nodelay(true).set_keepalive(keepalive);
    #[cfg(any(target_os = "android", target_os = "fuchsia", target_os = "linux"))]
    let settings = settings.set_user_timeout(TCP_USER_TIMEOUT);
    settings
}

/// Adds what a caller's own settings leave out.
#[cfg(feature = "deadpool")]
pub(super) fn with_tcp_defaults(info: ConnectionInfo) -> ConnectionInfo {
    let settings = info.tcp_settings().clone();
    let settings = match settings.keepalive() {
        Some(_) => settings.set_nodelay(true),
        None => tcp_settings(),
    };
    info.set_tcp_settings(settings)
}
