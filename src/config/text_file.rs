//! Reads the text of certificate files, and of the command's nodes file.

use std::{
    fs::File,
    io::{self, Read},
};

use encoding_rs::UTF_8;

use super::{NamedFile, redact};
use crate::error::{Error, Result};

const MAX_FILE_BYTES: u64 = 1_000_000;

/// Decodes UTF-8, or UTF-16 with a byte order mark. Returns `None` for invalid text, and for text with a NUL.
#[must_use]
pub fn decode(bytes: &[u8]) -> Option<String> {
    let (text, _, is_invalid) = UTF_8.decode(bytes);
    (!is_invalid && !text.contains('\0')).then(|| text.into_owned())
}

impl NamedFile {
    /// Reads the file as text, up to a limit of 1 MB.
    ///
    /// # Errors
    ///
    /// [`Error::Config`] if the file cannot be read or decoded, or is too large.
    pub fn read(&self) -> Result<String> {
        let text = decode(&self.read_within_limit()?);
        text.ok_or_else(|| self.read_error("it is not valid text; save it as UTF-8"))
    }

    /// Reads a PEM file. Decoding is lossy, because comments between the PEM blocks may be in any encoding.
    pub(crate) fn read_pem(&self) -> Result<String> {
        let bytes = self.read_within_limit()?;
        let (text, ..) = UTF_8.decode(&bytes);
        if text.contains('\0') {
            return Err(self.read_error(
                "it is not valid text; save it as PEM, which `openssl x509 -inform der` does for DER, and \
                 `openssl pkey -inform der` for a key",
            ));
        }
        Ok(text.into_owned())
    }

    /// Reads the file, and fails if it is larger than `MAX_FILE_BYTES`.
    fn read_within_limit(&self) -> Result<Vec<u8>> {
        let bytes = self.read_bytes().map_err(|error| self.read_error(&error.to_string()))?;
        if bytes.len() as u64 > MAX_FILE_BYTES {
            return Err(self.read_error("it is larger than 1 MB"));
        }
        Ok(bytes)
    }

    fn read_bytes(&self) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        // Read one byte past the limit to detect an oversized file. Pipes and devices have no size in their metadata.
        File::open(&self.path)?.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    fn read_error(&self, problem: &str) -> Error {
        let Self { setting, path } = self;
        Error::config(format!(
            "{setting}: cannot read {}: {problem}",
            redact(&path.to_string_lossy())
        ))
    }
}

#[cfg(test)]
mod tests {
    use proptest::{prelude::*, test_runner::RngSeed};

    use super::*;

    fn utf16(text: &str, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(to_bytes).collect()
    }

    fn read_pem(bytes: &[u8]) -> Result<String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, bytes).unwrap();
        NamedFile::new("--file", file.path().into()).read_pem()
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn text_round_trips_through_utf8_and_utf16(text in "[^\0\u{feff}]{0,20}") {
            let marked = format!("\u{feff}{text}");
            for bytes in [text.clone().into(), utf16(&marked, u16::to_le_bytes), utf16(&marked, u16::to_be_bytes), marked.into()] {
                prop_assert_eq!(decode(&bytes), Some(text.clone()));
            }
        }
    }

    #[test]
    fn decode_rejects_invalid_text_and_nul() {
        for bytes in [&b"a\0b\0"[..], b"gr\xfcn", b"\xff\xfe\x00\xd8", b"\xff\xfe\0\0a\0\0\0"] {
            assert_eq!(decode(bytes), None, "{bytes:?}");
        }
    }

    #[test]
    fn pem_file_may_have_comments_in_any_encoding_but_no_nul() {
        assert!(read_pem(b"# gr\xfcn\n-----BEGIN").unwrap().ends_with("\n-----BEGIN"));
        assert_eq!(read_pem(&utf16("\u{feff}-----BEGIN", u16::to_le_bytes)).unwrap(), "-----BEGIN");
        let message = read_pem(b"\x30\x82\x01\x00").unwrap_err().to_string();
        assert!(message.contains("--file") && message.contains("save it as PEM"), "{message}");
    }

    #[test]
    fn file_read_error_names_setting_and_path() {
        for (path, expected) in [("/dev/zero", "1 MB"), ("/there/is/none", "")] {
            let message = NamedFile::new("--file", path.into()).read().unwrap_err().to_string();
            assert!(
                ["--file", path, expected].iter().all(|expected| message.contains(expected)),
                "{message}"
            );
        }
    }
}
