//! Parses a node's URL into addresses, credentials and a database. A Cluster or Sentinel URL lists several servers of
//! one deployment.
//!
//! The parser of redis-rs is not used, because it silently ignores unknown parts, and can mistake the start of a
//! password that is not percent-encoded for the host. This parser rejects ambiguous URLs, and URLs that request TLS,
//! credentials or a database in an unsupported way. It ignores other unknown parts with a warning. Errors and warnings
//! never include text that may be part of a password.

mod parts;
mod query;

use std::{borrow::Cow, net::IpAddr, path::PathBuf};

use redis::{ConnectionAddr, ConnectionInfo, IntoConnectionInfo, RedisConnectionInfo};

use self::{
    parts::{
        DEFAULT_PORT, HostAndPort, Parts, Scheme, Security, is_host, is_master_name, parse_port,
    },
    query::{SettingsBuilder, UrlSettings, percent_decode},
};
use crate::{
    config::redact::{next_setting, redact},
    error::{Error, Result},
    logging, targets,
};

/// Unsupported schemes whose URLs have a well-known structure, so an error can name the host without leaking a secret.
const FOREIGN_SCHEMES: &[&str] = &["http://", "https://", "tcp://"];

const BAD_SCHEME: &str = "it must begin with redis://, as in redis://localhost:6379, or with redis-cluster://, \
                       redis-sentinel:// or redis+unix:// (a socket); for TLS, use rediss://, rediss-cluster:// or \
                       rediss-sentinel://";

const QUOTES: [char; 2] = ['"', '\''];

const QUOTED_URL: &str =
    "it has quotes around it; remove them, or write one pair around the whole list";

const UNENCODED_AT: &str = "it has an unexpected @; in user and password, percent-encode special characters: # as %23, / as %2F, ? as %3F, @ as %40, : as %3A, % as %25";

const AMBIGUOUS_PASSWORD: &str = "the text after # or ? may be part of a password; in a password, write # as %23 and \
                                  ? as %3F, and put an @ before the host";

const UNEXPECTED_COMMA: &str = "it has a comma; each node needs its own URL (only clusters and Sentinels list several servers: \
                        redis-cluster://host1:7000,host2:7000 and \
                        redis-sentinel://host1:26379,host2:26379/mymaster, or \
                        rediss-cluster:// and rediss-sentinel:// for TLS)";

const NOT_SINGLE_SERVER: &str =
    "use the URL of a single server here: redis://host:port, or rediss:// for TLS";

const BAD_PORT: &str =
    "its port must be a number from 1 to 65535; put an @ after user and password";

const TLS_DISABLED: &str = "TLS needs the feature `tls-rustls` or `tls-native-tls` of redlatch";

const MISSING_BRACKETS: UrlError =
    UrlError::new("an IPv6 address needs brackets, as in redis://[::1]:6379");

const BAD_MASTER_NAME: &str = "the name of the master (letters, digits and . - _) must follow the Sentinels, \
                                      as in redis-sentinel://host1:26379,host2:26379/mymaster (rediss-sentinel:// for TLS)";

/// The deployment that a URL describes.
#[derive(Debug)]
pub(super) enum Target {
    Standalone(ConnectionInfo),
    /// The seed servers of a cluster.
    Cluster(Vec<ConnectionInfo>),
    /// The Sentinels to query for `master_name`. `settings` apply to the master.
    Sentinel {
        sentinels: Vec<ConnectionInfo>,
        master_name: String,
        settings: RedisConnectionInfo,
    },
}

/// Parses a URL, and logs a warning for each part that has no effect.
pub(super) fn parse(url: &str) -> Result<Target> {
    let (target, lacks_password) = parse_node(url)?;
    if lacks_password {
        warn_about_missing_password(&target.name());
    }
    Ok(target)
}

/// Like [`parse`], for a URL to which a credentials provider may be added later. Returns whether it has a user but no
/// password, instead of logging that.
pub(super) fn parse_node(url: &str) -> Result<(Target, bool)> {
    let url = url.trim();
    let (target, ignored) = parse_target(url).map_err(|error| {
        let is_quoted = url.starts_with(QUOTES) || url.ends_with(QUOTES);
        let error = if is_quoted { UrlError::new(QUOTED_URL) } else { error };
        error.into_error(url)
    })?;
    let mut lacks_password = false;
    for part in ignored {
        if part == USER_WITHOUT_PASSWORD {
            lacks_password = true;
        } else {
            warn_about_part(&target.name(), &part);
        }
    }
    Ok((target, lacks_password))
}

/// Logs that the URL of `node` has a user but no password.
pub(crate) fn warn_about_missing_password(node: &str) {
    warn_about_part(node, USER_WITHOUT_PASSWORD);
}

fn warn_about_part(node: &str, part: &str) {
    logging::warn!(target: targets::NODE, %node, %part, "a part of the URL has no effect");
}

const USER_WITHOUT_PASSWORD: &str =
    "username without a password (for a password alone, write `redis://:PASSWORD@host`)";

/// Descriptions of the parts of a URL that have no effect. They contain no secrets.
type IgnoredParts = Vec<Cow<'static, str>>;

impl Target {
    fn name(&self) -> String {
        match self {
            Self::Standalone(info) => name(info.addr()),
            Self::Cluster(servers) => names(servers),
            Self::Sentinel { sentinels, master_name, .. } => {
                format!("{}/{master_name}", names(sentinels))
            }
        }
    }
}

/// Parses the URLs of a deployment's servers. Each must name a single TCP server.
fn parse_servers<U: AsRef<str>>(urls: impl IntoIterator<Item = U>) -> Result<Vec<ConnectionInfo>> {
    urls.into_iter().map(|url| tcp_server(parse(url.as_ref())?, url.as_ref())).collect()
}

/// Like [`parse_servers`], but treats a user without a password as [`parse_node`] does.
pub(crate) fn parse_seed_servers<U: AsRef<str>>(
    urls: impl IntoIterator<Item = U>,
) -> Result<(Vec<ConnectionInfo>, bool)> {
    let (mut servers, mut any_lacks_password) = (Vec::new(), false);
    for url in urls {
        let (target, lacks_password) = parse_node(url.as_ref())?;
        servers.push(tcp_server(target, url.as_ref())?);
        any_lacks_password |= lacks_password;
    }
    Ok((servers, any_lacks_password))
}

fn tcp_server(target: Target, url: &str) -> Result<ConnectionInfo> {
    match target {
        Target::Standalone(info) if !matches!(info.addr(), ConnectionAddr::Unix(_)) => Ok(info),
        _ => Err(UrlError::new(NOT_SINGLE_SERVER).into_error(url.trim())),
    }
}

/// Parses the URLs of Sentinels. There must be at least one, and none may select a database.
pub(crate) fn parse_sentinels<U: AsRef<str>>(
    urls: impl IntoIterator<Item = U>,
) -> Result<Vec<ConnectionInfo>> {
    let sentinels = parse_servers(urls)?;
    if sentinels.is_empty() {
        return Err(Error::config("a Sentinel node needs the URL of at least one Sentinel"));
    }
    match sentinels.iter().find(|sentinel| sentinel.redis_settings().db() != 0) {
        Some(sentinel) => Err(Error::config(format!(
            "the URL of Sentinel {} selects a database, but Sentinels have none; select the master's database as in \
             redis-sentinel://host1,host2/mymaster/3 (rediss-sentinel:// for TLS)",
            name(sentinel.addr())
        ))),
        None => Ok(sentinels),
    }
}

pub(crate) fn check_master_name(name: &str) -> Result<()> {
    if is_master_name(name) { Ok(()) } else { Err(Error::config(BAD_MASTER_NAME)) }
}

/// The names of the servers, separated by commas.
pub(super) fn names(servers: &[ConnectionInfo]) -> String {
    let names: Vec<_> = servers.iter().map(|server| name(server.addr())).collect();
    names.join(",")
}

/// The name of an address: `host:port`, with brackets around an IPv6 address, or the path of a socket.
pub(super) fn name(address: &ConnectionAddr) -> String {
    match address {
        ConnectionAddr::Tcp(host, port) | ConnectionAddr::TcpTls { host, port, .. } => {
            host_and_port(host, *port)
        }
        address => address.to_string(),
    }
}

pub(super) fn host_and_port(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// The addresses in a node's name (a socket path, or `host:port,...` with an optional `/master-name`), normalized for
/// comparison. Each Sentinel address includes the master name, because one Sentinel can monitor several masters.
pub(crate) fn canonical_addresses(name: &str) -> Vec<Cow<'_, str>> {
    if name.starts_with('/') {
        return vec![name.into()];
    }
    let (addresses, master) = split_optional(name, '/');
    let addresses = addresses.split(',').map(canonical_address);
    match master {
        Some(master) => addresses.map(|address| format!("{address}/{master}").into()).collect(),
        None => addresses.collect(),
    }
}

/// Normalizes `host:port`: lowercases a host name and strips its trailing dot, or converts an IPv4-mapped address.
fn canonical_address(name: &str) -> Cow<'_, str> {
    let Some((host, port)) = name.rsplit_once(':') else { return name.into() };
    let address = host.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>();
    let host = match address {
        Ok(address) => address.to_canonical().to_string(),
        Err(_) => host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase(),
    };
    format!("{host}:{port}").into()
}

/// What is wrong with a URL and how to fix it. Never contains a part of the URL that may be secret.
#[derive(Debug)]
struct UrlError(Cow<'static, str>);

impl UrlError {
    const fn new(reason: &'static str) -> Self {
        Self(Cow::Borrowed(reason))
    }

    /// Builds the configuration error, which names the node if that is safe.
    fn into_error(self, url: &str) -> Error {
        let Self(reason) = self;
        Error::config(match safe_location(url) {
            Some(location) => format!("the URL of node {location} is not usable: {reason}"),
            None => format!("a node's URL is not usable: {reason}"),
        })
    }
}

impl From<String> for UrlError {
    fn from(reason: String) -> Self {
        Self(reason.into())
    }
}

fn parse_target(url: &str) -> Result<(Target, IgnoredParts), UrlError> {
    let Some((scheme, rest)) = url.split_once("://") else { return Err(missing_scheme_error(url)) };
    if url.contains(|c: char| c.is_whitespace() || c.is_control()) {
        return Err(UrlError::new(
            "it contains a space or a control character; write a space as %20",
        ));
    }
    match Scheme::parse(scheme) {
        Some(Scheme::Standalone(security)) => parse_standalone(rest, security),
        Some(Scheme::Socket) => parse_socket(rest),
        Some(Scheme::Cluster(security)) => parse_cluster(rest, security),
        Some(Scheme::Sentinel(security)) => parse_sentinel(rest, security),
        None => Err(UrlError::new(BAD_SCHEME)),
    }
}

/// Builds a `ConnectionInfo`. Fails if this build or platform does not support the kind of address.
fn build_connection_info(
    address: ConnectionAddr,
    settings: RedisConnectionInfo,
) -> Result<ConnectionInfo, UrlError> {
    if !address.is_supported() {
        return Err(UrlError::new(match address {
            ConnectionAddr::TcpTls { .. } => TLS_DISABLED,
            _ => "this system does not support Unix sockets",
        }));
    }
    let info = address.into_connection_info();
    let info = info.map_err(|error| UrlError::from(error.category().to_owned()))?;
    Ok(info.set_redis_settings(settings))
}

/// The error for a URL without a scheme. The input is echoed in a suggested fix only if it is clearly `host:port`.
fn missing_scheme_error(url: &str) -> UrlError {
    match url.rsplit_once(':') {
        Some((host, digits)) if is_host(host) && parse_port(digits).is_some() => {
            UrlError::from(format!("it has no scheme; write redis://{url}"))
        }
        _ => UrlError::new(BAD_SCHEME),
    }
}

/// The addresses in an invalid URL, or `None` if showing them might leak a password. In `redis://ann:7#x`, for example,
/// `ann:7` may be a user and the start of a password. So unless credentials with an `@` precede the addresses, the rest
/// of the URL must be well-formed.
fn safe_location(url: &str) -> Option<String> {
    let (scheme, rest) = url.split_once("://")?;
    let parts = Parts::split(rest);
    let scheme = Scheme::parse(scheme);
    // With an unknown scheme, any part of the text may be a secret.
    if scheme.is_none() && !FOREIGN_SCHEMES.iter().any(|prefix| url.starts_with(prefix)) {
        return None;
    }
    if scheme == Some(Scheme::Socket) {
        return rest.starts_with('/').then(|| redact(parts.path));
    }
    // The text may run on into another `NAME=value` setting, as when several lines of an env file end up in one value.
    // If that setting contains an `@`, the possibly secret text after the `@` would be mistaken for the host.
    if next_setting(rest).is_some_and(|index| rest[index..].contains('@')) {
        return None;
    }
    let scheme = scheme.unwrap_or(Scheme::Standalone(Security::Plain));
    let (credentials, addresses) = parts.credentials().ok()?;
    let is_unambiguous =
        parts.fragment.is_none() && scheme.is_valid_path(parts.path) && parts.has_valid_query();
    if credentials.is_none() && !is_unambiguous {
        return None;
    }
    let display = |address| safe_address(address, scheme.default_port());
    let display: Option<Vec<_>> = scheme.addresses(addresses).map(display).collect();
    display.map(|display| display.join(","))
}

/// Formats an address for an error message. Returns `None` if it is not clearly an address.
fn safe_address(address: &str, default_port: u16) -> Option<String> {
    match HostAndPort::parse(address, default_port) {
        Ok(HostAndPort { host, port }) => Some(host_and_port(&host, port)),
        // If only the port is out of range, show the host.
        Err(_) => {
            let (host, digits) = address.rsplit_once(':')?;
            let is_number = digits.bytes().all(|byte| byte.is_ascii_digit());
            (is_host(host) && is_number).then(|| host.to_owned())
        }
    }
}

/// Splits at the first `separator`. The second part is `None` if there is no separator.
fn split_optional(text: &str, separator: char) -> (&str, Option<&str>) {
    text.split_once(separator).map_or((text, None), |(before, after)| (before, Some(after)))
}

/// Parses `user:password@host:port/database?parameters`.
fn parse_standalone(rest: &str, security: Security) -> Result<(Target, IgnoredParts), UrlError> {
    let parts = Parts::split(rest);
    let (credentials, address) = parts.credentials()?;
    let address = HostAndPort::parse(address, DEFAULT_PORT)?;
    let mut builder = SettingsBuilder::new(Scheme::Standalone(security));
    builder.parse_userinfo(credentials.unwrap_or_default())?;
    parse_database(&mut builder, parts.path)?;
    builder.parse_query(&parts)?;
    let UrlSettings { settings, ignored_parts: ignored, .. } = builder.build();
    Ok((Target::Standalone(build_connection_info(address.into_addr(security), settings)?), ignored))
}

/// Parses the database number in `path`, if there is one.
fn parse_database(builder: &mut SettingsBuilder, path: &str) -> Result<(), UrlError> {
    if !is_database(path) {
        return Err(UrlError::new(
            "the path after the host must be a database number, as in redis://host:6379/3",
        ));
    }
    match path.trim_matches('/') {
        "" => Ok(()),
        number => builder.set_database(number).map_err(UrlError::new),
    }
}

/// Parses `/path/of/socket?parameters`.
fn parse_socket(rest: &str) -> Result<(Target, IgnoredParts), UrlError> {
    let parts = Parts::split(rest);
    if !parts.authority.is_empty() || parts.path.is_empty() {
        return Err(UrlError::new(
            "a socket needs three slashes before its path, and user and password as parameters: \
             redis+unix:///run/redis.sock?user=USER&pass=PASSWORD",
        ));
    }
    let path = PathBuf::from(percent_decode(parts.path)?);
    let mut builder = SettingsBuilder::new(Scheme::Socket);
    builder.parse_query(&parts)?;
    let UrlSettings { settings, ignored_parts: ignored, .. } = builder.build();
    Ok((Target::Standalone(build_connection_info(ConnectionAddr::Unix(path), settings)?), ignored))
}

/// Whether `path` is empty or a database number, ignoring slashes at either end.
fn is_database(path: &str) -> bool {
    path.trim_matches('/').bytes().all(|byte| byte.is_ascii_digit())
}

/// Parses `user:password@host:port,host:port/database?parameters`.
fn parse_cluster(rest: &str, security: Security) -> Result<(Target, IgnoredParts), UrlError> {
    let parts = Parts::split(rest);
    let (addresses, mut builder) = parse_server_list(&parts, Scheme::Cluster(security))?;
    parse_database(&mut builder, parts.path)?;
    builder.parse_query(&parts)?;
    if builder.skips_client_info() {
        return Err(UrlError::new(
            "the parameter `client_info`: connections to a cluster always send it",
        ));
    }
    let UrlSettings { settings, ignored_parts: ignored, .. } = builder.build();
    Ok((Target::Cluster(connection_infos(addresses, security, &settings)?), ignored))
}

/// Parses `user:password@host:port,host:port/master-name/database?parameters`. The credentials are the master's.
fn parse_sentinel(rest: &str, security: Security) -> Result<(Target, IgnoredParts), UrlError> {
    let parts = Parts::split(rest);
    let (addresses, mut builder) = parse_server_list(&parts, Scheme::Sentinel(security))?;
    let (name, database) = split_optional(parts.path.trim_start_matches('/'), '/');
    let master_name = percent_decode(name)?;
    if !is_master_name(&master_name) {
        return Err(UrlError::new(BAD_MASTER_NAME));
    }
    parse_database(&mut builder, database.unwrap_or_default())?;
    builder.parse_query(&parts)?;
    let UrlSettings { settings, sentinel_settings, ignored_parts: ignored } = builder.build();
    let sentinels = connection_infos(addresses, security, &sentinel_settings)?;
    Ok((Target::Sentinel { sentinels, master_name, settings }, ignored))
}

/// Parses the comma-separated addresses, and the credentials before them.
fn parse_server_list(
    parts: &Parts<'_>,
    scheme: Scheme,
) -> Result<(Vec<HostAndPort>, SettingsBuilder), UrlError> {
    let (credentials, hosts) = parts.credentials()?;
    let addresses =
        hosts.split(',').map(|address| HostAndPort::parse(address, scheme.default_port()));
    let addresses = addresses.collect::<Result<_, _>>()?;
    let mut builder = SettingsBuilder::new(scheme);
    builder.parse_userinfo(credentials.unwrap_or_default())?;
    Ok((addresses, builder))
}

fn connection_infos(
    addresses: Vec<HostAndPort>,
    security: Security,
    settings: &RedisConnectionInfo,
) -> Result<Vec<ConnectionInfo>, UrlError> {
    let info =
        |address: HostAndPort| build_connection_info(address.into_addr(security), settings.clone());
    addresses.into_iter().map(info).collect()
}

#[cfg(test)]
mod tests;
