//! Loads TLS certificates from files, at the start and again for each new connection.

use std::{fmt, path};

use redis::{ClientTlsConfig, TlsCertificates};

use super::Node;
use crate::{
    config::{NamedFile, parse::read, with_variable_name},
    error::{Error, Result},
};

/// The certificates given by command-line options or environment variables. They apply to all nodes.
#[derive(Clone, Debug)]
pub struct Certificates {
    /// The CA certificates to trust instead of the system's.
    ca: Option<Pem>,
    /// The client certificate and its private key.
    client_cert: Option<(Pem, Pem)>,
}

/// A PEM text, and the option or variable that names its file.
#[derive(Clone)]
struct Pem {
    named_by: &'static str,
    text: String,
    /// The file to reload. `None` for a pipe or device, which can be read only once.
    file: Option<NamedFile>,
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

    /// Returns `node` configured with these certificates. It reads the files again for each new connection.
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
        if self.ca.is_none() && self.client_cert.is_none() {
            return Ok(node);
        }
        let files = self.clone();
        let reload = move |certificates: &mut TlsCertificates| {
            files.reload(certificates).map_err(|error| error.to_string())
        };
        Ok(node.update_auth("certificates", |auth| auth.reload_certificates_with(reload)))
    }

    /// Overwrites those of `certificates` that come from these files.
    fn reload(&self, certificates: &mut TlsCertificates) -> Result<()> {
        if let Some(ca) = &self.ca {
            certificates.root_cert = Some(ca.reload()?);
        }
        if let Some((cert, key)) = &self.client_cert {
            certificates.client_tls =
                Some(ClientTlsConfig { client_cert: cert.reload()?, client_key: key.reload()? });
        }
        Ok(())
    }
}

impl Pem {
    fn read(file: &NamedFile) -> Result<Self> {
        let text = file.read_pem()?;
        match read(&text) {
            Some(text) => {
                // The working directory may change. Links stay unresolved, because a renewal may redirect them.
                let path = path::absolute(&file.path).ok().filter(|path| path.is_file());
                let named_by = file.setting;
                let file = path.map(|path| NamedFile::new(named_by, path));
                Ok(Self { named_by, text: text.to_owned(), file })
            }
            None => {
                Err(Error::config(format!("{}: {} is empty", file.setting, file.path.display())))
            }
        }
    }

    /// The current text of the file.
    fn reload(&self) -> Result<Vec<u8>> {
        Ok(match &self.file {
            Some(file) => Self::read(file)?.text.into_bytes(),
            None => self.text.clone().into_bytes(),
        })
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
