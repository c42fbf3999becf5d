//! The certificate that the TLS servers present and their clients trust.

use std::{fs, sync::OnceLock};

use crate::{Outcome, self_signed};

/// A self-signed loopback certificate and its private key, as one PEM. Generated once per process.
pub fn pem() -> Outcome<&'static [u8]> {
    static PEM: OnceLock<Vec<u8>> = OnceLock::new();
    if let Some(pem) = PEM.get() {
        return Ok(pem);
    }
    let dir = tempfile::tempdir()?;
    let (cert, key) = (dir.path().join("cert.pem"), dir.path().join("key.pem"));
    self_signed::generate(&cert, &key, self_signed::LOOPBACK)?;
    let pem = [fs::read(key)?, fs::read(cert)?].concat();
    Ok(PEM.get_or_init(|| pem))
}
