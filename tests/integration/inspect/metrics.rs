//! Metrics recorded through the `metrics` facade.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::Future,
    path::Path,
    sync::{Arc, Mutex},
};

use metrics::{
    Counter, CounterFn, Gauge, GaugeFn, Histogram, HistogramFn, Key, KeyName, Metadata, Recorder,
    SharedString, Unit,
};
use redlatch::{LockManager, OwnerToken, Retry};

use crate::support::{Fixture, Server, eventually, millis, secs, with_timeout};

/// A recorder that stores each value under the name of its Prometheus series.
#[derive(Clone, Debug, Default)]
struct Scrape(Arc<Mutex<BTreeMap<String, f64>>>);

impl Scrape {
    /// The value of `redlatch_{series}`, zero if nothing was recorded.
    fn value(&self, series: &str) -> f64 {
        let values = self.0.lock().unwrap();
        values.get(&format!("redlatch_{series}")).copied().unwrap_or_default()
    }

    fn assert_value(&self, series: &str, count: u32) {
        let value = self.value(series);
        assert!((value - f64::from(count)).abs() < 1e-9, "{series}: {self:?}");
    }

    fn series(&self, key: &Key) -> Arc<Series> {
        let labels: Vec<_> =
            key.labels().map(|label| format!("{}=\"{}\"", label.key(), label.value())).collect();
        let labels =
            if labels.is_empty() { String::new() } else { format!("{{{}}}", labels.join(",")) };
        Arc::new(Series { name: key.name().to_owned(), labels, scrape: self.clone() })
    }
}

impl Recorder for Scrape {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        Counter::from_arc(self.series(key))
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::from_arc(self.series(key))
    }

    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::from_arc(self.series(key))
    }
}

/// A metric name with one set of labels.
struct Series {
    name: String,
    labels: String,
    scrape: Scrape,
}

impl Series {
    fn change(&self, suffix: &str, change: impl FnOnce(f64) -> f64) {
        let mut values = self.scrape.0.lock().unwrap();
        let value = values.entry(format!("{}{suffix}{}", self.name, self.labels)).or_default();
        *value = change(*value);
    }
}

impl CounterFn for Series {
    fn increment(&self, by: u64) {
        self.change("", |value| value + by as f64);
    }

    fn absolute(&self, value: u64) {
        self.change("", |_| value as f64);
    }
}

impl GaugeFn for Series {
    fn increment(&self, by: f64) {
        self.change("", |value| value + by);
    }

    fn decrement(&self, by: f64) {
        self.change("", |value| value - by);
    }

    fn set(&self, value: f64) {
        self.change("", |_| value);
    }
}

impl HistogramFn for Series {
    fn record(&self, sample: f64) {
        self.change("_sum", |sum| sum + sample);
        self.change("_count", |count| count + 1.0);
    }
}

/// Runs `test` with its own thread-local recorder, on a current-thread runtime so that every task uses that recorder.
fn recorded<F: Future<Output = ()>>(test: impl FnOnce(Scrape) -> F) {
    let scrape = Scrape::default();
    metrics::with_local_recorder(&scrape, || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(test(scrape.clone()));
    });
}

#[test]
fn acquires_are_counted_by_outcome_with_attempts() {
    recorded(async |scrape| {
        let fixture = Fixture::in_memory(3);
        let manager = fixture.manager();
        let guard = manager.lock("k").await.unwrap();
        manager.lock("k").try_acquire().await.unwrap_err();
        let retry = Retry::jittered(millis(1), millis(1)).max_retries(2);
        manager.lock("k").retry(retry).acquire().await.unwrap_err();
        drop(tokio::time::timeout(millis(20), manager.lock("k").acquire()).await);
        guard.release().await.unwrap();
        manager.close().await;
        manager.lock("k").acquire().await.unwrap_err();
        manager.lock("").acquire().await.unwrap_err();
        let outcomes =
            [("acquired", 1), ("contended", 2), ("cancelled", 1), ("closed", 1), ("refused", 1)];
        for (outcome, count) in outcomes {
            scrape.assert_value(&format!("acquire_seconds_count{{outcome=\"{outcome}\"}}"), count);
        }
        scrape.assert_value("acquire_attempts_sum{outcome=\"acquired\"}", 1);
        scrape.assert_value("acquire_attempts_sum{outcome=\"contended\"}", 4);
        assert!(scrape.value("acquire_seconds_sum{outcome=\"cancelled\"}") >= 0.02);
    });
}

#[test]
fn guards_and_waiters_gauges_track_live_counts() {
    recorded(async |scrape| {
        let manager = LockManager::in_memory();
        let guard = manager.lock("k").await.unwrap();
        let others = [manager.lock("a").await.unwrap(), manager.lock("b").await.unwrap()];
        let waiting = tokio::spawn(manager.lock("k").acquire());
        eventually("the waiter is counted", async || scrape.value("waiters") > 0.5).await;
        scrape.assert_value("guards", 3);
        scrape.assert_value("waiters", 1);
        let [released, forgotten] = others;
        released.release().await.unwrap();
        forgotten.forget();
        drop(guard);
        drop(with_timeout(waiting).await.unwrap().unwrap());
        scrape.assert_value("guards", 0);
        scrape.assert_value("waiters", 0);
        scrape.assert_value("hold_seconds_count", 4);
    });
}

#[test]
fn loss_is_counted_once_by_reason() {
    recorded(async |scrape| {
        let manager = Fixture::in_memory(1).builder().release_timeout(millis(20)).build().unwrap();
        let guard = manager.lock("k").ttl(millis(20)).await.unwrap();
        with_timeout(guard.lost()).await;
        with_timeout(guard.lost()).await;
        drop(guard);
        let kept = manager.lock("kept").ttl(secs(60)).await.unwrap();
        drop(manager.lock("dropped").ttl(secs(60)).await.unwrap());
        manager.close().await;
        assert!(!kept.is_valid());
        scrape.assert_value("losses_total{reason=\"expired\"}", 1);
        scrape.assert_value("losses_total{reason=\"closed\"}", 1);
        scrape.assert_value("losses_total{reason=\"taken\"}", 0);
    });
}

#[test]
fn guard_of_released_lock_counts_as_lost_only_if_it_was_checked() {
    for (is_renewed, is_checked) in [(false, false), (false, true), (true, false), (true, true)] {
        recorded(async |scrape| {
            let request = LockManager::in_memory().lock("k").owner(OwnerToken::random());
            let request = if is_renewed { request.auto_renew() } else { request };
            let older = request.clone().await.unwrap();
            drop(request.acquire_or_extend().await.unwrap());
            assert!(!is_checked || !older.is_valid());
            drop(older);
            scrape.assert_value("losses_total{reason=\"taken\"}", is_checked.into());
            scrape.assert_value("guards", 0);
        });
    }
}

#[test]
fn extend_by_key_counts_as_no_acquire_hold_or_loss() {
    recorded(async |scrape| {
        let manager = Fixture::in_memory(3).manager();
        let ticket = manager.lock("k").await.unwrap().into_ticket();
        let before = scrape.0.lock().unwrap().clone();
        manager.try_extend("k", ticket.owner_token(), secs(60)).await.unwrap();
        manager.try_extend("k", &OwnerToken::random(), secs(60)).await.unwrap_err();
        manager.close().await;
        assert_eq!(*scrape.0.lock().unwrap(), before);
    });
}

#[test]
fn renewal_margin_and_node_latency_are_recorded() {
    recorded(async |scrape| {
        let fixture = Fixture::with_servers(3);
        let request = fixture.manager().lock("k").ttl(secs(600));
        let guard = request.auto_renew_every(millis(20)).await.unwrap();
        eventually("the lock is renewed", async || {
            scrape.value("renewal_margin_seconds_count") > 1.5
        })
        .await;
        assert!(scrape.value("renewal_margin_seconds_sum") > 600.0);
        for server in fixture.servers() {
            let series = format!("node_seconds_count{{node=\"{}\"}}", server.name());
            eventually(&series, async || scrape.value(&series) > 1.5).await;
        }
        guard.release().await.unwrap();
        scrape.assert_value("renewal_failures_total", 0);
    });
}

#[test]
fn renewal_release_and_node_failures_are_counted() {
    recorded(async |scrape| {
        let fixture = Fixture::with_servers(1);
        let builder = fixture.builder().node_timeout(millis(100)).release_timeout(millis(150));
        let manager = builder.build().unwrap();
        let request = manager.lock("k").ttl(secs(600));
        let guard = request.auto_renew_every(millis(50)).await.unwrap();
        fixture.servers().iter().for_each(Server::pause);
        eventually("a renewal fails", async || scrape.value("renewal_failures_total") > 0.5).await;
        assert!(guard.release().await.unwrap_err().is_unavailable());
        eventually("the release fails", async || scrape.value("release_failures_total") > 0.5)
            .await;
        let name = fixture.servers()[0].name();
        assert!(scrape.value(&format!("node_failures_total{{node=\"{name}\"}}")) > 0.5);
        let outage = manager.lock("k").try_acquire().await.unwrap_err();
        assert!(outage.is_unavailable());
        scrape.assert_value("acquire_seconds_count{outcome=\"unavailable\"}", 1);
        fixture.servers().iter().for_each(Server::resume);
    });
}

#[test]
fn label_is_set_on_every_lock_series() {
    recorded(async |scrape| {
        let fixture = Fixture::with_servers(1);
        let builder = fixture.builder().node_timeout(millis(100)).release_timeout(millis(150));
        let manager = builder.build().unwrap();
        let request = |key: &str| manager.lock(key).ttl(secs(600)).label("nightly");
        let guard = request("k").auto_renew_every(millis(50)).await.unwrap();
        let set = manager.lock_all(["a"]).ttl(secs(600)).label("nightly").await.unwrap();
        request("k").try_acquire().await.unwrap_err();
        request("").await.unwrap_err();
        let labelled = |name: &str| scrape.value(&format!("{name}{{label=\"nightly\"}}"));
        eventually("the lock is renewed", async || labelled("renewal_margin_seconds_count") > 0.5)
            .await;
        fixture.servers().iter().for_each(Server::pause);
        eventually("a renewal fails", async || labelled("renewal_failures_total") > 0.5).await;
        assert!(guard.release().await.unwrap_err().is_unavailable());
        eventually("the release fails", async || labelled("release_failures_total") > 0.5).await;
        manager.close().await;
        drop(set);
        let values = scrape.0.lock().unwrap();
        let ours: Vec<_> = values.keys().filter(|name| !name.contains("_node_")).collect();
        assert!(ours.iter().all(|name| name.contains("label=\"nightly\"")), "{ours:#?}");
        let named =
            ["acquire_seconds", "acquire_attempts", "hold_seconds", "renewal_margin_seconds"];
        let counted = ["renewal_failures", "losses", "release_failures", "guards", "waiters"];
        for name in named.into_iter().chain(counted) {
            assert!(ours.iter().any(|series| series[9..].starts_with(name)), "{name}: {ours:#?}");
        }
        fixture.servers().iter().for_each(Server::resume);
    });
}

/// The dashboard shows every recorded metric, and neither it nor the alerts query a metric that does not exist.
#[test]
fn dashboard_and_alerts_match_recorded_metrics() {
    let source = include_str!("../../../src/metrics.rs");
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("examples/observability");
    let [dashboard, alerts] = ["dashboard.json", "alerts.yml"]
        .map(|name| std::fs::read_to_string(folder.join(name)).expect("the file is readable"));
    serde_json::from_str::<serde_json::Value>(&dashboard).expect("the dashboard is JSON");

    let recorded: BTreeSet<_> = names(source).collect();
    assert_eq!(recorded, names(&dashboard).map(strip_histogram_suffix).collect());
    let alerted: BTreeSet<_> = names(&alerts).map(strip_histogram_suffix).collect();
    assert!(alerted.len() > 3 && alerted.is_subset(&recorded), "{alerted:?}");
    for (label, value) in matchers(&dashboard).chain(matchers(&alerts)) {
        let is_known = label == "quantile" || source.contains(&format!("\"{value}\""));
        assert!(is_known, "no series has {label}={value}");
    }
}

/// Strips the `_sum` or `_count` suffix that an exporter appends to a histogram's name.
fn strip_histogram_suffix(name: &str) -> &str {
    let stem = name.strip_suffix("_sum").or_else(|| name.strip_suffix("_count"));
    stem.unwrap_or(name)
}

/// Extracts the `label="value"` and `label!="value"` matchers from PromQL queries. In JSON their quotes are escaped.
fn matchers(text: &str) -> impl Iterator<Item = (&str, &str)> {
    ["outcome", "reason", "quantile"].into_iter().flat_map(move |label| {
        let after = text.split(label).skip(1);
        let value = after.filter_map(|rest| rest.trim_start_matches('!').strip_prefix('='));
        value
            .filter_map(move |rest| Some((label, rest.split(['"', '\\']).find(|s| !s.is_empty())?)))
    })
}

/// The table in `docs/monitoring.md` lists exactly the metrics that are recorded.
#[test]
fn guide_lists_every_recorded_metric() {
    let sources =
        [include_str!("../../../src/metrics.rs"), include_str!("../../../docs/monitoring.md")];
    let [recorded, documented] = sources.map(|text| names(text).collect::<BTreeSet<_>>());
    assert_eq!(recorded, documented);
    assert!(recorded.len() > 10);
}

fn names(text: &str) -> impl Iterator<Item = &str> {
    let words = text.split(|c: char| !(c.is_ascii_alphanumeric() || c == '_'));
    words.filter(|word| word.starts_with("redlatch_"))
}

#[cfg(feature = "test-util")]
#[test]
fn late_reply_after_release_is_not_counted_as_loss() {
    recorded(async |scrape| {
        tokio::time::pause();
        let (nodes, faults): (Vec<_>, Vec<_>) =
            (0..3).map(|_| redlatch::Node::in_memory_with_faults()).unzip();
        let manager = LockManager::quorum(nodes).build().unwrap();
        faults[0].delay(millis(300));
        manager.lock("k").ttl(millis(200)).await.unwrap().release().await.unwrap();
        tokio::time::sleep(secs(1)).await;
        scrape.assert_value("losses_total{reason=\"expired\"}", 0);
        scrape.assert_value("guards", 0);
    });
}
