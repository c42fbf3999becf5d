//! A node's authentication beyond the user and password in its URL: its TLS certificates and its credentials provider.

use std::io;
#[cfg(feature = "tls-rustls")]
use std::sync::Arc;

#[cfg(feature = "tls-rustls")]
use redis::{Client, ConnectionAddr, ConnectionInfo, ErrorKind, RedisError, TlsCertificates};
use redis::{RedisConnectionInfo, RedisResult};
#[cfg(feature = "tls-rustls")]
use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
#[cfg(not(feature = "tls-rustls"))]
use tokio::io::DuplexStream;
#[cfg(feature = "tls-rustls")]
use tokio::net::TcpStream;
#[cfg(feature = "tls-rustls")]
use tokio_rustls::client::TlsStream;

#[cfg(feature = "tls-rustls")]
use super::certificate_files::CertificateFiles;
#[cfg(feature = "tls-rustls")]
use super::tls;
use super::{
    SetResetOnClose,
    credentials::{Credentials, CredentialsProvider, StreamingAdapter},
};
use crate::protocol::error::Failure;

#[cfg(feature = "tls-rustls")]
const INVALID_PEM: (ErrorKind, &str) = (
    ErrorKind::InvalidClientConfig,
    "a certificate or its key is not in PEM format; BEGIN and END must be on separate lines",
);
#[cfg(feature = "tls-rustls")]
const ENCRYPTED_KEY: (ErrorKind, &str) = (
    ErrorKind::InvalidClientConfig,
    "the key is encrypted; remove its passphrase, for example with `openssl pkey`",
);
#[cfg(feature = "tls-rustls")]
const CORRUPT_ROOT_CERT: (ErrorKind, &str) =
    (ErrorKind::InvalidClientConfig, "one of the CA certificates is invalid");

/// A node's credentials provider and TLS certificates.
#[derive(Clone, Default)]
pub(crate) struct AuthConfig {
    pub(crate) provider: Option<CredentialsProvider>,
    #[cfg(feature = "tls-rustls")]
    pub(super) certificates: Option<TlsCertificates>,
    /// The files from which `certificates` were read, if any.
    #[cfg(feature = "tls-rustls")]
    files: Option<Arc<CertificateFiles>>,
}

impl AuthConfig {
    /// Applies `change`. If there is then a provider, the user in `settings` becomes its default user.
    pub(super) fn with_change(
        mut self,
        change: impl FnOnce(&mut Self),
        settings: &RedisConnectionInfo,
    ) -> Self {
        change(&mut self);
        if let Some(provider) = &mut self.provider {
            provider.set_default_user(settings);
        }
        self
    }

    /// Fetches the credentials for one connection, and an adapter that refreshes them. Both are `None` without a
    /// provider.
    pub(super) async fn fetch_credentials(
        &self,
    ) -> RedisResult<(Option<Credentials>, Option<StreamingAdapter>)> {
        Ok(match &self.provider {
            Some(provider) => {
                let (initial_credentials, adapter) = provider.fetch().await?;
                (Some(initial_credentials), Some(adapter))
            }
            None => (None, None),
        })
    }

    /// Opens a TLS stream with rustls. Returns `None` if the configuration is not supported here or TLS itself fails.
    /// The caller then falls back to redis-rs, which either succeeds or reports the cause.
    #[cfg(feature = "tls-rustls")]
    pub(super) async fn connect_tls(
        &self,
        info: &ConnectionInfo,
    ) -> Option<io::Result<(TlsStream<TcpStream>, Option<SetResetOnClose>)>> {
        let ConnectionAddr::TcpTls { host, port, insecure: false, tls_params } = info.addr() else {
            return None;
        };
        let certificates = self.certificates.as_ref();
        if tls_params.is_some() && certificates.is_none() {
            // The certificates are in the caller's own `Client`, which does not expose them.
            return None;
        }
        let stream = tls::connect(host, *port, info.tcp_settings(), certificates).await?;
        Some(stream.map(|stream| {
            let set_reset_on_close = super::standalone::reset_on_close_setter(stream.get_ref().0);
            (stream, set_reset_on_close)
        }))
    }

    #[cfg(not(feature = "tls-rustls"))]
    #[expect(clippy::unused_async, reason = "matches the signature of the rustls version")]
    pub(super) async fn connect_tls(
        &self,
        _: &redis::ConnectionInfo,
    ) -> Option<io::Result<(DuplexStream, Option<SetResetOnClose>)>> {
        None
    }

    /// Whether the node has CA certificates that replace the system's trust store.
    #[cfg(all(feature = "cluster", feature = "tls-rustls"))]
    pub(super) fn has_ca(&self) -> bool {
        self.certificates.as_ref().is_some_and(|certificates| certificates.root_cert.is_some())
    }

    #[cfg(all(feature = "cluster", not(feature = "tls-rustls")))]
    pub(super) const fn has_ca(&self) -> bool {
        false
    }

    /// Makes new connections call `read`, which overwrites the certificates that come from files.
    #[cfg(feature = "tls-rustls")]
    pub(crate) fn reload_certificates_with(
        &mut self,
        read: impl Fn(&mut TlsCertificates) -> Result<(), String> + Send + Sync + 'static,
    ) {
        let initial = self.certificates().clone();
        self.files = Some(Arc::new(CertificateFiles::new(initial, Box::new(read))));
    }

    /// Reads the certificate files, if any. Returns a copy with the new certificates if they have changed.
    #[cfg(feature = "tls-rustls")]
    pub(super) fn renewed(&self) -> Option<Self> {
        let certificates = self.files.as_ref()?.renewed(self.certificates.as_ref()?)?;
        Some(Self { certificates: Some(certificates), ..self.clone() })
    }

    #[cfg(not(feature = "tls-rustls"))]
    pub(super) const fn renewed(&self) -> Option<Self> {
        None
    }

    /// Makes a certificate error transient if the files have changed since this connect read them, or cannot be read:
    /// they may be in the middle of a renewal.
    pub(super) fn explain(&self, failure: Failure) -> Failure {
        #[cfg(feature = "tls-rustls")]
        if failure.is_certificate_error()
            && let Some(problem) = self
                .renewed()
                .map(|_| "they changed while connecting".to_owned())
                .or_else(|| self.files.as_ref()?.problem())
        {
            return Failure::StaleCertificates(problem.into(), failure.into());
        }
        failure
    }

    /// The configured certificates, created empty on first use. Changing them ends the reloading of files.
    #[cfg(feature = "tls-rustls")]
    pub(crate) fn certificates(&mut self) -> &mut TlsCertificates {
        self.files = None;
        let empty = TlsCertificates { client_tls: None, root_cert: None };
        self.certificates.get_or_insert(empty)
    }

    /// Validates the certificates, if any, and attaches them to `info`.
    #[cfg(feature = "tls-rustls")]
    pub(super) fn apply_certificates(&self, info: ConnectionInfo) -> RedisResult<ConnectionInfo> {
        let Some(certificates) = &self.certificates else { return Ok(info) };
        let client = Client::build_with_tls(info, certificates.clone());
        let client = client
            .map_err(|error| if error.is_io_error() { pem_error(certificates) } else { error })?;
        // redis-rs accepts text without a PEM block as an empty list of certificates, and every handshake then fails.
        let client_tls = certificates.client_tls.iter().map(|client_tls| &client_tls.client_cert);
        if !certificates.root_cert.iter().chain(client_tls).all(|pem| has_certificate(pem)) {
            return Err(INVALID_PEM.into());
        }
        Ok(client.get_connection_info().clone())
    }

    #[cfg(not(feature = "tls-rustls"))]
    #[expect(clippy::unnecessary_wraps, reason = "matches the signature of the rustls version")]
    pub(super) fn apply_certificates(
        &self,
        info: redis::ConnectionInfo,
    ) -> RedisResult<redis::ConnectionInfo> {
        Ok(info)
    }
}

#[cfg(feature = "tls-rustls")]
fn has_certificate(pem: &[u8]) -> bool {
    CertificateDer::pem_slice_iter(pem).next().is_some_and(|parsed| parsed.is_ok())
}

/// Explains why the PEM data is unusable. The redis-rs error must not be shown: it quotes the offending line, and a
/// private key that has lost its line breaks is a single line.
#[cfg(feature = "tls-rustls")]
fn pem_error(certificates: &TlsCertificates) -> RedisError {
    let is_valid_pem =
        |pem: &Vec<u8>| CertificateDer::pem_slice_iter(pem).all(|parsed| parsed.is_ok());
    let client_tls = certificates.client_tls.as_ref();
    if client_tls.is_some_and(|client_tls| {
        client_tls.client_key.windows(9).any(|window| window == b"ENCRYPTED")
    }) {
        return ENCRYPTED_KEY.into();
    }
    let is_client_valid = client_tls.is_none_or(|client_tls| {
        is_valid_pem(&client_tls.client_cert)
            && PrivateKeyDer::from_pem_slice(&client_tls.client_key).is_ok()
    });
    let is_all_valid = is_client_valid && certificates.root_cert.iter().all(is_valid_pem);
    if is_all_valid { CORRUPT_ROOT_CERT.into() } else { INVALID_PEM.into() }
}
