//! Opening a direct connection: the stream, and what is said on it before any command.

use std::io;

use futures_util::future::select_ok;
use redis::{
    ConnectionAddr, ConnectionInfo, RedisConnectionInfo, RedisResult,
    io::tcp::{TcpSettings, socket2::SockRef},
};
#[cfg(unix)]
use tokio::net::UnixStream;
use tokio::{
    io::{AsyncRead, AsyncWrite, split},
    net::{TcpStream, lookup_host},
};

use super::access::Access;
use crate::node::lane::stream::Stream;

/// Connects to a server over TCP, with TLS or without, or a Unix socket. `None`: it is reached in another way.
pub(super) async fn connect_native(
    info: &ConnectionInfo,
    access: &Access,
) -> Option<RedisResult<Stream>> {
    let settings = info.redis_settings();
    let connected = match info.addr() {
        ConnectionAddr::Tcp(host, port) => {
            match connect_tcp(host, *port, info.tcp_settings()).await {
                Ok(stream) => begin(settings, stream, TcpStream::into_split).await,
                Err(error) => Err(error.into()),
            }
        }
        #[cfg(unix)]
        ConnectionAddr::Unix(path) => match UnixStream::connect(path).await {
            Ok(stream) => begin(settings, stream, UnixStream::into_split).await,
            Err(error) => Err(error.into()),
        },
        _ => match access.secured(info).await {
            Some(stream) => begin(settings, stream, split).await,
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
pub(super) async fn begin<S, R, W>(
    settings: &RedisConnectionInfo,
    stream: S,
    split: impl FnOnce(S) -> (R, W),
) -> RedisResult<Stream>
where
    R: AsyncRead + Send + Unpin + 'static,
    W: AsyncWrite + Send + Unpin + 'static,
{
    let (reader, writer) = split(stream);
    let mut stream = Stream::new(reader, writer, settings.db());
    stream.log_in(settings).await?;
    Ok(stream)
}
