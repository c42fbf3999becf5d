//! Parses the connection settings in a URL: credentials, database and query parameters. Also recognizes parameters of
//! other Redis clients that would be unsafe to ignore.

use std::borrow::Cow;

use percent_encoding::percent_decode_str;
use redis::{ProtocolVersion, RedisConnectionInfo};

use super::{
    UrlError,
    parts::{Parts, Scheme, is_param_name},
    split_optional,
};

/// The supported query parameters.
const PARAMETERS: &[Parameter] = &[
    Parameter { name: "db", scope: Scope::All, apply: SettingsBuilder::set_database },
    Parameter { name: "protocol", scope: Scope::All, apply: SettingsBuilder::set_protocol },
    Parameter { name: "client_info", scope: Scope::All, apply: SettingsBuilder::set_client_info },
    Parameter {
        name: "user",
        scope: Scope::Sockets,
        apply: |builder, text| builder.login.set_user(text),
    },
    Parameter {
        name: "pass",
        scope: Scope::Sockets,
        apply: |builder, text| builder.login.set_password(text),
    },
    Parameter {
        name: "sentinel_user",
        scope: Scope::Sentinels,
        apply: |builder, text| builder.sentinel_login.set_user(text),
    },
    Parameter {
        name: "sentinel_pass",
        scope: Scope::Sentinels,
        apply: |builder, text| builder.sentinel_login.set_password(text),
    },
];

/// The error for a password that seems to be cut short by an unencoded `&` or `#`.
const TRUNCATED_PASSWORD: UrlError = UrlError::new(
    "unrecognized text follows a password; in the password, write & as %26 and # as %23",
);

/// Values of a parameter such as `ssl` that disable TLS.
const FALSE_VALUES: &[&str] = &["", "0", "disable", "disabled", "false", "no", "none", "off"];

/// The normalized names by which other clients select a database. They are ignored if they name no other database.
const OTHER_DATABASE_NAMES: [&str; 3] = ["dbindex", "defaultdatabase", "virtualhost"];

/// The normalized names by which other clients name certificate files, and the settings that replace them.
const CERTIFICATE_NAMES: [(&str, &str); 3] = [
    ("sslcacerts", "REDLATCH_TLS_CA or `Node::with_ca`"),
    ("sslcertfile", "REDLATCH_TLS_CERT or `Node::with_client_certificate`"),
    ("sslkeyfile", "REDLATCH_TLS_KEY or `Node::with_client_certificate`"),
];

/// Collects the connection settings while a URL is parsed.
pub(super) struct SettingsBuilder {
    scheme: Scheme,
    login: Login,
    /// Credentials for the Sentinels, from `sentinel_user` and `sentinel_pass`.
    sentinel_login: Login,
    database: Option<i64>,
    /// The parameters from [`OTHER_DATABASE_NAMES`] that have a database number, and that number.
    other_databases: Vec<(String, u32)>,
    protocol: Option<ProtocolVersion>,
    /// Whether connections omit `CLIENT SETINFO`.
    skips_client_info: bool,
    /// Descriptions of the parts of the URL that have no effect. They contain no secrets.
    ignored_parts: Vec<Cow<'static, str>>,
}

#[derive(Default)]
struct Login {
    user: Option<String>,
    password: Option<String>,
}

/// Everything in a URL except the addresses.
pub(super) struct UrlSettings {
    /// The settings for connections to the servers that store the locks.
    pub(super) settings: RedisConnectionInfo,
    /// The settings for connections to the Sentinels.
    pub(super) sentinel_settings: RedisConnectionInfo,
    /// Descriptions of the parts that have no effect. They contain no secrets.
    pub(super) ignored_parts: Vec<Cow<'static, str>>,
}

/// A supported query parameter.
struct Parameter {
    name: &'static str,
    scope: Scope,
    apply: fn(&mut SettingsBuilder, &str) -> Result<(), &'static str>,
}

/// The kinds of URL that accept a parameter.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    All,
    /// Only Unix socket URLs, for their credentials. Other URLs have their credentials before the host.
    Sockets,
    /// Only Sentinel URLs, for the Sentinels' credentials. The credentials before the hosts are for the master.
    Sentinels,
}

impl Parameter {
    fn applies_to(&self, scheme: Scheme) -> bool {
        match self.scope {
            Scope::All => true,
            Scope::Sockets => scheme == Scheme::Socket,
            Scope::Sentinels => matches!(scheme, Scheme::Sentinel(_)),
        }
    }

    /// Whether the parameter holds credentials, as all parameters with a limited scope do.
    fn is_secret(&self) -> bool {
        self.scope != Scope::All
    }
}

impl SettingsBuilder {
    pub(super) fn new(scheme: Scheme) -> Self {
        Self {
            scheme,
            login: Login::default(),
            sentinel_login: Login::default(),
            database: None,
            other_databases: Vec::new(),
            protocol: None,
            skips_client_info: false,
            ignored_parts: Vec::new(),
        }
    }

    /// Parses `user:password`.
    pub(super) fn parse_userinfo(&mut self, credentials: &str) -> Result<(), UrlError> {
        match split_optional(credentials, ':') {
            ("", None | Some("")) => {}
            (user, password) => {
                self.login.user = Some(percent_decode(user)?).filter(|user| !user.is_empty());
                self.login.password = password.map(percent_decode).transpose()?;
            }
        }
        Ok(())
    }

    /// Parses the query and the fragment. A supported parameter may appear only once.
    pub(super) fn parse_query(&mut self, parts: &Parts<'_>) -> Result<(), UrlError> {
        let mut seen_names = Vec::new();
        // After a credential, anything unknown may be the rest of a password that contains an unencoded `&` or `#`.
        let mut follows_secret = false;
        let database_in_path = self.database.unwrap_or_default();
        for (name, value) in parts.parameters() {
            let parameter = PARAMETERS
                .iter()
                .find(|parameter| parameter.name == name && parameter.applies_to(self.scheme));
            let (Some(parameter), Some(value)) = (parameter, value) else {
                if follows_secret {
                    return Err(TRUNCATED_PASSWORD);
                }
                self.ignore_parameter(name, value)?;
                continue;
            };
            if seen_names.contains(&name) {
                return Err(UrlError::from(format!("the parameter `{name}` appears twice")));
            }
            (parameter.apply)(self, &percent_decode(value)?)
                .map_err(|reason| UrlError::from(format!("the parameter `{name}`: {reason}")))?;
            seen_names.push(name);
            follows_secret |= parameter.is_secret();
        }
        match parts.fragment {
            Some(_) if follows_secret => return Err(TRUNCATED_PASSWORD),
            Some(fragment) => self.ignore_fragment(fragment)?,
            None => {}
        }
        self.check_database(database_in_path)
    }

    /// Fails if another client would lock in a different database, given the same URL.
    fn check_database(&self, database_in_path: i64) -> Result<(), UrlError> {
        let database = self.database.unwrap_or_default();
        if matches!(self.scheme, Scheme::Standalone(_)) && database != database_in_path {
            return Err(UrlError::from(format!(
                "redis-rs ignores the parameter `db`, so write the database in the path instead: /{database} keeps the locks \
                 that redlatch took with this URL, and /0 shares those of a pool or a `redis::Client`, but stop all hosts \
                 before you move locks there"
            )));
        }
        let mut others = self.other_databases.iter();
        let Some((name, other)) = others.find(|(_, other)| i64::from(*other) != database) else {
            return Ok(());
        };
        let form = if self.scheme == Scheme::Socket { "db=" } else { "/" };
        Err(UrlError::from(format!(
            "the parameter `{name}` is not supported; remove it to keep the locks in database {database}, or select database \
             {other} with {form}{other} instead, but stop all hosts before you move locks there"
        )))
    }

    /// Ignores the fragment, which some clients use to disable certificate checks (`#insecure`). A number is rejected,
    /// because it was probably meant as the database.
    fn ignore_fragment(&mut self, fragment: &str) -> Result<(), UrlError> {
        let is_number = fragment.bytes().all(|byte| byte.is_ascii_digit());
        if is_number && !fragment.is_empty() {
            return Err(UrlError::new(
                "the database number belongs in the path, not after a #, as in redis://host:6379/3",
            ));
        }
        self.ignored_parts.push("the fragment after #; certificates are always verified".into());
        Ok(())
    }

    /// Records an unknown parameter as ignored. Fails instead if it requests TLS, credentials or a database.
    fn ignore_parameter(&mut self, name: &str, value: Option<&str>) -> Result<(), UrlError> {
        let normalized_name = normalize(name);
        let value = value.or_else(|| is_tls_switch(&normalized_name).then_some("true"));
        let Some(value) = value.filter(|_| is_param_name(name)) else {
            self.ignored_parts.push("text after ? that is not a name=value parameter".into());
            return Ok(());
        };
        if OTHER_DATABASE_NAMES.contains(&&*normalized_name) {
            // Celery accepts a slash before the number.
            let number = percent_decode(value).unwrap_or_default().trim_start_matches('/').parse();
            self.other_databases.extend(number.map(|number| (name.to_owned(), number)));
        } else if let Some(hint) =
            UnsupportedParam::classify(name, value).and_then(|param| param.hint(self.scheme))
        {
            return Err(UrlError::from(format!("the parameter `{name}` is not supported; {hint}")));
        }
        let replacement = CERTIFICATE_NAMES.iter().find(|(other, _)| *other == normalized_name);
        let advice = replacement.map(|(_, settings)| format!("; use {settings} instead"));
        self.ignored_parts
            .push(format!("the parameter `{name}`{}", advice.unwrap_or_default()).into());
        Ok(())
    }

    pub(super) fn set_database(&mut self, number: &str) -> Result<(), &'static str> {
        let is_number = number.bytes().all(|byte| byte.is_ascii_digit());
        let database = number.parse::<u32>().ok().filter(|_| is_number).map(i64::from);
        let database = database.ok_or("it must be a non-negative integer")?;
        if self.database.replace(database).is_some_and(|other| other != database) {
            return Err("the URL already selects another database");
        }
        Ok(())
    }

    fn set_protocol(&mut self, version: &str) -> Result<(), &'static str> {
        self.protocol = Some(match version {
            "2" | "resp2" => ProtocolVersion::RESP2,
            "3" | "resp3" => ProtocolVersion::RESP3,
            _ => return Err("it must be resp2 or resp3"),
        });
        Ok(())
    }

    /// Sets whether connections send `CLIENT SETINFO`.
    fn set_client_info(&mut self, value: &str) -> Result<(), &'static str> {
        self.skips_client_info = match value {
            "yes" => false,
            "no" => true,
            _ => return Err("it must be yes or no"),
        };
        Ok(())
    }

    pub(super) const fn skips_client_info(&self) -> bool {
        self.skips_client_info
    }

    pub(super) fn build(mut self) -> UrlSettings {
        let database = self.database.unwrap_or_default();
        if self.login.lacks_password() {
            self.ignored_parts.push(super::USER_WITHOUT_PASSWORD.into());
        }
        if self.sentinel_login.lacks_password() {
            self.ignored_parts
                .push("a Sentinel username without a password (add `sentinel_pass`)".into());
        }
        let mut settings = RedisConnectionInfo::default();
        if self.skips_client_info {
            settings = settings.set_skip_set_lib_name();
        }
        let sentinel_settings = self.sentinel_login.apply_to(settings.clone());
        let settings = settings.set_db(database).set_protocol(self.protocol.unwrap_or_default());
        UrlSettings {
            settings: self.login.apply_to(settings),
            sentinel_settings,
            ignored_parts: self.ignored_parts,
        }
    }
}

impl Login {
    fn set_user(&mut self, user: &str) -> Result<(), &'static str> {
        self.user = Some(user.to_owned()).filter(|user| !user.is_empty());
        Ok(())
    }

    fn set_password(&mut self, password: &str) -> Result<(), &'static str> {
        self.password = Some(password.to_owned());
        Ok(())
    }

    /// Whether there is a user but no password, in which case no `AUTH` is sent.
    const fn lacks_password(&self) -> bool {
        self.user.is_some() && self.password.is_none()
    }

    /// Copies the user and password into `settings`. The user is set even without a password, because a credentials
    /// provider may supply the password later.
    fn apply_to(self, mut settings: RedisConnectionInfo) -> RedisConnectionInfo {
        if let Some(user) = self.user {
            settings = settings.set_username(user);
        }
        if let Some(password) = self.password {
            settings = settings.set_password(password);
        }
        settings
    }
}

/// A `%` without two hexadecimal digits stays literal, as in redis-rs.
pub(super) fn percent_decode(text: &str) -> Result<String, UrlError> {
    let decoded = percent_decode_str(text).decode_utf8();
    decoded.map(Cow::into_owned).map_err(|_| {
        UrlError::new("it is not UTF-8 when percent-decoded; write a literal % as %25")
    })
}

/// Returns the name of a parameter in lowercase, and without `_` and `-`.
fn normalize(name: &str) -> String {
    name.replace(['_', '-'], "").to_ascii_lowercase()
}

/// Whether a parameter with this normalized name turns TLS on or off, as `ssl`, `usetls` and `sslenabled` do.
fn is_tls_switch(name: &str) -> bool {
    ["ssl", "tls", "secure"].iter().any(|word| {
        let rest = name.strip_prefix(word).or_else(|| name.strip_suffix(word));
        matches!(rest, Some("" | "use" | "enable" | "enabled"))
    })
}

/// An unknown parameter that cannot be ignored, because the connection would differ from what the user intended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum UnsupportedParam {
    Tls,
    Login,
    Database,
}

impl UnsupportedParam {
    /// Classifies a parameter by the keywords in its name. Returns `None` if it is safe to ignore.
    fn classify(name: &str, value: &str) -> Option<Self> {
        let (name, value) = (name.to_ascii_lowercase(), value.to_ascii_lowercase());
        let normalized_name = normalize(&name);
        let contains_any = |keywords: &[&str]| {
            name.split(['_', '-']).chain([&*normalized_name]).any(|part| keywords.contains(&part))
        };
        if normalized_name == "scheme" {
            return matches!(&*value, "tls" | "rediss").then_some(Self::Tls);
        }
        if is_tls_switch(&normalized_name) || contains_any(&["ssl", "tls", "sslmode"]) {
            return (!FALSE_VALUES.contains(&&*value)).then_some(Self::Tls);
        }
        if contains_any(&["user", "username", "pass", "password", "passwd", "pwd", "auth", "token"])
        {
            return Some(Self::Login);
        }
        contains_any(&["db", "database", "dbname"]).then_some(Self::Database)
    }

    /// Advice on how to write this request in a URL of `scheme`. Returns `None` if the scheme already satisfies it.
    fn hint(self, scheme: Scheme) -> Option<&'static str> {
        match (self, scheme) {
            (Self::Tls, scheme) if scheme.is_tls() => None,
            (Self::Tls, _) => Some(
                "for TLS, use rediss://, rediss-cluster:// or rediss-sentinel://, and otherwise remove it; on the same \
                 servers, either keeps the locks where they are",
            ),
            (Self::Login, Scheme::Socket) => {
                Some("use `user` and `pass` for the username and password")
            }
            (Self::Login, Scheme::Sentinel(_)) => Some(
                "credentials of the master go before the hosts, and those of the Sentinels are `sentinel_user` and \
                 `sentinel_pass`",
            ),
            (Self::Login, _) => Some("credentials go before the host: redis://USER:PASSWORD@host"),
            (Self::Database, Scheme::Socket) => Some("use `db` for the database number"),
            (Self::Database, _) => Some("the database number belongs in the path"),
        }
    }
}
