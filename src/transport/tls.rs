//! TLS with rustls for native connections, which are those that do not go through redis-rs.

use std::sync::{Arc, LazyLock};

use redis::TlsCertificates;
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject},
};
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, client::TlsStream};

/// The configuration that uses the system trust store and no client certificate. It is built once and shared.
static SYSTEM_CONFIG: LazyLock<Option<Arc<ClientConfig>>> = LazyLock::new(|| {
    let empty = TlsCertificates { client_tls: None, root_cert: None };
    build_config(&empty).map(Arc::new)
});

/// Performs the TLS handshake and verifies the server's certificate for `host`. Returns `None` on any failure; the
/// caller then retries through redis-rs, which reports the cause.
pub(super) async fn tls_handshake(
    stream: TcpStream,
    host: &str,
    certificates: Option<&TlsCertificates>,
) -> Option<TlsStream<TcpStream>> {
    let config = match certificates {
        Some(certificates) => Arc::new(build_config(certificates)?),
        None => SYSTEM_CONFIG.clone()?,
    };
    let host = ServerName::try_from(host.to_owned()).ok()?;
    TlsConnector::from(config).connect(host, stream).await.ok()
}

/// Builds the rustls configuration. Returns `None` if a certificate or the key is invalid.
fn build_config(certificates: &TlsCertificates) -> Option<ClientConfig> {
    let TlsCertificates { client_tls, root_cert } = certificates;
    let mut roots = RootCertStore::empty();
    let trusted_certs = match root_cert {
        Some(pem) => CertificateDer::pem_slice_iter(pem).collect::<Result<_, _>>().ok()?,
        None => rustls_native_certs::load_native_certs().certs,
    };
    roots.add_parsable_certificates(trusted_certs);
    let config = super::tls_provider::config_builder().with_root_certificates(roots);
    let Some(identity) = client_tls else { return Some(config.with_no_client_auth()) };
    let chain =
        CertificateDer::pem_slice_iter(&identity.client_cert).collect::<Result<_, _>>().ok()?;
    let key = PrivateKeyDer::from_pem_slice(&identity.client_key).ok()?;
    config.with_client_auth_cert(chain, key).ok()
}
