//! Metrics as the Prometheus exporter shows them.

use metrics_exporter_prometheus::PrometheusBuilder;
use redlatch::LockManager;

use crate::support::Server;

#[test]
fn exporter_receives_each_kind_of_metric_with_its_description() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let server = Server::start();
    metrics::with_local_recorder(&recorder, || {
        redlatch::describe_metrics();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let builder = LockManager::single(server.url()).node_timeout(crate::support::MAX_WAIT);
            let manager = builder.build().unwrap();
            let guard = manager.lock("k").await.unwrap();
            server.del("k");
            guard.try_extend(guard.ttl()).await.unwrap_err();
            guard.forget();
        });
    });
    let text = recorder.handle().render();
    for line in [
        "redlatch_acquire_seconds_count{outcome=\"acquired\"} 1",
        "redlatch_losses_total{reason=\"taken\"} 1",
        "redlatch_guards 0",
        "redlatch_node_seconds_count{node=",
        "# HELP redlatch_guards guards of held locks",
    ] {
        assert!(text.contains(line), "{line:?} is not in {text}");
    }
}
