//! What lets connections in, beside the user and password that a URL can say.

#[cfg(all(feature = "tls-rustls", not(feature = "tls-native-tls")))]
use redis::ConnectionAddr;
#[cfg(feature = "tls-rustls")]
use redis::{Client, ConnectionInfo, ErrorKind, RedisError, TlsCertificates};
use redis::{RedisConnectionInfo, RedisResult};
#[cfg(feature = "tls-rustls")]
use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
#[cfg(not(all(feature = "tls-rustls", not(feature = "tls-native-tls"))))]
use tokio::io::DuplexStream;
#[cfg(all(feature = "tls-rustls", not(feature = "tls-native-tls")))]
use tokio::net::TcpStream;
#[cfg(all(feature = "tls-rustls", not(feature = "tls-native-tls")))]
use tokio_rustls::client::TlsStream;

use super::credentials::{Credentials, Feeds, Provider};
#[cfg(all(feature = "tls-rustls", not(feature = "tls-native-tls")))]
use super::{direct::connect_tcp, secure::secured};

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
