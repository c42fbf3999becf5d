//! A certificate for servers on the loopback, which is their clients' too. For the suites that are about TLS.

use tempfile::TempDir;

use crate::support::{Server, self_signed};

/// A certificate that vouches for itself, and its key, as files and as texts.
#[derive(Debug)]
pub(crate) struct Certificate {
    pub(crate) cert: String,
    pub(crate) key: String,
    _dir: TempDir,
}

impl Certificate {
    /// Makes one, unless the servers were built without TLS: then it says that the test is skipped.
    pub(crate) fn for_servers() -> Option<Self> {
        // One that has TLS asks for a certificate, and ends; one that has not says something else.
        let output =
            Server::binary().args(["--port", "0", "--tls-port", "1"]).output().expect("it starts");
        if !String::from_utf8_lossy(&output.stdout).contains("tls-cert-file") {
            Server::skip("the server was built without TLS");
            return None;
        }
        Some(Self::new())
    }

    pub(crate) fn new() -> Self {
        Self::with_extensions(self_signed::LOOPBACK)
    }

    /// Makes one with these extensions.
    pub(crate) fn with_extensions(extensions: &[&str]) -> Self {
        let dir = tempfile::tempdir().expect("a temporary directory can be made");
        let file = |name: &str| dir.path().join(name).display().to_string();
        let (key, cert) = (file("key.pem"), file("cert.pem"));
        self_signed::generate(cert.as_ref(), key.as_ref(), extensions)
            .unwrap_or_else(|error| panic!("{error}"));
        Self { cert, key, _dir: dir }
    }

    /// The texts of the certificate and of its key.
    pub(crate) fn read_pems(&self) -> [String; 2] {
        [&self.cert, &self.key].map(|file| std::fs::read_to_string(file).expect("it was made"))
    }

    /// A file of the same certificate that was damaged.
    pub(crate) fn corrupted_file(&self) -> String {
        let (text, file) =
            (self.read_pems()[0].replace("\nM", "\n?"), format!("{}.broken", self.cert));
        std::fs::write(&file, text).expect("it can be written");
        file
    }

    /// What a server is started with to speak TLS on a port of its own, and to want to see a certificate.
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

/// The address at which a server speaks TLS.
pub(crate) fn tls_address(server: &Server) -> String {
    format!("127.0.0.1:{}", Server::tls_port(server.port()))
}
