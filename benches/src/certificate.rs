//! The certificate that the servers with TLS show, and that their clients trust.

use std::{process::Command, sync::OnceLock};

use crate::Outcome;

/// A self-signed certificate for loopback and its key, in one PEM text. A process makes it once.
pub fn pem() -> Outcome<&'static [u8]> {
    static PEM: OnceLock<Vec<u8>> = OnceLock::new();
    if let Some(pem) = PEM.get() {
        return Ok(pem);
    }
    let made = Command::new("openssl")
        .args(["req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "2", "-keyout", "-"])
        .args(["-subj", "/CN=127.0.0.1", "-addext", "subjectAltName=IP:127.0.0.1"])
        .args(["-addext", "basicConstraints=critical,CA:FALSE"])
        .output()
        .map_err(|error| format!("openssl does not start: {error}"))?;
    if !made.status.success() {
        return Err(format!("openssl failed: {}", String::from_utf8_lossy(&made.stderr)).into());
    }
    Ok(PEM.get_or_init(|| made.stdout))
}
