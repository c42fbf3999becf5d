//! Tests of URL parsing, and that its errors never leak credentials.

use proptest::{collection::vec, prelude::*, sample::select};
use redis::{ProtocolVersion, RedisConnectionInfo};

use super::*;
use crate::Node;

fn server(url: &str) -> ConnectionInfo {
    match parse(url).unwrap() {
        Target::Standalone(info) => info,
        target => panic!("{url} is not a standalone server: {target:?}"),
    }
}

fn settings(url: &str) -> RedisConnectionInfo {
    server(url).redis_settings().clone()
}

fn error_message(url: &str) -> String {
    parse(url).unwrap_err().to_string()
}

/// Describes the parts of the URL that have no effect.
fn ignored(url: &str) -> String {
    parse_target(url).unwrap().1.join("; ")
}

#[test]
fn parses_credentials_database_and_protocol() {
    let parsed = settings("redis://ann:p%40s%3As@a:7001/3?protocol=resp3");
    assert_eq!((parsed.username(), parsed.password()), (Some("ann"), Some("p@s:s")));
    assert_eq!((parsed.db(), parsed.protocol()), (3, ProtocolVersion::RESP3));
    let parsed = settings("redis+unix:///run/a.sock?db=4&user=ann&pass=p%26s+&protocol=2");
    assert_eq!((parsed.username(), parsed.password()), (Some("ann"), Some("p&s+")));
    assert_eq!((parsed.db(), parsed.protocol()), (4, ProtocolVersion::RESP2));
}

#[test]
fn database_comes_from_path_and_parameter_may_repeat_it() {
    for url in ["redis://a/3", "redis://a/3/", "redis://a/3?db=3"] {
        assert_eq!(settings(url).db(), 3, "{url}");
    }
    assert_eq!(settings("redis://a?db=0").db(), 0);
    for url in ["redis://a/0?db=3", "redis://a?db=3&db=4", "redis://a?db=", "redis://a?db=-1"] {
        assert!(error_message(url).contains("`db`"), "{url}");
    }
}

#[test]
fn stray_percent_sign_stays_literal() {
    assert_eq!(settings("redis://:%a%41%@a").password(), Some("%aA%"));
}

#[test]
fn password_may_be_empty_or_have_no_user() {
    let credentials = |url| {
        let parsed = settings(url);
        (parsed.username().map(str::to_owned), parsed.password().map(str::to_owned))
    };
    assert_eq!(credentials("redis://:pw@a"), (None, Some("pw".to_owned())));
    assert_eq!(credentials("redis://ann:@a"), (Some("ann".to_owned()), Some(String::new())));
    for url in ["redis://a", "redis://@a", "redis://:@a"] {
        assert_eq!(credentials(url), (None, None), "{url}");
    }
    assert_eq!(credentials("redis://ann@a"), (Some("ann".to_owned()), None));
}

#[test]
fn cluster_url_applies_settings_to_all_servers() {
    let Target::Cluster(servers) = parse("redis-cluster://ann:p%2Cw@a,[::1]:7001/2").unwrap()
    else {
        panic!("expected a cluster")
    };
    assert_eq!(names(&servers), "a:6379,[::1]:7001");
    for server in &servers {
        let parsed = server.redis_settings();
        assert_eq!((parsed.username(), parsed.password()), (Some("ann"), Some("p,w")));
        assert_eq!(parsed.db(), 2);
    }
}

#[test]
fn sentinel_url_credentials_apply_to_master_only() {
    let url = "redis-sentinel://ann:pw@a:7001,b/my.master-1/4?protocol=resp3";
    let Target::Sentinel { sentinels, master_name, settings } = parse(url).unwrap() else {
        panic!("expected Sentinels")
    };
    assert_eq!((names(&sentinels), &*master_name), ("a:7001,b:26379".to_owned(), "my.master-1"));
    assert_eq!((settings.username(), settings.password()), (Some("ann"), Some("pw")));
    assert_eq!((settings.db(), settings.protocol()), (4, ProtocolVersion::RESP3));
    for sentinel in &sentinels {
        let parsed = sentinel.redis_settings();
        assert_eq!((parsed.username(), parsed.password(), parsed.db()), (None, None, 0));
    }
}

#[test]
fn sentinel_parameters_set_separate_credentials() {
    let url = "redis-sentinel://ann:pw@a/m?sentinel_user=watch&sentinel_pass=p%26w&client_info=no";
    let Target::Sentinel { sentinels, settings, .. } = parse(url).unwrap() else {
        panic!("expected Sentinels")
    };
    assert_eq!((settings.username(), settings.password()), (Some("ann"), Some("pw")));
    let parsed = sentinels[0].redis_settings();
    assert_eq!((parsed.username(), parsed.password()), (Some("watch"), Some("p&w")));
    assert!(settings.skip_set_lib_name() && parsed.skip_set_lib_name());
    assert!(error_message("redis://a?sentinel_pass=hunter").contains("before the host"));
}

#[test]
fn server_list_accepts_only_single_server_urls() {
    assert_eq!(names(&parse_servers(["redis://a:1", "redis://b"]).unwrap()), "a:1,b:6379");
    for url in ["redis-cluster://a:1,b:1", "redis-sentinel://a/m", "redis+unix:///run/a"] {
        let message = parse_servers([url]).unwrap_err().to_string();
        assert!(message.contains("the URL of a single server"), "{message}");
    }
    let message = parse_sentinels(["redis://:hunter@a:1/3"]).unwrap_err().to_string();
    assert!(message.contains("a:1") && !message.contains("hunter"), "{message}");
    assert!(parse_sentinels([""; 0]).is_err());
}

#[test]
fn surrounding_whitespace_is_trimmed() {
    assert_eq!(name(server(" redis://:pw@a:7001\n").addr()), "a:7001");
}

#[test]
fn ipv6_address_requires_brackets() {
    assert_eq!(name(server("redis://[0:0::1]").addr()), "[::1]:6379");
    assert_eq!(server("redis://[::1]:7001").addr(), &ConnectionAddr::Tcp("::1".into(), 7001));
    assert!(error_message("redis://::1").contains("redis://[::1]:6379"));
}

fn is_same_address(one: &str, other: &str) -> bool {
    canonical_addresses(one).iter().any(|address| canonical_addresses(other).contains(address))
}

#[test]
fn equivalent_addresses_have_same_canonical_form() {
    for (one, other) in [
        ("A.example:1", "a.Example:1"),
        ("a.example.:1", "a.example:1"),
        ("[::1]:1", "[0:0:0:0:0:0:0:1]:1"),
        ("[::ffff:127.0.0.1]:1", "127.0.0.1:1"),
        ("a:1,b:1", "c:1,B:1"),
        ("a:1", "c:1,a:1"),
        ("a:1,b:1/locks", "b:1/locks"),
    ] {
        assert!(is_same_address(one, other), "{one} {other}");
    }
    for (one, other) in [
        ("/run/a", "/run/A"),
        ("/run/a,b:1", "b:1"),
        ("a:1", "a:2"),
        ("a:1", "a.b:1"),
        ("[::1]:1", "127.0.0.1:1"),
        ("a:1,b:1", "c:1,b:2"),
        ("a:1,b:1/locks", "a:1,b:1/other"),
    ] {
        assert!(!is_same_address(one, other), "{one} {other}");
    }
}

#[test]
fn parameter_error_includes_name_but_not_value() {
    for (url, names) in [
        ("redis://b:7001?ssl=hunter", ["`ssl`", "rediss://"]),
        ("redis://b:7001/0?tls=hunter", ["`tls`", "rediss://"]),
        ("redis://b:7001?password=hunter", ["`password`", "before the host"]),
        ("rediss://b:7001?auth_token=hunter", ["`auth_token`", "before the host"]),
        ("redis://b:7001?database=hunter", ["`database`", "in the path"]),
        ("redis+unix:///b:7001?database=hunter", ["`database`", "`db`"]),
        ("redis+unix:///b:7001?password=hunter", ["`password`", "`pass`"]),
        ("redis-sentinel://b:7001/m?sentinel_password=hunter", ["password`", "`sentinel_pass`"]),
        ("redis://b:7001?protocol=hunter", ["`protocol`", "resp3"]),
        ("redis://b:7001?client_info=hunter", ["`client_info`", "yes or no"]),
    ] {
        let message = error_message(url);
        assert!(names.iter().all(|name| message.contains(name)), "{url}: {message}");
        assert!(message.contains("b:7001") && !message.contains("hunter"), "{url}: {message}");
    }
}

#[test]
fn database_parameter_of_other_client_is_refused_with_form_that_selects_it() {
    for name in ["dbindex", "defaultDatabase", "virtual_host"] {
        for (base, form) in [("redis://a?", "/5"), ("unix:///a.sock?", "db=5")] {
            let message = error_message(&format!("{base}{name}=5"));
            assert!(message.contains(name) && message.contains(form), "{message}");
            assert_eq!(ignored(&format!("{base}{name}=0")), format!("the parameter `{name}`"));
        }
        assert_eq!(settings(&format!("unix:///a.sock?db=5&{name}=5")).db(), 5);
    }
}

#[test]
fn virtual_host_with_slash_is_refused_like_its_number() {
    for value in ["/3", "%2F3"] {
        let message = error_message(&format!("redis://a?virtual_host={value}"));
        assert_eq!(message, error_message("redis://a?virtual_host=3"));
        assert_eq!(settings(&format!("redis://a/3?virtual_host={value}")).db(), 3);
    }
}

#[cfg(feature = "tls-rustls")]
#[test]
fn warning_about_certificate_parameter_names_its_replacement() {
    for (name, variable, method) in [
        ("ssl_ca_certs", "REDLATCH_TLS_CA", "with_ca"),
        ("ssl_certfile", "REDLATCH_TLS_CERT", "with_client_certificate"),
        ("ssl_keyfile", "REDLATCH_TLS_KEY", "with_client_certificate"),
    ] {
        let ignored = ignored(&format!("rediss://a?{name}=/hunter"));
        assert!([name, variable, method].iter().all(|it| ignored.contains(it)), "{ignored}");
        assert!(!ignored.contains("hunter"), "{ignored}");
    }
}

#[test]
fn harmless_unknown_parts_are_ignored_with_warning() {
    for (url, part) in [
        ("redis://ann@b", "username without a password"),
        ("redis+unix:///run/a.sock?user=ann", "username without a password"),
        ("redis-cluster://ann@b,c", "username without a password"),
        ("redis-sentinel://b/m?sentinel_user=ann", "a Sentinel username without a password"),
        ("redis://b?client_name=hunter", "the parameter `client_name`"),
        ("redis://b?ssl=false", "the parameter `ssl`"),
        #[cfg(any(feature = "tls-rustls", feature = "tls-native-tls"))]
        ("rediss://b?ssl_cert_reqs=required", "the parameter `ssl_cert_reqs`"),
        ("redis+unix:///run/a.sock?timeout=5", "the parameter `timeout`"),
        ("redis://b?hunter", "text after ?"),
        ("redis://ann:pw@b#insecure", "certificates are always verified"),
    ] {
        let ignored = ignored(url);
        assert!(ignored.starts_with(part) || ignored.ends_with(part), "{url}: {ignored}");
        assert!(!ignored.contains("ann") && !ignored.contains("hunter"), "{url}: {ignored}");
    }
    for url in ["redis://ann:pw@b/3?protocol=resp3", "redis://b/", "redis-sentinel://:pw@b/m"] {
        assert_eq!(ignored(url), "", "{url}");
    }
}

#[test]
fn db_parameter_selects_database_except_in_tcp_url_of_one_server() {
    for url in ["redis://a?db=3", "redis://a/?db=3", "valkey://a?protocol=3&db=3"] {
        let message = error_message(url);
        assert!(message.contains("/3 keeps") && message.contains("/0 shares"), "{message}");
    }
    for url in ["redis+unix:///a?db=3", "redis-cluster://a?db=3", "redis-sentinel://a/m?db=3"] {
        let database = match parse(url).unwrap() {
            Target::Standalone(server) => server.redis_settings().db(),
            Target::Cluster(servers) => servers[0].redis_settings().db(),
            Target::Sentinel { settings, .. } => settings.db(),
        };
        assert_eq!(database, 3, "{url}");
    }
}

/// The usual ways to write a parameter name that consists of `words`.
fn spellings(words: &[&str]) -> [String; 5] {
    let capitalize = |word: &&str| word[..1].to_uppercase() + &word[1..];
    let camel_case = words[0].to_owned() + &words[1..].iter().map(capitalize).collect::<String>();
    [words.concat(), words.join("_"), words.join("-"), words.join("_").to_uppercase(), camel_case]
}

#[test]
fn database_parameter_of_other_client_is_refused_only_for_another_database() {
    for name in [spellings(&["db", "index"]), spellings(&["default", "database"])].concat() {
        for (url, database) in [
            ("redis://a?NAME=2", 0),
            ("redis://a/1?NAME=0", 1),
            ("redis://a?NAME=2&NAME=0", 0),
            ("redis+unix:///a?NAME=2&db=3", 3),
            ("redis-sentinel://a/m/1?NAME=2", 1),
        ] {
            let message = error_message(&url.replace("NAME", &name));
            let advice = format!("remove it to keep the locks in database {database}");
            assert!(message.contains(&name) && message.contains(&advice), "{message}");
        }
        for url in [
            "redis://a?NAME=0",
            "redis://a/2?NAME=2",
            "redis://a?NAME=-1",
            "redis+unix:///a?NAME=2&db=2",
        ] {
            assert_eq!(ignored(&url.replace("NAME", &name)), format!("the parameter `{name}`"));
        }
    }
}

#[test]
fn tls_parameter_is_refused_in_plain_url_unless_it_is_false() {
    let mut names = Vec::new();
    for word in ["ssl", "tls", "secure"] {
        names.extend(spellings(&[word]));
        for switch in ["use", "enable", "enabled"] {
            names.extend([spellings(&[switch, word]), spellings(&[word, switch])].concat());
        }
    }
    for url in ["redis://a", "redis-cluster://a,b", "redis-sentinel://a/m"] {
        let requests =
            names.iter().flat_map(|name| ["", "=true", "=1"].map(|it| name.clone() + it));
        for query in requests.chain(["scheme=tls", "Scheme=TLS"].map(str::to_owned)) {
            let message = error_message(&format!("{url}?{query}"));
            assert!(message.contains("rediss://") && message.contains("the locks"), "{message}");
            #[cfg(any(feature = "tls-rustls", feature = "tls-native-tls"))]
            parse(&format!("{}?{query}", url.replace("redis", "rediss"))).unwrap();
        }
        let others =
            ["disableTls=true", "noSsl=true", "ttls=5", "sslprotocols=tls12", "scheme=tcp"];
        let refusals = names.iter().flat_map(|name| ["=False", "=0"].map(|it| name.clone() + it));
        for query in refusals.chain(others.map(str::to_owned)) {
            parse(&format!("{url}?{query}")).unwrap();
        }
    }
}

#[test]
fn overlong_host_name_is_rejected() {
    let name = |length| "h".repeat(length);
    assert_eq!(names(&parse_servers([format!("redis://{}:1", name(253))]).unwrap()).len(), 255);
    assert!(error_message(&format!("redis://{}", name(254))).contains("at most 253"));
    assert!(error_message(&format!("redis-cluster://b,{}", name(100_000))).contains("at most 253"));
}

#[test]
fn invalid_url_error_suggests_fix() {
    for (url, hint) in [
        ("localhost:6379", "write redis://localhost:6379"),
        ("localhost", "redis://localhost:6379"),
        ("\"redis://ann:pw@b\"", "quotes around it"),
        ("redis://ann:pw@b'", "quotes around it"),
        ("/run/redis.sock", "redis+unix://"),
        ("http://b:7001", "of node b:7001 is not usable: it must begin with redis://"),
        ("redis://b:99999", "of node b is not usable: its port"),
        ("redis://b:0", "from 1 to 65535"),
        ("redis://b:", "from 1 to 65535"),
        ("redis://ann:pw@b/x", "of node b:6379 is not usable: the path after the host"),
        ("redis://ann:p#w@b", "%23"),
        ("redis://ann:p/w@b", "%2F"),
        ("redis://ann:p?w@b", "%3F"),
        ("redis://ann:p@w@b", "%40"),
        ("redis://ann:p%ff@b", "%25"),
        ("redis://b#3", "redis://host:6379/3"),
        ("redis+unix:///run/a.sock?pass=p#w", "%23"),
        ("redis-sentinel://b/m?sentinel_pass=p&w", "%26"),
        ("redis://ann:7#pwb:6379", "an @ before the host"),
        ("redis://b:1,redis://c:1", "each node"),
        ("redis://b:1,c:1", "redis-cluster://host1:7000,host2:7000"),
        ("rediss://b:1,c:1", "rediss-cluster:// and rediss-sentinel://"),
        ("tls-cluster://b,c", "rediss-cluster:// or rediss-sentinel://"),
        ("redis-cluster://b,c?ssl=true", "rediss-cluster://"),
        ("rediss-sentinel://b,c", "rediss-sentinel:// for TLS"),
        ("redis-cluster://b,c,", "its host is missing"),
        ("redis-cluster://b:7000,c:99999", "of node b:7000,c is not usable: its port"),
        ("redis-cluster://b,c/x", "must be a database number"),
        ("redis-cluster://b,c?client_info=no", "`client_info`"),
        ("redis-cluster+unix:///run/a.sock", "it must begin with redis://"),
        ("redis-sentinel://b,c", "follow the Sentinels, as in redis-sentinel://"),
        ("redis-sentinel://ann:pw@b,c/", "of node b:26379,c:26379 is not usable: the name"),
        ("redis-sentinel://b,c/my%2Fmaster", "letters, digits"),
        ("redis-sentinel://b,c/mymaster/x", "must be a database number"),
        ("redis-sentinel://b,c/mymaster?password=hunter", "`password`"),
        ("redis-sentinel://ann:p@w@b,c/mymaster", "%40"),
        ("redis-quorum://b,c", "it must begin with redis://"),
        ("redis://b,c", "each node"),
        ("redis+unix://ann:pw@/run/a.sock", "user=USER"),
    ] {
        let message = error_message(url);
        assert!(message.contains(hint), "{url}: {message}");
    }
}

/// Everything that a user can see of a URL: the node's name and `Debug` output, or the error.
fn displayed(url: &str) -> String {
    match Node::open(url) {
        Ok(node) => format!("{} {node:?}", node.name()),
        Err(error) => format!("{error} {error:?}"),
    }
}

/// Generates passwords with special characters. Only digits that resemble a port may appear in a message.
fn passwords() -> impl Strategy<Value = String> {
    let pieces = [
        "57", "Wc903z", "Qx7", "#", "?", "/", "@", ":", "[", "]", "%", "%2", "&", "=", "+", ",",
        "ü", " ", "\\", "\t", "//", "://",
    ];
    vec(select(pieces.to_vec()), 0..8).prop_map(|pieces| pieces.concat())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1_000))]

    #[test]
    fn password_never_appears_in_name_debug_or_error(password in passwords()) {
        let mut urls = vec![
            format!("redis://default:{password}@127.0.0.1:6379/0"),
            format!("redis://:{password}@[::1]"),
            format!("rediss://:{password}@host"),
            format!("redis://default:{password}@"),
            format!("redis://default:{password}@:6379"),
            format!("redis://default:{password}@host:0"),
            format!("redis://default:{password}@host:{password}"),
            format!("redis://host:6379/{password}"),
            format!("redis://host:6379?password={password}"),
            format!("redis://host:6379#{password}"),
            format!("redis+unix:///run/a.sock?pass={password}&db=1"),
            format!("redis+unix://:{password}@/run/a.sock"),
            format!("http://default:{password}@host"),
            format!("default:{password}@host:6379"),
            format!("{password}://host"),
            format!("redis-cluster://default:{password}@127.0.0.1:7000,127.0.0.1:7001"),
            format!("redis-cluster://default:{password}@host,host:0"),
            format!("redis-cluster://host,host#{password}"),
            format!("redis-sentinel://default:{password}@127.0.0.1,host:7001/mymaster/3"),
            format!("rediss-sentinel://:{password}@host/"),
            format!("redis-sentinel://host/mymaster?sentinel_pass={password}"),
        ];
        if !password.contains('@') {
            urls.push(format!("redis://default:{password}host:6379"));
            urls.push(format!("redis://:{password}"));
        }
        for url in urls {
            let displayed = displayed(&url);
            let parts = ["Wc903z", "Qx7", "default"];
            prop_assert!(!parts.iter().any(|part| displayed.contains(part)), "{}: {}", url, displayed);
        }
    }

    #[test]
    fn percent_encoded_credentials_round_trip(user in "\\PC{1,9}", password in any::<String>()) {
        let encoded = |text: &str| text.bytes().map(|byte| format!("%{byte:02x}")).collect::<String>();
        let (in_url, in_query) = (
            format!("redis://{}:{}@a", encoded(&user), encoded(&password)),
            format!("unix:///a?user={}&pass={}", encoded(&user), encoded(&password)),
        );
        for url in [in_url, in_query] {
            let parsed = settings(&url);
            prop_assert_eq!(parsed.username(), Some(&*user));
            prop_assert_eq!(parsed.password(), Some(&*password));
        }
    }

    /// With any suffix, a URL either keeps its address, credentials and TLS setting, or is rejected.
    #[test]
    fn url_suffix_cannot_change_address_credentials_or_tls(
        is_tls: bool,
        suffix in vec(select(vec!["?", "#", "&", "=", "db", "ssl", "x", "3", "%41", "/"]), 0..9),
    ) {
        let scheme = if is_tls { "rediss" } else { "redis" };
        let url = format!("{scheme}://ann:pw@a:7001{}", suffix.concat());
        if let Ok((Target::Standalone(info), ignored)) = parse_target(&url) {
            let parsed = info.redis_settings();
            prop_assert_eq!(name(info.addr()), "a:7001");
            prop_assert_eq!((parsed.username(), parsed.password()), (Some("ann"), Some("pw")));
            prop_assert_eq!(matches!(info.addr(), ConnectionAddr::TcpTls { .. }), is_tls);
            // A database in the URL is never dropped silently.
            let names_database = suffix.contains(&"3") && ignored.is_empty();
            prop_assert!(!names_database || parsed.db() != 0, "{} {:?}", url, parsed);
        }
    }
}
