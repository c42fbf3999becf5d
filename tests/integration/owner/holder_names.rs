//! Holder names: visible to other clients, without revealing the secret part of the owner token.

use redlatch::{Error, FencingToken, LockTicket, OwnerToken, Retry};

use crate::support::{Fixture, Monitor, everywhere, millis, on_servers, secs, with_timeout};

everywhere!(
    already_held_error_and_inspect_report_holder_name,
    unfenced_lock_reports_holder_name,
    wait_timeout_source_reports_holder_name,
    unnamed_lock_reports_no_holder,
    request_holder_name_overrides_manager_default,
    lock_set_reports_holder_name,
    kept_key_reports_last_holder_name,
    named_lock_can_be_extended_adopted_and_released,
    named_unfenced_lock_can_be_adopted_with_rebuilt_ticket,
    holder_name_is_not_parsed_from_other_token_formats,
    invalid_holder_name_is_config_error,
    holder_name_with_chosen_owner_is_config_error,
    chosen_owner_overrides_holder_name_of_manager,
);

on_servers!(
    refusal_does_not_reveal_owner_token,
    malformed_holder_names_in_foreign_values_are_harmless
);

async fn already_held_error_and_inspect_report_holder_name(fixture: Fixture) {
    let guard = fixture.manager().lock("k").holder("db1-4711").await.unwrap();
    let error = fixture.manager().lock("k").try_acquire().await.unwrap_err();
    let message = error.to_string();
    assert!(
        message.starts_with("lock \"k\" is held by \"db1-4711\" (its TTL ends in "),
        "{message}"
    );
    assert_eq!(holder_of(error).as_deref(), Some("db1-4711"));
    let status = fixture.manager().inspect("k").await.unwrap();
    assert_eq!(status.holder(), Some("db1-4711"));
    assert!(status.votes().iter().any(|vote| vote.holder() == Some("db1-4711")));
    assert_eq!(status.owner_token(), Some(guard.owner_token()));
}

async fn unfenced_lock_reports_holder_name(fixture: Fixture) {
    let _guard = fixture.manager().lock("k").unfenced().holder("db1").await.unwrap();
    for request in [fixture.manager().lock("k").unfenced(), fixture.manager().lock("k")] {
        let error = request.try_acquire().await.unwrap_err();
        assert_eq!(holder_of(error).as_deref(), Some("db1"));
    }
}

async fn wait_timeout_source_reports_holder_name(fixture: Fixture) {
    let _guard = fixture.manager().lock("k").ttl(secs(600)).holder("db1").await.unwrap();
    let request = fixture.manager().lock("k").wait_timeout(secs(1));
    let error = with_timeout(request.acquire()).await.unwrap_err();
    let Error::WaitTimeout { source, .. } = error else { panic!("{error:?}") };
    assert_eq!(holder_of(*source).as_deref(), Some("db1"));
}

async fn unnamed_lock_reports_no_holder(fixture: Fixture) {
    let _guard = fixture.manager().lock("k").await.unwrap();
    let error = fixture.manager().lock("k").try_acquire().await.unwrap_err();
    let message = error.to_string();
    assert!(
        message.starts_with("lock \"k\" is held by another owner (its TTL ends in "),
        "{message}"
    );
    assert_eq!(holder_of(error), None);
    assert_eq!(fixture.manager().inspect("k").await.unwrap().holder(), None);
}

async fn request_holder_name_overrides_manager_default(fixture: Fixture) {
    let manager = fixture.builder().holder("web-7").build().unwrap();
    let _guards = (manager.lock("a").await.unwrap(), manager.lock("b").holder("x").await.unwrap());
    for (key, holder) in [("a", "web-7"), ("b", "x")] {
        assert_eq!(fixture.manager().inspect(key).await.unwrap().holder(), Some(holder));
    }
}

async fn lock_set_reports_holder_name(fixture: Fixture) {
    let _set = fixture.manager().lock_all(["a", "b"]).holder("db1").await.unwrap();
    let error = fixture.manager().lock_all(["b", "c"]).try_acquire().await.unwrap_err();
    assert_eq!(error.key(), Some("b"));
    assert_eq!(holder_of(error).as_deref(), Some("db1"));
}

async fn kept_key_reports_last_holder_name(fixture: Fixture) {
    let request = fixture.manager().lock("k").holder("db1").min_hold(secs(600));
    request.await.unwrap().release().await.unwrap();
    let error = fixture.manager().lock("k").try_acquire().await.unwrap_err();
    assert_eq!(holder_of(error).as_deref(), Some("db1"));
    let status = fixture.manager().inspect("k").await.unwrap();
    assert!(status.is_kept() && status.holder() == Some("db1"), "{status:?}");
}

async fn named_lock_can_be_extended_adopted_and_released(fixture: Fixture) {
    let request = fixture.manager().lock("k").ttl(secs(600)).holder("Zürich 1");
    let guard = request.auto_renew_every(millis(20)).await.unwrap();
    guard.extend(secs(900)).await.unwrap();
    let ticket = guard.into_ticket();
    let owner = OwnerToken::new(ticket.owner_token().as_str()).unwrap();
    let rebuilt = LockTicket::new("k", owner, ticket.fencing_token(), secs(600));
    let adopted = fixture.manager().adopt(rebuilt).await.unwrap();
    assert_eq!(fixture.manager().inspect("k").await.unwrap().holder(), Some("Zürich 1"));
    adopted.release().await.unwrap();
    fixture.wait_until_empty("k").await;
}

async fn named_unfenced_lock_can_be_adopted_with_rebuilt_ticket(fixture: Fixture) {
    // Leave a fencing counter from an earlier lock. It identifies no attempt of this owner, and must not prevent the
    // adoption.
    fixture.manager().lock("k").await.unwrap().release().await.unwrap();
    fixture.wait_until_empty("k").await;
    let guard = fixture.manager().lock("k").unfenced().ttl(secs(600)).holder("db1").await.unwrap();
    let owner = guard.into_ticket().owner_token().clone();
    let ticket = LockTicket::new("k", owner, FencingToken::NONE, secs(600));
    fixture.manager().adopt(ticket).await.unwrap().release().await.unwrap();
}

async fn holder_name_is_not_parsed_from_other_token_formats(fixture: Fixture) {
    let secret = OwnerToken::random();
    let secret = secret.as_str();
    let others = [
        format!("db1/{secret}"),
        format!("db1\u{1}{secret}"),
        format!("db1/\u{1}{secret}{secret}"),
        format!("db1/\u{1}{}", &secret[..31]),
        format!("db1/x/\u{1}{secret}"),
        format!("{}/\u{1}{secret}", "x".repeat(65)),
        "db1/\u{1}".to_owned(),
    ];
    for (n, other) in others.into_iter().enumerate() {
        let (key, owner) = (n.to_string(), OwnerToken::new(other).unwrap());
        let _guard = fixture.manager().lock(&key).owner(owner).await.unwrap();
        let error = fixture.manager().lock(&key).try_acquire().await.unwrap_err();
        assert_eq!(holder_of(error), None, "{n}");
        assert_eq!(fixture.manager().inspect(&key).await.unwrap().holder(), None, "{n}");
    }
}

async fn invalid_holder_name_is_config_error(fixture: Fixture) {
    for name in ["", "a/b", "a\nb", "a\u{1}", &"x".repeat(65), &"€".repeat(43)] {
        let error = fixture.manager().lock("k").holder(name).await.unwrap_err();
        assert!(error.is_config() && error.to_string().contains("holder"), "{error}");
        assert!(fixture.manager().lock_all(["k"]).holder(name).await.unwrap_err().is_config());
        assert!(fixture.builder().holder(name).build().unwrap_err().is_config());
    }
}

async fn holder_name_with_chosen_owner_is_config_error(fixture: Fixture) {
    let (owner, named) =
        (|| OwnerToken::new("us").unwrap(), fixture.builder().holder("db1").build());
    let (manager, named) = (fixture.manager(), named.unwrap());
    let both = [
        manager.lock("k").owner(owner()).holder("db1").await.unwrap_err(),
        manager.lock("k").owner(owner()).holder("db1").acquire_or_extend().await.unwrap_err(),
        manager.lock_all(["k"]).holder("db1").owner(owner()).await.unwrap_err(),
        named.lock("k").owner(owner()).holder("db1").await.unwrap_err(),
    ];
    for error in both {
        assert!(error.is_config() && error.to_string().contains("holder"), "{error}");
    }
}

async fn chosen_owner_overrides_holder_name_of_manager(fixture: Fixture) {
    let manager = fixture.builder().holder("db1").build().unwrap();
    let owner = OwnerToken::new("us").unwrap();
    let guard = manager.lock("k").owner(owner.clone()).await.unwrap();
    let _joined = manager.lock("k").owner(owner.clone()).acquire_or_extend().await.unwrap();
    let _set = manager.lock_all(["set"]).owner(owner.clone()).await.unwrap();
    assert_eq!(guard.owner_token(), &owner);
    for key in ["k", "set"] {
        let status = manager.inspect(key).await.unwrap();
        assert_eq!((status.owner_token(), status.holder()), (Some(&owner), None));
    }
}

/// When the nodes report different holders, the name and `retry_after` must describe the same one, whichever nodes
/// reply first. It is never the holder that expires last, because a majority is free before then.
#[tokio::test]
async fn reported_holder_matches_retry_after() {
    let fixture = Fixture::with_servers(3);
    for (key, ttls) in [("a", [100, 1000, 500]), ("b", [1000, 500, 100]), ("c", [500, 100, 1000])] {
        for (server, ttl_secs) in fixture.servers().iter().zip(ttls) {
            let value = format!("{ttl_secs}/\u{1}{}", OwnerToken::random().as_str());
            server.command(&["SET", key, &value, "EX", &ttl_secs.to_string()]);
        }
        // `try_acquire` would retry the split vote until a deadline, at which a slow node counts as failed.
        let retry = Retry::jittered(millis(1), millis(1)).max_retries(1);
        let request = fixture.manager().lock(key).retry(retry);
        let error = with_timeout(request.acquire()).await.unwrap_err();
        let (Some(left), Some(name)) = (error.retry_after(), error.holder()) else {
            panic!("{error:?}");
        };
        let ttl_secs: u64 = name.parse().unwrap();
        assert!(
            ttl_secs < 1000 && left > secs(ttl_secs / 2) && left <= secs(ttl_secs),
            "{name}: {left:?}"
        );
    }
}

async fn refusal_does_not_reveal_owner_token(fixture: Fixture) {
    let manager = fixture.manager();
    let guard = manager.lock("k").ttl(secs(600)).holder("db1").await.unwrap();
    fixture.wait_until_set("k").await;
    let secret = guard.owner_token().as_str().rsplit('\u{1}').next().unwrap().to_owned();
    let read = |name| std::fs::read_to_string(format!("src/protocol/lua/{name}.lua")).unwrap();
    let script = ["turn", "holder", "acquire"].map(read).concat();
    for server in fixture.servers() {
        let args = ["EVAL", &script, "2", "k", "{k}:fence", "us", "9000", "1", "9000", "", "7"];
        let (_request, code, left, hash, name): (String, i64, i64, String, String) =
            server.query(&args);
        assert!(code == 0 && left > 0 && name == "db1", "{code} {left} {name}");
        assert!(hash.len() == 8 && !secret.contains(&hash), "{hash}");
    }
    // A refusal costs at most one acquire per node.
    let monitors: Vec<_> = fixture.servers().iter().map(Monitor::start).collect();
    let error = manager.lock("k").try_acquire().await.unwrap_err();
    assert!(!format!("{error:?} {error}").contains(&secret[..4]), "{error:?}");
    for monitor in monitors {
        // A node that had not replied when the attempt ended also receives an undo.
        let (acquires, undos): (Vec<_>, Vec<_>) =
            monitor.commands().into_iter().partition(|command| command.contains("\"600000\""));
        assert!(acquires.len() <= 1 && undos.len() <= acquires.len(), "{acquires:?} {undos:?}");
    }
}

async fn malformed_holder_names_in_foreign_values_are_harmless(fixture: Fixture) {
    let secret = OwnerToken::random();
    let secret = secret.as_str();
    for server in fixture.servers() {
        server.command(&["SET", "raw", &format!("a\u{85}b/\u{1}{secret}"), "EX", "600"]);
        server.command(&["SET", "long", &format!("{}/\u{1}{secret}", "x".repeat(1 << 20))]);
        server.command(&["EVAL", "redis.call('SET', 'b', '\\255/\\1' .. ARGV[1])", "0", secret]);
    }
    for key in ["raw", "long", "b"] {
        let error = fixture.manager().lock(key).try_acquire().await.unwrap_err();
        assert_eq!(holder_of(error), None, "{key}");
    }
    // `inspect` reads the whole value and replaces invalid UTF-8.
    let status = fixture.manager().inspect("b").await.unwrap();
    assert_eq!(status.holder(), Some("\u{fffd}"));
    for key in ["raw", "long"] {
        assert_eq!(fixture.manager().inspect(key).await.unwrap().holder(), None, "{key}");
    }
}

fn holder_of(error: Error) -> Option<String> {
    match error {
        Error::AlreadyHeld { holder, .. } => holder,
        other => panic!("{other:?}"),
    }
}
