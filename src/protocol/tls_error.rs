//! Why a connection with TLS is not trusted, in words. The libraries tell it to programmers.

use std::borrow::Cow;

use redis::RedisError;

#[cfg(feature = "tls-rustls")]
pub(crate) use self::of_rustls::distrust;

/// Why a connection is not trusted. `None`: it failed for another reason.
#[cfg(not(feature = "tls-rustls"))]
pub(crate) const fn distrust(_: &RedisError) -> Option<Cow<'static, str>> {
    None
}

#[cfg(feature = "tls-rustls")]
mod of_rustls {
    use std::{error::Error as StdError, io, sync::Arc};

    use redis::ErrorKind;
    use rustls::{AlertDescription, CertificateError, Error, pki_types::InvalidDnsNameError};

    use super::{Cow, RedisError};

    /// Why a connection is not trusted. `None`: it failed for another reason.
    pub(crate) fn distrust(error: &RedisError) -> Option<Cow<'static, str>> {
        let cause = error.source()?.downcast_ref::<Arc<dyn StdError + Send + Sync>>()?;
        if let Some(broken) = cause.downcast_ref::<io::Error>() {
            return match broken.get_ref()?.downcast_ref()? {
                Error::InvalidCertificate(fault) => Some(of_server(fault)),
                Error::AlertReceived(alert) => of_us(*alert).map(Cow::Borrowed),
                _ => None,
            };
        }
        // Before the connection began, the library reads what the system trusts, whether or not that is needed.
        let is_about_the_store = cause.is::<Error>()
            || error.kind() == ErrorKind::Io && !cause.is::<InvalidDnsNameError>();
        is_about_the_store.then(|| {
            format!(
                "the certificates that this system trusts cannot be read ({cause}); set SSL_CERT_FILE to a good PEM file"
            )
            .into()
        })
    }

    /// What is wrong with a server's certificate.
    fn of_server(fault: &CertificateError) -> Cow<'static, str> {
        use CertificateError as Fault;
        Cow::Borrowed(match fault {
            Fault::UnknownIssuer => {
                "the server's certificate comes from an authority that is not trusted here"
            }
            Fault::Expired | Fault::ExpiredContext { .. } => "the server's certificate has expired",
            Fault::NotValidYet | Fault::NotValidYetContext { .. } => {
                "the server's certificate is not valid yet"
            }
            Fault::NotValidForNameContext { expected, presented } => {
                let expected = expected.to_str();
                return if presented.is_empty() {
                    format!("the server's certificate names no host; it needs the subjectAltName {expected}")
                } else {
                    let presented: Vec<_> = presented.iter().map(|name| plain(name)).collect();
                    let presented = presented.join(", ");
                    format!("the server's certificate is for {presented} and not for {expected}")
                }
                .into();
            }
            fault => match fault.to_string() {
                said if said.contains("CaUsedAsEndEntity") => {
                    "the server's certificate is an authority's; give the server one that the authority has signed"
                }
                said if said.contains("UnsupportedCertVersion") => {
                    "the server's certificate has an old format; make one of version 3, with a subjectAltName"
                }
                said => return format!("the server's certificate is refused: {said}").into(),
            },
        })
    }

    /// What a server finds wrong with our certificate.
    const fn of_us(alert: AlertDescription) -> Option<&'static str> {
        use AlertDescription as Alert;
        match alert {
            Alert::CertificateRequired => {
                Some("the server asks for a client certificate, and none was given")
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

    /// A name as people write it: `DnsName("a.example")` comes from the library, and the rest from the server.
    fn plain(name: &str) -> String {
        let inner = name.split_once('(').and_then(|(_, rest)| rest.strip_suffix(')'));
        let inner = inner.unwrap_or(name).trim_matches('"');
        inner.chars().filter(|c| !c.is_control()).take(LONGEST_SHOWN).collect()
    }

    const LONGEST_SHOWN: usize = 100;
}

#[cfg(all(test, feature = "tls-rustls"))]
mod tests {
    use std::{io, sync::Arc};

    use redis::{ErrorKind, RedisError};
    use rustls::{AlertDescription, CertificateError, Error, OtherError, pki_types::ServerName};

    use super::distrust;

    /// As a handshake fails.
    fn told(error: Error) -> Option<String> {
        let error = io::Error::new(io::ErrorKind::InvalidData, error);
        distrust(&RedisError::from(error)).map(Into::into)
    }

    #[test]
    fn what_a_certificate_lacks_is_told_in_words() {
        let not_for = |presented: &[&str]| CertificateError::NotValidForNameContext {
            expected: ServerName::try_from("10.0.0.5").unwrap(),
            presented: presented.iter().map(|name| (*name).to_owned()).collect(),
        };
        let other = |name: &'static str| {
            CertificateError::Other(OtherError(Arc::new(io::Error::other(name))))
        };
        for (fault, words) in [
            (not_for(&[]), "names no host; it needs the subjectAltName 10.0.0.5"),
            (
                not_for(&["DnsName(\"a.example\")", "IpAddress(10.0.0.1)"]),
                "is for a.example, 10.0.0.1 and not for 10.0.0.5",
            ),
            (not_for(&["DnsName(\"\u{1b}[2J\")"]), "is for [2J and not for"),
            (CertificateError::UnknownIssuer, "an authority that is not trusted here"),
            (CertificateError::Expired, "has expired"),
            (CertificateError::BadSignature, "is refused: "),
            (other("CaUsedAsEndEntity"), "is an authority's"),
            (other("UnsupportedCertVersion"), "make one of version 3"),
        ] {
            let told = told(Error::InvalidCertificate(fault)).unwrap();
            assert!(told.contains(words), "{told}");
        }
        let wanted = told(Error::AlertReceived(AlertDescription::CertificateRequired));
        assert!(wanted.unwrap().contains("asks for a client certificate"));
    }

    #[test]
    fn a_fault_before_the_connection_is_the_systems() {
        let error = Error::InvalidCertificate(CertificateError::BadEncoding);
        let told = distrust(&RedisError::from(error)).unwrap();
        assert!(told.contains("this system trusts") && told.contains("SSL_CERT_FILE"), "{told}");
    }

    #[test]
    fn other_failures_are_no_distrust() {
        assert_eq!(told(Error::AlertReceived(AlertDescription::CloseNotify)), None);
        for error in [
            RedisError::from(io::Error::from(io::ErrorKind::ConnectionRefused)),
            RedisError::from(io::Error::other("certificate")),
            RedisError::from((ErrorKind::Io, "broken")),
            RedisError::from((ErrorKind::AuthenticationFailed, "refused")),
        ] {
            assert_eq!(distrust(&error), None, "{error}");
        }
    }
}
