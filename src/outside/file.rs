//! Files with settings.

use std::{
    fs::File,
    io::{self, Read},
    path::PathBuf,
};

use super::{path_variable, redact::redact, text::decode};
use crate::error::{Error, Result};

/// A file, and the option or variable that names it, as errors do.
#[derive(Clone, Debug)]
pub struct NamedFile {
    pub(crate) by: &'static str,
    pub(crate) path: PathBuf,
}

impl NamedFile {
    /// The file at this path, and what names it.
    #[must_use]
    pub const fn new(by: &'static str, path: PathBuf) -> Self {
        Self { by, path }
    }

    /// The file that a variable names.
    #[must_use]
    pub fn of_variable(name: &'static str) -> Option<Self> {
        path_variable(name).map(|path| Self { by: name, path })
    }

    /// Reads the file as text. It may have 1 MB.
    ///
    /// # Errors
    ///
    /// [`Error::Config`] if it cannot be read.
    pub fn read(&self) -> Result<String> {
        decode(self.all()?).map_err(|problem| self.fault(&problem))
    }

    /// Reads certificates, beside which comments may have any encoding.
    #[cfg(feature = "tls-rustls")]
    pub(crate) fn read_pem(&self) -> Result<String> {
        let bytes = self.all()?;
        // With zeros it is UTF-16.
        if bytes.contains(&0) {
            return decode(bytes).map_err(|problem| self.fault(&problem));
        }
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    fn all(&self) -> Result<Vec<u8>> {
        let bytes = self.bytes().map_err(|error| self.fault(&error.to_string()))?;
        if bytes.len() as u64 > LONGEST {
            return Err(self.fault("it has more than 1 MB"));
        }
        Ok(bytes)
    }

    fn bytes(&self) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        // One more byte tells that there are too many. Some files have no length, and no end.
        File::open(&self.path)?.take(LONGEST + 1).read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    fn fault(&self, problem: &str) -> Error {
        let Self { by, path } = self;
        Error::config(format!("{by}: cannot read {}: {problem}", redact(&path.to_string_lossy())))
    }
}

const LONGEST: u64 = 1_000_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_cannot_be_read_is_named() {
        for (path, words) in [("/dev/zero", "1 MB"), ("/there/is/none", "")] {
            let said = NamedFile::new("--file", path.into()).read().unwrap_err().to_string();
            assert!(["--file", path, words].iter().all(|words| said.contains(words)), "{said}");
        }
    }
}
