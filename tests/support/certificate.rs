//! A self-signed certificate for the TLS test suites, used by both the servers and their clients.

use tempfile::TempDir;

use crate::support::{Server, self_signed};

/// The paths of a self-signed certificate and its private key.
#[derive(Debug)]
pub(crate) struct Certificate {
    pub(crate) cert: String,
    pub(crate) key: String,
    _dir: TempDir,
}

impl Certificate {
    /// Generates a certificate. If the server was built without TLS, reports the test as skipped and returns `None`.
    pub(crate) fn for_servers() -> Option<Self> {
        // A server with TLS support exits because `tls-cert-file` is missing. One without it fails with another error.
        let output = Server::binary()
            .args(["--port", "0", "--tls-port", "1"])
            .output()
            .expect("the server binary runs");
        if !String::from_utf8_lossy(&output.stdout).contains("tls-cert-file") {
            Server::skip("the server was built without TLS");
            return None;
        }
        Some(Self::new())
    }

    pub(crate) fn new() -> Self {
        Self::with_extensions(self_signed::LOOPBACK)
    }

    /// Generates a certificate with these X.509 extensions.
    pub(crate) fn with_extensions(extensions: &[&str]) -> Self {
        let dir = tempfile::tempdir().expect("a temporary directory can be created");
        let file = |name: &str| dir.path().join(name).display().to_string();
        let (key, cert) = (file("key.pem"), file("cert.pem"));
        self_signed::generate(cert.as_ref(), key.as_ref(), extensions)
            .unwrap_or_else(|error| panic!("{error}"));
        Self { cert, key, _dir: dir }
    }

    /// Returns the certificate and the key as PEM text.
    pub(crate) fn read_pems(&self) -> [String; 2] {
        [&self.cert, &self.key]
            .map(|file| std::fs::read_to_string(file).expect("the PEM file is readable"))
    }

    /// Writes a corrupted copy of the certificate and returns its path.
    pub(crate) fn corrupted_file(&self) -> String {
        let (text, file) =
            (self.read_pems()[0].replace("\nM", "\n?"), format!("{}.broken", self.cert));
        std::fs::write(&file, text).expect("the temporary directory is writable");
        file
    }

    /// Server arguments that enable TLS on a separate port and require a client certificate.
    pub(crate) fn args(&self) -> [&str; 8] {
        [
            "--tls-port",
            "{tls port}",
            "--tls-key-file",
            &self.key,
            "--tls-cert-file",
            &self.cert,
            "--tls-ca-cert-file",
            &self.cert,
        ]
    }
}

/// The `host:port` on which `server` accepts TLS connections.
pub(crate) fn tls_address(server: &Server) -> String {
    format!("127.0.0.1:{}", Server::tls_port(server.port()))
}
