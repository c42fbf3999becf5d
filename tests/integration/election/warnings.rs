//! Errors that observers and `lead` retry instead of returning are logged as warnings, but not repeatedly.

use std::ops::ControlFlow;
use std::time::Duration;

use redlatch::Retry;

use crate::support::{Fixture, Proxy, Trace, eventually, secs, with_timeout};

const OUTAGE: &str = "LOADING Redis is loading the dataset in memory";
const DENIED: &str = "NOPERM this user has no permissions to run the 'evalsha' command";

/// The `error` fields of the election's events at this level.
fn errors(trace: &Trace, level: &str) -> Vec<String> {
    let events = trace.events().into_iter();
    let events = events.filter(|event| event.name == "redlatch::election" && event.level == level);
    events.map(|event| event.fields["error"].clone()).collect()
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
