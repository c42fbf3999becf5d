//! The certificate that the servers with TLS show, and that their clients trust.

use std::{fs, sync::OnceLock};

use crate::{Outcome, self_signed};

/// A self-signed certificate for loopback and its key, in one PEM text. A process makes it once.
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
