//! Loads TLS certificates from files.

use std::fmt;

use super::Node;
use crate::{
    config::{NamedFile, parse::read, with_variable_name},
    error::{Error, Result},
};

/// The certificates given by command-line options or environment variables. They apply to all nodes.
#[derive(Debug)]
pub struct Certificates {
    /// The CA certificates to trust instead of the system's.
    ca: Option<Pem>,
    /// The client certificate and its private key.
    client_cert: Option<(Pem, Pem)>,
}

/// A PEM text, and the option or variable that names its file.
struct Pem {
    named_by: &'static str,
    text: String,
}

impl Certificates {
    /// Reads the files with the CA certificates, the client certificate and its private key.
    ///
    /// # Errors
    ///
    /// [`Error::Config`] if a file is unreadable or empty, or if only one of `cert` and `key` is given.
    pub fn read(
        ca: Option<NamedFile>,
        cert: Option<NamedFile>,
        key: Option<NamedFile>,
    ) -> Result<Self> {
        let client_cert = match (cert, key) {
            (Some(cert), Some(key)) => Some((Pem::read(&cert)?, Pem::read(&key)?)),
            (Some(NamedFile { setting: named_by, .. }), None) => {
                return Err(missing_option_error(named_by, "--tls-key"));
            }
            (None, Some(NamedFile { setting: named_by, .. })) => {
                return Err(missing_option_error(named_by, "--tls-cert"));
            }
            (None, None) => None,
        };
        Ok(Self { ca: ca.as_ref().map(Pem::read).transpose()?, client_cert })
    }

    /// Returns `node` configured with these certificates.
    ///
    /// # Errors
    ///
    /// [`Error::Config`] if the certificates are not in PEM format, or the node does not use TLS.
    pub fn of(&self, mut node: Node) -> Result<Node> {
        if let Some(ca) = &self.ca {
            node = node.with_ca(ca.text.clone());
            node.check_setter_error().map_err(|error| with_variable_name(ca.named_by, error))?;
        }
        if let Some((cert, key)) = &self.client_cert {
            node = node.with_client_certificate(cert.text.clone(), key.text.clone());
            node.check_setter_error().map_err(|error| with_variable_name(cert.named_by, error))?;
        }
        Ok(node)
    }
}

impl Pem {
    fn read(file: &NamedFile) -> Result<Self> {
        let text = file.read_pem()?;
        match read(&text) {
            Some(text) => Ok(Self { named_by: file.setting, text: text.to_owned() }),
            None => {
                Err(Error::config(format!("{}: {} is empty", file.setting, file.path.display())))
            }
        }
    }
}

/// Omits the text, which may be a private key.
impl fmt::Debug for Pem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Pem").field(&self.named_by).finish()
    }
}

/// Creates the error for a setting, `named_by`, that was given without the `option` that it requires.
fn missing_option_error(named_by: &str, option: &str) -> Error {
    let variable = option.replace("--", "REDLATCH_").replace('-', "_").to_uppercase();
    Error::config(format!("{named_by} also needs {variable} (or the CLI option {option})"))
}
