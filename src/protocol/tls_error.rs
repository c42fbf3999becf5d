//! Turns certificate errors into messages for operators. The messages of rustls and redis-rs are aimed at programmers.

use std::borrow::Cow;

use redis::RedisError;

#[cfg(feature = "tls-rustls")]
pub(crate) use self::with_rustls::describe_tls_error;

/// How `io::Error` prints `ENFILE` and `EMFILE`. For a cluster, redis-rs passes on only the text of an error.
const OUT_OF_DESCRIPTORS: [&str; 2] = ["(os error 23)", "(os error 24)"];

/// Follows the message for an unknown issuer. With both of its TLS backends, redis-rs uses rustls with an empty trust store.
pub(super) const UNKNOWN_ISSUER_HINT: &str = if cfg!(all(
    feature = "tls-rustls",
    feature = "tls-native-tls"
)) {
    "; the cause may be that the features `tls-rustls` and `tls-native-tls` are both enabled, which makes redis-rs ignore \
     the system's trust store: enable only one"
} else {
    ""
};

/// Whether the system or the process had no file descriptor left. redis-rs then fails to read the trust store, which is
/// transient and no certificate problem.
pub(super) fn is_out_of_descriptors(error: &RedisError) -> bool {
    let message = error.to_string();
    OUT_OF_DESCRIPTORS.iter().any(|text| message.contains(text))
}

/// Only rustls errors can be described, so without rustls this always returns `None`.
#[cfg(not(feature = "tls-rustls"))]
pub(crate) const fn describe_tls_error(_: &RedisError) -> Option<Cow<'static, str>> {
    None
}

#[cfg(feature = "tls-rustls")]
mod with_rustls {
    use std::{error::Error as StdError, io, sync::Arc};

    use redis::ErrorKind;
    use rustls::{AlertDescription, CertificateError, Error, pki_types::InvalidDnsNameError};

    use super::{Cow, RedisError, UNKNOWN_ISSUER_HINT, is_out_of_descriptors};

    /// Describes a certificate problem. Returns `None` for any other error.
    pub(crate) fn describe_tls_error(error: &RedisError) -> Option<Cow<'static, str>> {
        let cause = error.source()?.downcast_ref::<Arc<dyn StdError + Send + Sync>>()?;
        if let Some(io_error) = cause.downcast_ref::<io::Error>() {
            return match io_error.get_ref()?.downcast_ref()? {
                Error::InvalidCertificate(cert_error) => Some(describe_cert_error(cert_error)),
                Error::AlertReceived(alert) => describe_alert(*alert).map(Cow::Borrowed),
                _ => None,
            };
        }
        // Other TLS errors arise before connecting, when redis-rs loads the system trust store. It does so even if the
        // store is not needed.
        let is_trust_store_error = cause.is::<Error>()
            || error.kind() == ErrorKind::Io && !cause.is::<InvalidDnsNameError>();
        (is_trust_store_error && !is_out_of_descriptors(error)).then(|| {
            format!(
                "the system's CA certificates cannot be read ({cause}); set SSL_CERT_FILE to a valid PEM file"
            )
            .into()
        })
    }

    /// Describes why we rejected the server's certificate.
    fn describe_cert_error(cert_error: &CertificateError) -> Cow<'static, str> {
        use CertificateError as CertError;
        Cow::Borrowed(match cert_error {
            CertError::UnknownIssuer => {
                let cause = "the server's certificate is signed by an untrusted CA";
                return format!("{cause}{UNKNOWN_ISSUER_HINT}").into();
            }
            CertError::Expired | CertError::ExpiredContext { .. } => {
                "the server's certificate has expired"
            }
            CertError::NotValidYet | CertError::NotValidYetContext { .. } => {
                "the server's certificate is not valid yet"
            }
            CertError::NotValidForNameContext { expected, presented } => {
                let expected = expected.to_str();
                return if presented.is_empty() {
                    format!("the server's certificate contains no host name; it needs the subjectAltName {expected}")
                } else {
                    let presented: Vec<_> = presented.iter().map(|name| display_name(name)).collect();
                    let presented = presented.join(", ");
                    format!("the server's certificate is for {presented} and not for {expected}")
                }
                .into();
            }
            cert_error => match cert_error.to_string() {
                message if message.contains("CaUsedAsEndEntity") => {
                    "the server presented a CA certificate; use a server certificate signed by that CA"
                }
                message if message.contains("UnsupportedCertVersion") => {
                    "the server's certificate has an old format; use an X.509 v3 certificate with a subjectAltName"
                }
                message => return format!("the server's certificate is refused: {message}").into(),
            },
        })
    }

    /// Describes an alert with which the server rejects our client certificate, or the lack of one.
    const fn describe_alert(alert: AlertDescription) -> Option<&'static str> {
        use AlertDescription as Alert;
        match alert {
            Alert::CertificateRequired => {
                Some("the server requires a client certificate, and none was given")
            }
            Alert::BadCertificate
            | Alert::UnsupportedCertificate
            | Alert::CertificateRevoked
            | Alert::CertificateExpired
            | Alert::CertificateUnknown
            | Alert::UnknownCA
            | Alert::AccessDenied => Some("the server refused the client certificate"),
            _ => None,
        }
    }

    /// Extracts `a.example` from a name that rustls has formatted as `DnsName("a.example")`. The name comes from the
    /// server and is untrusted, so it is truncated and stripped of control characters.
    fn display_name(name: &str) -> String {
        let inner = name.split_once('(').and_then(|(_, rest)| rest.strip_suffix(')'));
        let inner = inner.unwrap_or(name).trim_matches('"');
        inner.chars().filter(|c| !c.is_control()).take(MAX_NAME_CHARS).collect()
    }

    const MAX_NAME_CHARS: usize = 100;
}

#[cfg(all(test, feature = "tls-rustls"))]
mod tests {
    use std::{io, sync::Arc};

    use redis::{ErrorKind, RedisError};
    use rustls::{AlertDescription, CertificateError, Error, OtherError, pki_types::ServerName};

    use super::describe_tls_error;

    /// Describes `error`, wrapped in an I/O error as it is after a failed handshake.
    fn describe(error: Error) -> Option<String> {
        let error = io::Error::new(io::ErrorKind::InvalidData, error);
        describe_tls_error(&RedisError::from(error)).map(Into::into)
    }

    #[test]
    fn certificate_errors_have_readable_messages() {
        let wrong_name = |presented: &[&str]| CertificateError::NotValidForNameContext {
            expected: ServerName::try_from("10.0.0.5").unwrap(),
            presented: presented.iter().map(|name| (*name).to_owned()).collect(),
        };
        let other = |name: &'static str| {
            CertificateError::Other(OtherError(Arc::new(io::Error::other(name))))
        };
        for (cert_error, expected) in [
            (wrong_name(&[]), "contains no host name; it needs the subjectAltName 10.0.0.5"),
            (
                wrong_name(&["DnsName(\"a.example\")", "IpAddress(10.0.0.1)"]),
                "is for a.example, 10.0.0.1 and not for 10.0.0.5",
            ),
            (wrong_name(&["DnsName(\"\u{1b}[2J\")"]), "is for [2J and not for"),
            (CertificateError::UnknownIssuer, "signed by an untrusted CA"),
            (CertificateError::Expired, "has expired"),
            (CertificateError::BadSignature, "is refused: "),
            (other("CaUsedAsEndEntity"), "presented a CA certificate"),
            (other("UnsupportedCertVersion"), "use an X.509 v3 certificate"),
        ] {
            let message = describe(Error::InvalidCertificate(cert_error)).unwrap();
            assert!(message.contains(expected), "{message}");
        }
        let message = describe(Error::AlertReceived(AlertDescription::CertificateRequired));
        assert!(message.unwrap().contains("requires a client certificate"));
    }

    #[test]
    fn unknown_issuer_names_tls_features_only_if_both_are_enabled() {
        let message = describe(Error::InvalidCertificate(CertificateError::UnknownIssuer)).unwrap();
        assert_eq!(message.contains("both enabled"), cfg!(feature = "tls-native-tls"), "{message}");
    }

    #[test]
    fn error_before_handshake_is_attributed_to_trust_store() {
        let error = Error::InvalidCertificate(CertificateError::BadEncoding);
        let message = describe_tls_error(&RedisError::from(error)).unwrap();
        assert!(
            message.contains("the system's CA certificates") && message.contains("SSL_CERT_FILE"),
            "{message}"
        );
    }

    #[test]
    fn non_certificate_errors_are_not_described() {
        assert_eq!(describe(Error::AlertReceived(AlertDescription::CloseNotify)), None);
        for error in [
            RedisError::from(io::Error::from(io::ErrorKind::ConnectionRefused)),
            RedisError::from(io::Error::other("certificate")),
            RedisError::from((ErrorKind::Io, "broken")),
            RedisError::from((ErrorKind::AuthenticationFailed, "refused")),
        ] {
            assert_eq!(describe_tls_error(&error), None, "{error}");
        }
    }
}
