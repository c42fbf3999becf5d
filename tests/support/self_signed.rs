//! Makes self-signed certificates with the `openssl` command.
//!
//! The benchmark includes this file too, so it must not import the rest of `support`.

use std::io;
use std::path::Path;
use std::process::Command;

/// The extensions of a certificate that is valid for `127.0.0.1`.
pub(crate) const LOOPBACK: &[&str] = &["subjectAltName=IP:127.0.0.1", "basicConstraints=CA:FALSE"];

/// Writes a certificate with these X.509 extensions to `cert`, and its unencrypted key to `key`, both as PEM.
pub(crate) fn generate(cert: &Path, key: &Path, extensions: &[&str]) -> io::Result<()> {
    let output = Command::new("openssl")
        .args(["req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "2"])
        .args(["-subj", "/CN=127.0.0.1"])
        .args(extensions.iter().flat_map(|extension| ["-addext", extension]))
        .arg("-keyout")
        .arg(key)
        .arg("-out")
        .arg(cert)
        .output()
        .map_err(|error| io::Error::other(format!("cannot run openssl: {error}")))?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(format!("openssl failed: {stderr}")));
    }
    Ok(())
}
