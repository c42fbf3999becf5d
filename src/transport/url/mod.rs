//! What a node's URL says: where to connect, as whom, and to which database.
//!
//! It is read here, and not by the client's library, which passes over what it does not know and takes the start of
//! a password that is not encoded for the host. What cannot be read in one way only is refused, and so is what asks
//! for TLS, a login or a database in a way that nobody here understands. Anything else is passed over, with a warning.
//! Neither errors nor warnings repeat anything that may be a part of a password.
//!
//! What the URL of a cluster or of Sentinels says: some servers of one deployment, in one URL.

mod parts;
mod query;

use std::{borrow::Cow, net::IpAddr, path::PathBuf};

use redis::{ConnectionAddr, ConnectionInfo, IntoConnectionInfo, RedisConnectionInfo};

use self::{
    parts::{Authority, DEFAULT_PORT, Parts, Scheme, Security, is_host, is_master_name, port},
    query::{Draft, Parameters, decoded},
};
use crate::{
    config::redact::{next_setting, redact},
    error::{Error, Result},
    targets,
};

/// How URLs begin that were meant otherwise.
const MISTAKEN: &[&str] = &["http://", "https://", "tcp://"];

const SCHEMES: &str = "it must begin with redis://, as in redis://localhost:6379, or with rediss:// (TLS), \
                       redis-cluster://, redis-sentinel:// or redis+unix:// (a socket)";

const QUOTES: [char; 2] = ['"', '\''];

const QUOTED: &str =
    "it has quotes around it; remove them, or write one pair around the whole list";

const ENCODE: &str = "it has an unexpected @; in user and password, percent-encode special characters: # as %23, / as %2F, ? as %3F, @ as %40, : as %3A, % as %25";

const CUT_OFF: &str = "what follows its # or ? may be a part of a password; there, write them as %23 and %3F, and an @ before \
                       the host";

const ONE_EACH: &str = "it has a comma; each node needs its own URL (only clusters and Sentinels list several servers: \
                        redis-cluster://host1:7000,host2:7000 and \
                        redis-sentinel://host1:26379,host2:26379/mymaster)";

const SERVERS: &str =
    "use the URL of a single server here: redis://host:port, or rediss:// for TLS";

const PORT: &str = "its port must be a number from 1 to 65535; put an @ after user and password";

const NO_TLS: &str = "TLS needs the feature `tls-rustls` or `tls-native-tls` of redlatch";

const BRACKETS: UrlFault =
    UrlFault::new("an IPv6 address needs brackets, as in redis://[::1]:6379");

const PERCENT: UrlFault =
    UrlFault::new("a % must be followed by two hexadecimal digits; write a literal % as %25");

const MASTER_NAME: &str = "the name of the master (letters, digits and . - _) must follow the Sentinels, \
                                      as in redis-sentinel://host1:26379,host2:26379/mymaster";

/// What a URL leads to.
#[derive(Debug)]
pub(crate) enum Target {
    Server(ConnectionInfo),
    /// Some of a cluster's servers.
    Cluster(Vec<ConnectionInfo>),
    /// Who knows the master of this name, and what is said to it at first.
    Sentinel {
        sentinels: Vec<ConnectionInfo>,
        master_name: String,
        settings: RedisConnectionInfo,
    },
}

/// Reads a URL.
pub(crate) fn read(url: &str) -> Result<Target> {
    let url = url.trim();
    let (target, ignored) = target(url).map_err(|fault| {
        let is_quoted = url.starts_with(QUOTES) || url.ends_with(QUOTES);
        let fault = if is_quoted { UrlFault::new(QUOTED) } else { fault };
        fault.about(url)
    })?;
    for part in ignored {
        tracing::warn!(
            target: targets::NODE,
            node = %target.name(),
            %part,
            "a part of the URL has no effect"
        );
    }
    Ok(target)
}

/// The parts of a URL that have no effect, in words that hold nothing secret.
type Ignored = Vec<Cow<'static, str>>;

impl Target {
    fn name(&self) -> String {
        match self {
            Self::Server(info) => name(info.addr()),
            Self::Cluster(servers) => names(servers),
            Self::Sentinel { sentinels, master_name, .. } => {
                format!("{}/{master_name}", names(sentinels))
            }
        }
    }
}

/// Reads the URLs of some of a deployment's servers.
pub(crate) fn read_servers<U: AsRef<str>>(
    urls: impl IntoIterator<Item = U>,
) -> Result<Vec<ConnectionInfo>> {
    let read = |url: U| match read(url.as_ref())? {
        Target::Server(info) if !matches!(info.addr(), ConnectionAddr::Unix(_)) => Ok(info),
        _ => Err(UrlFault::new(SERVERS).about(url.as_ref().trim())),
    };
    urls.into_iter().map(read).collect()
}

/// Reads the URLs of Sentinels.
pub(crate) fn read_sentinels<U: AsRef<str>>(
    urls: impl IntoIterator<Item = U>,
) -> Result<Vec<ConnectionInfo>> {
    let sentinels = read_servers(urls)?;
    if sentinels.is_empty() {
        return Err(Error::config("a Sentinel node needs the URL of at least one Sentinel"));
    }
    match sentinels.iter().find(|sentinel| sentinel.redis_settings().db() != 0) {
        Some(sentinel) => Err(Error::config(format!(
            "the URL of Sentinel {} names a database, but Sentinels have none; name the master's as in \
             redis-sentinel://host1,host2/mymaster/3",
            name(sentinel.addr())
        ))),
        None => Ok(sentinels),
    }
}

/// Checks the name of a master.
pub(crate) fn check_master_name(name: &str) -> Result<()> {
    if is_master_name(name) { Ok(()) } else { Err(Error::config(MASTER_NAME)) }
}

/// The names of several addresses.
pub(crate) fn names(servers: &[ConnectionInfo]) -> String {
    let names: Vec<_> = servers.iter().map(|server| name(server.addr())).collect();
    names.join(",")
}

/// The name of an address: `host:port`, with brackets around an IPv6 address, or the path of a socket.
pub(crate) fn name(address: &ConnectionAddr) -> String {
    match address {
        ConnectionAddr::Tcp(host, port) | ConnectionAddr::TcpTls { host, port, .. } => {
            host_and_port(host, *port)
        }
        address => address.to_string(),
    }
}

pub(crate) fn host_and_port(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// The addresses in a name, each in the one spelling that all of its names have. That of Sentinels names the master too:
/// they know several.
pub(crate) fn places(name: &str) -> Vec<Cow<'_, str>> {
    if name.starts_with('/') {
        return vec![name.into()];
    }
    let (addresses, master) = cut(name, '/');
    let addresses = addresses.split(',').map(canonical);
    match master {
        Some(master) => addresses.map(|address| format!("{address}/{master}").into()).collect(),
        None => addresses.collect(),
    }
}

/// Host names know no case and may end with a dot; an IPv6 address may hold an IPv4 one.
fn canonical(name: &str) -> Cow<'_, str> {
    let Some((host, port)) = name.rsplit_once(':') else { return name.into() };
    let address = host.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>();
    let host = match address {
        Ok(address) => address.to_canonical().to_string(),
        Err(_) => host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase(),
    };
    format!("{host}:{port}").into()
}

/// What is wrong with a URL, and what would do. It never holds a part of the URL that may be secret.
#[derive(Debug)]
struct UrlFault(Cow<'static, str>);

impl UrlFault {
    const fn new(what: &'static str) -> Self {
        Self(Cow::Borrowed(what))
    }

    /// The error that tells of it.
    fn about(self, url: &str) -> Error {
        let Self(what) = self;
        Error::config(match place(url) {
            Some(place) => format!("the URL of node {place} is not usable: {what}"),
            None => format!("a node's URL is not usable: {what}"),
        })
    }
}

impl From<String> for UrlFault {
    fn from(what: String) -> Self {
        Self(what.into())
    }
}

fn target(url: &str) -> Result<(Target, Ignored), UrlFault> {
    let Some((scheme, rest)) = url.split_once("://") else { return Err(without_scheme(url)) };
    if url.contains(|c: char| c.is_whitespace() || c.is_control()) {
        return Err(UrlFault::new(
            "it contains a space or a control character; write a space as %20",
        ));
    }
    match Scheme::read(scheme) {
        Some(Scheme::Server(security)) => server(rest, security),
        Some(Scheme::Socket) => socket(rest),
        Some(Scheme::Cluster(security)) => cluster(rest, security),
        Some(Scheme::Sentinel(security)) => sentinel(rest, security),
        None => Err(UrlFault::new(SCHEMES)),
    }
}

/// How to connect to an address, if that can be done here.
fn info(
    address: ConnectionAddr,
    settings: RedisConnectionInfo,
) -> Result<ConnectionInfo, UrlFault> {
    if !address.is_supported() {
        return Err(UrlFault::new(match address {
            ConnectionAddr::TcpTls { .. } => NO_TLS,
            _ => "this system does not support Unix sockets",
        }));
    }
    let info = address.into_connection_info();
    let info = info.map_err(|error| UrlFault::from(error.category().to_owned()))?;
    Ok(info.set_redis_settings(settings))
}

/// That nothing says how to connect. What looks like a server's address, and like nothing else, is shown as it
/// ought to be.
fn without_scheme(url: &str) -> UrlFault {
    match url.rsplit_once(':') {
        Some((host, digits)) if is_host(host) && port(digits).is_some() => {
            UrlFault::from(format!("it has no scheme; write redis://{url}"))
        }
        _ => UrlFault::new(SCHEMES),
    }
}

/// Where a URL leads to, as far as that is beyond doubt. What stands before a `#` or a `?` may be the start of a
/// password, unless credentials stand in their place before it.
fn place(url: &str) -> Option<String> {
    let (scheme, rest) = url.split_once("://")?;
    let parts = Parts::of(rest);
    let scheme = Scheme::read(scheme);
    // Any other may be anything.
    if scheme.is_none() && !MISTAKEN.iter().any(|mistaken| url.starts_with(mistaken)) {
        return None;
    }
    if scheme == Some(Scheme::Socket) {
        return rest.starts_with('/').then(|| redact(parts.path));
    }
    // An `@` in a following setting would make the rest of its value look like the host.
    if next_setting(rest).is_some_and(|at| rest[at..].contains('@')) {
        return None;
    }
    let scheme = scheme.unwrap_or(Scheme::Server(Security::Plain));
    let (credentials, addresses) = parts.credentials().ok()?;
    let is_plain = parts.fragment.is_none() && scheme.explains(parts.path) && parts.is_list();
    if credentials.is_none() && !is_plain {
        return None;
    }
    let shown = |address| shown(address, scheme.default_port());
    let shown: Option<Vec<_>> = scheme.addresses(addresses).map(shown).collect();
    shown.map(|shown| shown.join(","))
}

/// An address as it may be shown.
fn shown(address: &str, default_port: u16) -> Option<String> {
    match Authority::read(address, default_port) {
        Ok(Authority { host, port }) => Some(host_and_port(&host, port)),
        // A port out of range.
        Err(_) => {
            let (host, digits) = address.rsplit_once(':')?;
            let is_number = digits.bytes().all(|byte| byte.is_ascii_digit());
            (is_host(host) && is_number).then(|| host.to_owned())
        }
    }
}

/// The text before a mark, and what is behind it, if it is there.
fn cut(text: &str, mark: char) -> (&str, Option<&str>) {
    text.split_once(mark).map_or((text, None), |(before, behind)| (before, Some(behind)))
}

/// `user:password@host:port/database?parameters`.
fn server(rest: &str, security: Security) -> Result<(Target, Ignored), UrlFault> {
    let parts = Parts::of(rest);
    let (credentials, address) = parts.credentials()?;
    let address = Authority::read(address, DEFAULT_PORT)?;
    let mut draft = Draft::new(Scheme::Server(security));
    draft.log_in(credentials.unwrap_or_default())?;
    read_database(&mut draft, parts.path)?;
    draft.read(&parts)?;
    let Parameters { settings, ignored, .. } = draft.said();
    Ok((Target::Server(info(address.over(security), settings)?), ignored))
}

/// Reads the number of a database in a path.
fn read_database(draft: &mut Draft, path: &str) -> Result<(), UrlFault> {
    if !is_database(path) {
        return Err(UrlFault::new(
            "the path after the host must be a database number, as in redis://host:6379/3",
        ));
    }
    match path.trim_matches('/') {
        "" => Ok(()),
        number => draft.database(number).map_err(UrlFault::new),
    }
}

/// `/path/of/socket?parameters`.
fn socket(rest: &str) -> Result<(Target, Ignored), UrlFault> {
    let parts = Parts::of(rest);
    if !parts.authority.is_empty() || parts.path.is_empty() {
        return Err(UrlFault::new(
            "a socket needs three slashes before its path, and user and password as parameters: \
             redis+unix:///run/redis.sock?user=USER&pass=PASSWORD",
        ));
    }
    let path = PathBuf::from(decoded(parts.path)?);
    let mut draft = Draft::new(Scheme::Socket);
    draft.read(&parts)?;
    let Parameters { settings, ignored, .. } = draft.said();
    Ok((Target::Server(info(ConnectionAddr::Unix(path), settings)?), ignored))
}

/// Whether a path is empty or names a database.
fn is_database(path: &str) -> bool {
    path.trim_matches('/').bytes().all(|byte| byte.is_ascii_digit())
}

/// `user:password@host:port,host:port/database?parameters`.
fn cluster(rest: &str, security: Security) -> Result<(Target, Ignored), UrlFault> {
    let parts = Parts::of(rest);
    let (addresses, mut draft) = list(&parts, Scheme::Cluster(security))?;
    read_database(&mut draft, parts.path)?;
    draft.read(&parts)?;
    if draft.hides_client_info() {
        return Err(UrlFault::new(
            "the parameter `client_info`: connections to a cluster always send it",
        ));
    }
    let Parameters { settings, ignored, .. } = draft.said();
    Ok((Target::Cluster(infos(addresses, security, &settings)?), ignored))
}

/// `user:password@host:port,host:port/master-name/database?parameters`, where user and password are the master's.
fn sentinel(rest: &str, security: Security) -> Result<(Target, Ignored), UrlFault> {
    let parts = Parts::of(rest);
    let (addresses, mut draft) = list(&parts, Scheme::Sentinel(security))?;
    let (name, database) = cut(parts.path.trim_start_matches('/'), '/');
    let master_name = decoded(name)?;
    if !is_master_name(&master_name) {
        return Err(UrlFault::new(MASTER_NAME));
    }
    read_database(&mut draft, database.unwrap_or_default())?;
    draft.read(&parts)?;
    let Parameters { settings, to_sentinels, ignored } = draft.said();
    let sentinels = infos(addresses, security, &to_sentinels)?;
    Ok((Target::Sentinel { sentinels, master_name, settings }, ignored))
}

/// Where the servers are, and as whom to log in.
fn list(parts: &Parts<'_>, scheme: Scheme) -> Result<(Vec<Authority>, Draft), UrlFault> {
    let (credentials, list) = parts.credentials()?;
    let addresses = list.split(',').map(|address| Authority::read(address, scheme.default_port()));
    let addresses = addresses.collect::<Result<_, _>>()?;
    let mut draft = Draft::new(scheme);
    draft.log_in(credentials.unwrap_or_default())?;
    Ok((addresses, draft))
}

fn infos(
    addresses: Vec<Authority>,
    security: Security,
    settings: &RedisConnectionInfo,
) -> Result<Vec<ConnectionInfo>, UrlFault> {
    let info = |address: Authority| info(address.over(security), settings.clone());
    addresses.into_iter().map(info).collect()
}

#[cfg(test)]
mod tests;
