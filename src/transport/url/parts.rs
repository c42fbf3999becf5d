//! The syntax of a URL: its scheme, its components, and the validation of hosts, ports and names.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use redis::ConnectionAddr;

use super::{
    AMBIGUOUS_PASSWORD, BAD_PORT, MISSING_BRACKETS, UNENCODED_AT, UNEXPECTED_COMMA, UrlError,
    is_database, split_optional,
};

/// Longer text is not treated as a parameter name, and so never appears in a message.
const MAX_PARAM_NAME_LEN: usize = 32;

/// The maximum length of a DNS name.
const MAX_HOST_LEN: usize = 253;

pub(super) const DEFAULT_PORT: u16 = 6379;
const SENTINEL_PORT: u16 = 26379;

/// The components after `://`.
#[derive(Debug)]
pub(super) struct Parts<'a> {
    pub(super) authority: &'a str,
    pub(super) path: &'a str,
    query: Option<&'a str>,
    pub(super) fragment: Option<&'a str>,
}

impl<'a> Parts<'a> {
    pub(super) fn split(rest: &'a str) -> Self {
        let (rest, fragment) = split_optional(rest, '#');
        let (rest, query) = split_optional(rest, '?');
        let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        Self { authority, path, query, fragment }
    }

    /// Splits the authority into the credentials, if any, and the address. A second `@`, or one after the authority, is
    /// an error: part of the credentials was not percent-encoded, so it is unclear where they end.
    pub(super) fn credentials(&self) -> Result<(Option<&'a str>, &'a str), UrlError> {
        let tail = [Some(self.path), self.query, self.fragment];
        if tail.into_iter().flatten().any(|part| part.contains('@')) {
            return Err(UrlError::new(UNENCODED_AT));
        }
        match self.authority.split_once('@') {
            Some((_, address)) if address.contains('@') => Err(UrlError::new(UNENCODED_AT)),
            Some((credentials, address)) => Ok((Some(credentials), address)),
            None if self.may_truncate_password() => Err(UrlError::new(AMBIGUOUS_PASSWORD)),
            None => Ok((None, self.authority)),
        }
    }

    /// Whether the query or fragment may be the rest of a password that contains an unencoded `?` or `#`. The apparent
    /// `host:port` would then really be the user and the start of that password.
    fn may_truncate_password(&self) -> bool {
        let is_suspicious = |text: &str| !text.is_empty() && !is_param_name(text);
        let is_number = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
        let has_suspicious_query = self.parameters().any(|(name, value)| match value {
            Some(value) => is_suspicious(name) && value.contains(':') || name.is_empty(),
            None => is_suspicious(name),
        });
        has_suspicious_query
            || self.fragment.is_some_and(|text| is_suspicious(text) && !is_number(text))
    }

    /// The names and values of the query parameters.
    pub(super) fn parameters(&self) -> impl Iterator<Item = (&'a str, Option<&'a str>)> {
        let parts = self.query.unwrap_or_default().split('&').filter(|part| !part.is_empty());
        parts.map(|part| split_optional(part, '='))
    }

    /// Whether the query consists only of well-formed `name=value` pairs.
    pub(super) fn has_valid_query(&self) -> bool {
        self.parameters().all(|(name, value)| value.is_some() && is_param_name(name))
    }
}

/// Whether `name` is a plausible parameter name, and therefore safe to include in a message.
pub(super) fn is_param_name(name: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphabetic() || matches!(c, '_' | '-');
    !name.is_empty() && name.len() <= MAX_PARAM_NAME_LEN && name.chars().all(is_allowed)
}

/// Host and port.
pub(super) struct HostAndPort {
    pub(super) host: String,
    pub(super) port: u16,
}

impl HostAndPort {
    pub(super) fn parse(text: &str, default_port: u16) -> Result<Self, UrlError> {
        let (host, tail) = match text.strip_prefix('[') {
            Some(text) => {
                let Some((host, tail)) = text.split_once(']') else { return Err(MISSING_BRACKETS) };
                let address: Ipv6Addr = host.parse().map_err(|_| MISSING_BRACKETS)?;
                (address.to_string(), tail)
            }
            None if text.parse::<Ipv6Addr>().is_ok() => return Err(MISSING_BRACKETS),
            None => {
                let (host, tail) = text.split_at(text.find(':').unwrap_or(text.len()));
                (host.to_owned(), tail)
            }
        };
        if host.is_empty() {
            return Err(UrlError::new("its host is missing"));
        }
        let port = match tail {
            "" => default_port,
            tail => tail.strip_prefix(':').and_then(parse_port).ok_or_else(|| {
                UrlError::new(if text.contains(',') { UNEXPECTED_COMMA } else { BAD_PORT })
            })?,
        };
        Self { host, port }.validate()
    }

    pub(super) fn into_addr(self, security: Security) -> ConnectionAddr {
        let Self { host, port } = self;
        match security {
            Security::Plain => ConnectionAddr::Tcp(host, port),
            Security::Tls => {
                ConnectionAddr::TcpTls { host, port, insecure: false, tls_params: None }
            }
        }
    }

    fn validate(self) -> Result<Self, UrlError> {
        match self.host.parse::<IpAddr>() {
            Ok(address) if address.is_unspecified() => Err(UrlError::new(
                "0.0.0.0 and [::] are only for listening; use the server's address",
            )),
            Ok(_) => Ok(self),
            Err(_) if self.host.len() > MAX_HOST_LEN => Err(UrlError::from(format!(
                "its host has {} characters, but a host name can have at most {MAX_HOST_LEN}",
                self.host.len()
            ))),
            Err(_) if is_host(&self.host) => Ok(self),
            Err(_) if self.host.contains(',') => Err(UrlError::new(UNEXPECTED_COMMA)),
            Err(_) => {
                Err(UrlError::new("its host has characters that are not allowed in host names"))
            }
        }
    }
}

/// Whether `text` is a plausible host name or IPv4 address.
pub(super) fn is_host(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_');
    (1..=MAX_HOST_LEN).contains(&text.len())
        && (text.bytes().all(is_allowed) || text.parse::<Ipv4Addr>().is_ok())
}

/// Parses a port from 1 to 65535. Unlike `str::parse`, rejects a leading `+`.
pub(super) fn parse_port(digits: &str) -> Option<u16> {
    let is_number = digits.bytes().all(|byte| byte.is_ascii_digit());
    digits.parse().ok().filter(|port| is_number && *port != 0)
}

/// The meaning of a URL's scheme: the kind of deployment, and whether it uses TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scheme {
    Standalone(Security),
    Socket,
    Cluster(Security),
    Sentinel(Security),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Security {
    Plain,
    Tls,
}

impl Scheme {
    pub(super) fn parse(scheme: &str) -> Option<Self> {
        let scheme = scheme.to_ascii_lowercase();
        let (name, kind) = split_optional(&scheme, '-');
        let security = match name {
            "redis" | "valkey" => Security::Plain,
            "rediss" | "valkeys" => Security::Tls,
            "redis+unix" | "valkey+unix" | "unix" => return kind.is_none().then_some(Self::Socket),
            _ => return None,
        };
        match kind {
            None => Some(Self::Standalone(security)),
            Some("cluster") => Some(Self::Cluster(security)),
            Some("sentinel") => Some(Self::Sentinel(security)),
            Some(_) => None,
        }
    }

    pub(super) const fn is_tls(self) -> bool {
        use Security::Tls;
        matches!(self, Self::Standalone(Tls) | Self::Cluster(Tls) | Self::Sentinel(Tls))
    }

    pub(super) const fn default_port(self) -> u16 {
        if matches!(self, Self::Sentinel(_)) { SENTINEL_PORT } else { DEFAULT_PORT }
    }

    /// Splits the address list of a Cluster or Sentinel URL. Other schemes have a single address.
    pub(super) fn addresses(self, text: &str) -> impl Iterator<Item = &str> {
        let is_list = matches!(self, Self::Cluster(_) | Self::Sentinel(_));
        text.split(move |c: char| is_list && c == ',')
    }

    /// Whether `path` is valid for this scheme: an optional database, preceded by the master name for Sentinel.
    pub(super) fn is_valid_path(self, path: &str) -> bool {
        match (self, path.strip_prefix('/').map(|path| split_optional(path, '/'))) {
            (Self::Sentinel(_), Some((name, database))) => {
                is_master_name(name) && is_database(database.unwrap_or_default())
            }
            _ => is_database(path),
        }
    }
}

/// Whether `name` is a valid Sentinel master name.
pub(super) fn is_master_name(name: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
    !name.is_empty() && name.chars().all(is_allowed)
}
