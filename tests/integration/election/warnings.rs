//! Errors that observers and `lead` retry instead of returning are logged as warnings, but not repeatedly. The line `elected`
//! shows that a problem of `lead` has ended.

use std::ops::ControlFlow;
use std::time::Duration;

use redlatch::{FencingToken, Retry};

use crate::support::{Fixture, LONG_TTL, Proxy, Trace, eventually, secs, with_timeout};

const OUTAGE: &str = "LOADING Redis is loading the dataset in memory";
const DENIED: &str = "NOPERM this user has no permissions to run the 'evalsha' command";

/// The `error` fields of the election's events at this level.
fn errors(trace: &Trace, level: &str) -> Vec<String> {
    let events = trace.events().into_iter();
    let events = events.filter(|event| event.name == "redlatch::election" && event.level == level);
    events.map(|event| event.fields["error"].clone()).collect()
}

/// Asserts that the only events of the election at the level `info` report these terms of the key `e`.
#[track_caller]
fn assert_elected(trace: &Trace, terms: &[FencingToken]) {
    let events = trace.events().into_iter();
    let events = events.filter(|event| event.name == "redlatch::election" && event.level == "INFO");
    let lines: Vec<_> = events
        .map(|event| ["message", "key", "fencing_token"].map(|name| event.fields[name].clone()))
        .collect();
    let expected = terms.iter().map(|term| ["elected".into(), "e".into(), term.to_string()]);
    assert_eq!(lines, expected.collect::<Vec<_>>());
}

/// Adds `term` to `terms`, resigns, and ends `lead` after the third term.
fn record_term(terms: &mut Vec<FencingToken>, term: FencingToken) -> ControlFlow<()> {
    terms.push(term);
    if terms.len() < 3 { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
}

/// Rejects scripts with `error` until it has been logged twice more at debug level.
async fn fail_repeatedly(proxy: &Proxy, trace: &Trace, error: &'static str) {
    let text = &error[error.len() - 15..];
    let count = || errors(trace, "DEBUG").iter().filter(|error| error.contains(text)).count();
    let target = count() + 2;
    proxy.reject_scripts(error);
    eventually("the error repeats", async || count() >= target).await;
}

#[tokio::test]
async fn observer_warns_once_about_permanent_error_until_query_succeeds() {
    let (fixture, trace) = (Fixture::with_servers(1), Trace::start());
    let _leader = fixture.manager().election("e").ttl(secs(600)).campaign().await.unwrap();
    let (proxies, builder) = fixture.proxied();
    let mut watch = builder.build().unwrap().election("e").ttl(secs(1)).observe();
    proxies[0].reject_scripts(OUTAGE);
    let deny = async |warnings| {
        fail_repeatedly(&proxies[0], &trace, DENIED).await;
        assert_eq!(errors(&trace, "WARN").len(), warnings);
    };
    let faults = async {
        fail_repeatedly(&proxies[0], &trace, OUTAGE).await;
        assert_eq!(errors(&trace, "WARN").len(), 0);
        deny(1).await;
    };
    tokio::select! {
        change = watch.changed() => panic!("{change:?}"),
        () = faults => {}
    }
    proxies[0].heal();
    assert!(with_timeout(watch.changed()).await.unwrap().is_some());
    tokio::select! {
        change = watch.changed() => panic!("{change:?}"),
        () = deny(2) => {}
    }
}

#[tokio::test]
async fn lead_warns_once_about_outage_and_once_about_later_permanent_error() {
    for retry in [Retry::default(), Retry::default().max_retries(0)] {
        let (fixture, trace) = (Fixture::with_servers(1), Trace::start());
        let (proxies, builder) = fixture.proxied();
        let manager = builder.outage_patience(Duration::ZERO).build().unwrap();
        let election = manager.election("e").retry(retry);
        proxies[0].reject_scripts(OUTAGE);
        let faults = async {
            for error in [OUTAGE, DENIED] {
                fail_repeatedly(&proxies[0], &trace, error).await;
            }
        };
        tokio::select! {
            result = election.lead(async |_| ControlFlow::Break(())) => panic!("{result:?}"),
            () = faults => {}
        }
        let warnings = errors(&trace, "WARN");
        assert!(warnings.len() == 2 && warnings[1].contains("no permissions"), "{warnings:?}");
    }
}

#[tokio::test]
async fn lead_logs_elected_once_after_outage() {
    let (fixture, trace) = (Fixture::with_servers(1), Trace::start());
    let (proxies, builder) = fixture.proxied();
    let election = builder.outage_patience(Duration::ZERO).build().unwrap().election("e");
    let (election, mut terms) = (election.ttl(LONG_TTL), Vec::new());
    proxies[0].reject_scripts(OUTAGE);
    let outage = async {
        fail_repeatedly(&proxies[0], &trace, OUTAGE).await;
        proxies[0].heal();
    };
    let leading = election.lead(async |guard| record_term(&mut terms, guard.fencing_token()));
    with_timeout(async { tokio::join!(leading, outage).0 }).await.unwrap();
    assert_elected(&trace, &terms[..1]);
}

#[tokio::test]
async fn lead_logs_elected_once_after_lost_term() {
    // The loss is found during the work, or only by the release.
    for is_found_early in [true, false] {
        let (fixture, trace) = (Fixture::with_servers(1), Trace::start());
        let (election, mut terms) = (fixture.manager().election("e").ttl(LONG_TTL), Vec::new());
        let leading = election.lead(async |guard| {
            let flow = record_term(&mut terms, guard.fencing_token());
            if terms.len() == 1 {
                fixture.servers()[0].del("e");
                if is_found_early {
                    guard.extend(LONG_TTL).await.unwrap_err();
                }
            }
            flow
        });
        with_timeout(leading).await.unwrap();
        assert_elected(&trace, &terms[1..2]);
    }
}

#[tokio::test]
async fn healthy_leader_logs_nothing_at_info_even_after_contention() {
    let (fixture, trace) = (Fixture::with_servers(1), Trace::start());
    let election = fixture.manager().election("e").ttl(LONG_TTL).retry(Retry::never());
    let (rival, mut terms) = (election.campaign().await.unwrap(), Vec::new());
    let resign = async {
        eventually("a campaign fails", async || !errors(&trace, "DEBUG").is_empty()).await;
        rival.release().await.unwrap();
    };
    let leading = election.lead(async |guard| record_term(&mut terms, guard.fencing_token()));
    with_timeout(async { tokio::join!(leading, resign).0 }).await.unwrap();
    let is_verbose = |level: &str| matches!(level, "DEBUG" | "TRACE");
    assert!(trace.events().iter().all(|event| is_verbose(&event.level)), "{}", trace.text());
}
