//! TLS with rustls for native connections, which are those that do not go through redis-rs.

use std::{
    io,
    sync::{Arc, Mutex},
};

use redis::{TlsCertificates, io::tcp::TcpSettings};
use rustls::{
    ClientConfig, ConfigBuilder, RootCertStore,
    client::WantsClientCert,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject},
};
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, client::TlsStream};

use super::{standalone::connect_tcp, tls_provider::config_builder};
use crate::rt::lock;

/// The system's trust store as it was last read. All connections without certificates of their own share it.
static SYSTEM_TRUST: Mutex<Option<SystemTrust>> = Mutex::new(None);

struct SystemTrust {
    roots: Vec<CertificateDer<'static>>,
    /// Trusts `roots`, and has no client certificate.
    config: Arc<ClientConfig>,
}

/// Opens a TLS stream and verifies the server's certificate for `host`. Returns `None` if TLS itself fails; the caller then
/// retries through redis-rs, which reports the cause.
///
/// TCP errors are returned, also those during the handshake, so that the caller can report them as transient. redis-rs
/// reads the trust store first, and a failure of that is permanent.
pub(super) async fn connect(
    host: &str,
    port: u16,
    settings: &TcpSettings,
    certificates: Option<&TlsCertificates>,
) -> Option<io::Result<TlsStream<TcpStream>>> {
    let name = &ServerName::try_from(host.to_owned()).ok()?;
    let connect_with = |config: Arc<ClientConfig>| async move {
        let stream = connect_tcp(host, port, settings).await?;
        TlsConnector::from(config).connect(name.clone(), stream).await
    };
    if let Some(certificates) = certificates {
        return unless_tls_error(connect_with(Arc::new(build_config(certificates)?)).await);
    }
    let cached = lock(&SYSTEM_TRUST).as_ref().map(|trust| trust.config.clone());
    let config = cached.unwrap_or_else(read_system_config);
    match connect_with(config.clone()).await {
        Err(error) if matches!(tls_error(&error), Some(rustls::Error::InvalidCertificate(_))) => {}
        result => return unless_tls_error(result),
    }
    // The server's CA may have been added to the store since it was read.
    let current = Some(read_system_config()).filter(|current| !Arc::ptr_eq(current, &config))?;
    unless_tls_error(connect_with(current).await)
}

fn unless_tls_error<T>(result: io::Result<T>) -> Option<io::Result<T>> {
    result.as_ref().err().and_then(tls_error).is_none().then_some(result)
}

fn tls_error(error: &io::Error) -> Option<&rustls::Error> {
    error.get_ref()?.downcast_ref()
}

/// Reads the system's trust store. Returns the same `Arc` as before if the store is unchanged, or has become unreadable.
fn read_system_config() -> Arc<ClientConfig> {
    let roots = rustls_native_certs::load_native_certs().certs;
    let mut cached = lock(&SYSTEM_TRUST);
    let unchanged = cached.take().filter(|trust| roots.is_empty() || trust.roots == roots);
    let trust = unchanged.unwrap_or_else(|| {
        let config = Arc::new(builder_with_roots(roots.clone()).with_no_client_auth());
        SystemTrust { roots, config }
    });
    cached.insert(trust).config.clone()
}

fn builder_with_roots(
    roots: Vec<CertificateDer<'_>>,
) -> ConfigBuilder<ClientConfig, WantsClientCert> {
    let mut store = RootCertStore::empty();
    store.add_parsable_certificates(roots);
    config_builder().with_root_certificates(store)
}

/// Builds the rustls configuration. Returns `None` if a certificate or the key is invalid.
fn build_config(certificates: &TlsCertificates) -> Option<ClientConfig> {
    let TlsCertificates { client_tls, root_cert } = certificates;
    let config = builder_with_roots(match root_cert {
        Some(pem) => CertificateDer::pem_slice_iter(pem).collect::<Result<_, _>>().ok()?,
        None => rustls_native_certs::load_native_certs().certs,
    });
    let Some(identity) = client_tls else { return Some(config.with_no_client_auth()) };
    let chain =
        CertificateDer::pem_slice_iter(&identity.client_cert).collect::<Result<_, _>>().ok()?;
    let key = PrivateKeyDer::from_pem_slice(&identity.client_key).ok()?;
    config.with_client_auth_cert(chain, key).ok()
}
