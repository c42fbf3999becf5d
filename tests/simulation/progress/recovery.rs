//! Recovery: soon after an outage, a manager that has lived through it works like a new one.
//!
//! Hosts make calls while some or all nodes fail. [`RECOVERY_TIME`] after the nodes have returned, each host sends a
//! burst of requests for unused keys, which must all succeed, even if another minority has stopped meanwhile. From
//! then on, no node may have the key of a failed attempt, however late the network delivers its commands.
//!
//! # Conditions
//!
//! 1. The managers stay open.
//! 2. A connection that delivers an acquire late does not break before it has delivered the undo.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::deployment::{Deployment, Fault, Host, SETTLE_TIME};
use crate::{
    Result,
    simulation::{process::now, world::Sim},
};

const OUTAGES_PER_SCHEDULE: usize = 2;
const RECOVERY_TIME: Duration = Duration::from_secs(2);
const KEY_CHECK_INTERVAL: Duration = Duration::from_millis(500);
const NODE_TIMEOUT: Duration = Duration::from_millis(500);
/// The first is shorter than some outages, and the second longer than a schedule.
const TTLS: [Duration; 2] = [Duration::from_secs(5), Duration::from_secs(900)];

pub(super) async fn call_after_outage(sim: Arc<Sim>) {
    let rng = &sim.rng;
    let ttl = *rng.pick(&TTLS);
    let deployment =
        Deployment::start(sim.clone(), |builder| builder.ttl(ttl).node_timeout(NODE_TIMEOUT)).await;
    let hosts = &deployment.hosts;
    for _ in 0..OUTAGES_PER_SCHEDULE {
        let max_length = *rng.pick(&[2_000, 10_000, 25_000]);
        let length = rng.millis(100..max_length);
        let fault = *rng.pick(&[Fault::Stop, Fault::Hang, Fault::Partition, Fault::Delay(length)]);
        let nodes = &deployment.shuffled_nodes()[..=rng.index(deployment.servers.len())];
        let start_delay = rng.millis(0..40);
        let ends_at = now() + start_delay + length;
        let outage = async {
            sleep(start_delay).await;
            deployment.fail(nodes, fault);
            sleep(length).await;
            deployment.recover(nodes);
        };
        let call = |host| deployment.call_during_outage(host, ends_at);
        tokio::join!(biased; outage, join_all(hosts.iter().map(call)));
        let returned_at = now();
        sleep(RECOVERY_TIME).await;
        let may_stop = deployment.servers.len() > 1 && rng.chance(30);
        let stopped = if may_stop { deployment.random_minority() } else { Vec::new() };
        deployment.fail(&stopped, Fault::Stop);
        join_all(hosts.iter().map(|host| deployment.send_burst(host))).await;
        deployment.recover(&stopped);
        // A node that was stopped again has had another outage.
        let returned_at = if stopped.is_empty() { returned_at } else { now() };
        sleep((returned_at + RECOVERY_TIME).saturating_duration_since(now()).max(SETTLE_TIME))
            .await;
        while now() <= returned_at + RECOVERY_TIME + length {
            deployment.check_no_keys_after_outage();
            sleep(KEY_CHECK_INTERVAL).await;
        }
    }
}

impl Deployment {
    /// Makes no, one or many calls, some of which are cancelled.
    async fn call_during_outage(&self, host: &Host, ends_at: Instant) {
        let rng = &self.sim.rng;
        let calls = async {
            for number in 0..*rng.pick(&[0, 1, 1, 3, 40]) {
                let max_delay = *rng.pick(&[40, 1_000]);
                sleep(rng.millis(0..max_delay)).await;
                let key = format!("during-{}-{}", host.index, number % 3);
                if rng.chance(15) {
                    drop(host.manager.inspect(key).await);
                    continue;
                }
                let result = timeout(rng.millis(0..2_000), self.try_lock(host, key)).await;
                self.log(host, format_args!("during the outage: {result:?}"));
            }
        };
        let _in_time = host.process.run(Box::pin(timeout_at(ends_at, calls))).await;
    }

    /// Requests several unused keys and sets at once, and checks that all are granted.
    pub(super) async fn send_burst(&self, host: &Host) {
        let count = 1 + self.sim.rng.index(6);
        let keys = (0..count).map(|number| format!("after-{}-{number}", host.index));
        for result in host.process.run(join_all(keys.map(|key| self.try_lock(host, key)))).await {
            self.sim.oracle.check(result.is_ok(), || {
                format!("{}: a request for a free key failed: {result:?}", host.process.name)
            });
        }
    }

    /// Tries to lock the key, alone or in a set, and drops the guard. Must run in the host's process.
    async fn try_lock(&self, host: &Host, key: String) -> Result<()> {
        if self.sim.rng.chance(30) {
            let request = host.manager.lock_all([format!("{key}-other"), key]);
            Box::pin(request.try_acquire()).await.map(drop)
        } else {
            Box::pin(host.manager.lock(key).try_acquire()).await.map(drop)
        }
    }

    fn check_no_keys_after_outage(&self) {
        for server in &self.servers {
            let (name, locks) = (&server.name, server.locks());
            self.sim
                .oracle
                .check(locks.is_empty(), || format!("{name}: left by the outage: {locks:?}"));
        }
    }
}
