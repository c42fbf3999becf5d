//! One server, and the connections to it.

use std::time::Duration;

use redis::{
    AsyncConnectionConfig, Client, ConnectionInfo, ProtocolVersion, RedisConnectionInfo,
    RedisResult,
    aio::{AsyncPushSender, MultiplexedConnection},
};

use super::{access::Access, credentials::Feeds, direct};
use crate::{
    node::{lane::transport::Opened, stranger::Stranger},
    protocol::error::Failure,
};

/// Connects a lane, and finds out why if that comes to nothing.
pub(super) async fn connect(
    client: &Client,
    access: &Access,
    stranger: &Stranger,
    patience: Duration,
) -> Result<Opened, Failure> {
    let (_, credentials) = access.ask().await?;
    let info = client.get_connection_info();
    let opened = tokio::select! {
        biased;
        opened = open(client, access, credentials) => opened,
        failure = stranger.speaks_plainly(info, patience / 2) => return Err(failure),
    };
    match opened {
        Ok(connection) => {
            stranger.forget();
            Ok(connection)
        }
        Err(error) => Err(stranger.explain(info, error, patience / 4).await),
    }
}

/// Opens a connection of our own where that will do. Logging in again later is the library's.
async fn open(client: &Client, access: &Access, credentials: Option<Feeds>) -> RedisResult<Opened> {
    let info = client.get_connection_info();
    if credentials.is_none()
        && let Some(connected) = direct::connect_native(info, access).await
    {
        return connected.map(Opened::Ours);
    }
    let config = config(credentials).set_pipeline_buffer_size(QUEUE_SIZE);
    client.get_multiplexed_async_connection_with_config(&config).await.map(Opened::server)
}

/// Opens a connection on which pushes are heard.
pub(super) async fn connect_for_pushes(
    info: &ConnectionInfo,
    credentials: Option<Feeds>,
    hear: impl AsyncPushSender,
) -> Result<MultiplexedConnection, Failure> {
    let speaking_resp3 =
        |settings: RedisConnectionInfo| settings.set_protocol(ProtocolVersion::RESP3);
    let client = Client::open(with_settings(info.clone(), speaking_resp3))?;
    let config = config(credentials).set_push_sender(hear);
    Ok(client.get_multiplexed_async_connection_with_config(&config).await?)
}

/// Where a server is, as another tells it.
#[cfg(any(feature = "cluster", feature = "sentinel"))]
pub(super) type Address = (String, u16);

/// How to connect to a server that another of its deployment has named.
#[cfg(any(feature = "cluster", feature = "sentinel"))]
pub(super) fn named(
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
    Ok(info.set_tcp_settings(super::tcp::tcp_settings()).set_redis_settings(settings))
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
pub(super) fn config(credentials: Option<Feeds>) -> AsyncConnectionConfig {
    let config =
        AsyncConnectionConfig::new().set_connection_timeout(None).set_response_timeout(None);
    match credentials {
        Some(credentials) => config.set_credentials_provider(credentials),
        None => config,
    }
}

/// Commands that may wait for the connection's driver: more than there will ever be, since a caller that finds the
/// queue full loses its place in the order. It takes memory only as it fills.
pub(super) const QUEUE_SIZE: usize = 1 << 20;
