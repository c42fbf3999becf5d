//! Reloads certificates from their files, so that a long-running process uses renewed ones for its new connections.
//!
//! Files can be missing, half written or from different generations while they are being replaced, and a process may
//! lose access to them after it has started. In all these cases the last usable certificates stay in effect.

use std::sync::Mutex;

use redis::{ClientTlsConfig, ConnectionAddr, IntoConnectionInfo, TlsCertificates};
use rustls::{
    RootCertStore,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
};

use super::{
    auth::AuthConfig,
    tls_provider::{config_builder, has_provider},
};
use crate::rt::lock;

/// Overwrites the certificates that come from files with the files' contents. An error must not quote them.
type Read = dyn Fn(&mut TlsCertificates) -> Result<(), String> + Send + Sync;

/// The files from which a node's certificates were read.
pub(super) struct CertificateFiles {
    read: Box<Read>,
    latest: Mutex<Latest>,
}

struct Latest {
    usable: TlsCertificates,
    /// Why the last reload failed, if it did.
    problem: Option<String>,
}

impl CertificateFiles {
    pub(super) fn new(initial: TlsCertificates, read: Box<Read>) -> Self {
        Self { read, latest: Mutex::new(Latest { usable: initial, problem: None }) }
    }

    /// Reads the files, and returns the latest usable certificates if they differ from `in_use`.
    pub(super) fn renewed(&self, in_use: &TlsCertificates) -> Option<TlsCertificates> {
        let mut certificates = in_use.clone();
        let result = (self.read)(&mut certificates).and_then(|()| {
            if pems(&certificates) == pems(in_use) { Ok(()) } else { validate(&certificates) }
        });
        let mut latest = lock(&self.latest);
        latest.problem = result.err();
        if latest.problem.is_none() {
            latest.usable = certificates;
        }
        (pems(&latest.usable) != pems(in_use)).then(|| latest.usable.clone())
    }

    /// Why the last reload failed, if it did.
    pub(super) fn problem(&self) -> Option<String> {
        lock(&self.latest).problem.clone()
    }
}

fn pems(certificates: &TlsCertificates) -> [Option<&Vec<u8>>; 3] {
    let client = certificates.client_tls.as_ref();
    let (cert, key) = client.map(|client| (&client.client_cert, &client.client_key)).unzip();
    [certificates.root_cert.as_ref(), cert, key]
}

/// Applies the checks that the initial certificates have passed, and checks that the key belongs to the certificate.
fn validate(certificates: &TlsCertificates) -> Result<(), String> {
    let mut auth = AuthConfig::default();
    *auth.certificates() = certificates.clone();
    // The checks need a TLS address, but do not connect to it.
    let address =
        ConnectionAddr::TcpTls { host: String::new(), port: 0, insecure: false, tls_params: None };
    let applied = address.into_connection_info().and_then(|info| auth.apply_certificates(info));
    drop(applied.map_err(|error| error.to_string())?);
    match &certificates.client_tls {
        Some(client) if has_provider() && !is_key_pair(client) => {
            Err("the key does not belong to the certificate".into())
        }
        _ => Ok(()),
    }
}

fn is_key_pair(client: &ClientTlsConfig) -> bool {
    let Ok(key) = PrivateKeyDer::from_pem_slice(&client.client_key) else { return false };
    let chain = CertificateDer::pem_slice_iter(&client.client_cert).flatten().collect();
    let config = config_builder().with_root_certificates(RootCertStore::empty());
    config.with_client_auth_cert(chain, key).is_ok()
}
