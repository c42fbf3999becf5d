//! The links between processes and servers: the distance of each, and which of them are cut.

use std::{collections::BTreeMap, sync::Mutex, time::Duration};

use tokio::time::{Instant, sleep};

use super::{process::Process, server::Server};
use crate::rt::lock;

/// How often a connection attempt over a cut link is repeated, like a TCP SYN.
const SYN_INTERVAL: Duration = Duration::from_millis(50);

/// The links by process name and server name. A link without an entry has no distance and is not cut.
#[derive(Default)]
pub(super) struct Links(Mutex<BTreeMap<String, BTreeMap<String, Link>>>);

#[derive(Clone, Copy, Default)]
struct Link {
    /// The one-way latency, which is added to the random delay of each message.
    distance: Duration,
    is_cut: bool,
    /// When the last message was sent, and its random delay.
    last_message: Option<(Instant, Duration)>,
}

impl Links {
    pub(super) fn set_distance(&self, process: &Process, server: &Server, distance: Duration) {
        self.update(process, server, |link| link.distance = distance);
    }

    /// Silently drops all traffic on the link's connections, and blocks new connections until [`restore`](Self::restore).
    pub(super) fn cut(&self, process: &Process, server: &Server) {
        self.block(process, server);
        for conn in server.conns() {
            if conn.process.as_ref().is_some_and(|other| other.name == process.name) {
                conn.blackhole(true, true);
            }
        }
    }

    /// Blocks new connections until [`restore`](Self::restore).
    pub(super) fn block(&self, process: &Process, server: &Server) {
        self.update(process, server, |link| link.is_cut = true);
    }

    /// Allows new connections. Those that existed when the link was cut keep dropping their traffic.
    pub(super) fn restore(&self, process: &Process, server: &Server) {
        self.update(process, server, |link| link.is_cut = false);
    }

    /// Waits until a connection attempt of the current process has reached `server`.
    pub(super) async fn cross(&self, server: &str) {
        let process = Process::current();
        let link = || self.get(process.as_deref(), server);
        if !link().distance.is_zero() {
            sleep(2 * link().distance).await;
        }
        while link().is_cut {
            sleep(SYN_INTERVAL).await;
        }
    }

    fn get(&self, process: Option<&Process>, server: &str) -> Link {
        let links = lock(&self.0);
        process
            .and_then(|process| links.get(&process.name)?.get(server).copied())
            .unwrap_or_default()
    }

    fn update(&self, process: &Process, server: &Server, change: impl FnOnce(&mut Link)) {
        let mut links = lock(&self.0);
        change(
            links.entry(process.name.clone()).or_default().entry(server.name.clone()).or_default(),
        );
    }
}

impl Server {
    /// Draws the latency of one message between this server and `process`. On a link with an entry, messages that
    /// are sent together arrive together, as in one TCP segment.
    pub(super) fn delay_for(&self, process: Option<&Process>) -> Duration {
        let (delay, now) = (self.sim.delay(), Instant::now());
        let mut links = lock(&self.sim.links.0);
        let link = process.and_then(|process| links.get_mut(&process.name)?.get_mut(&self.name));
        let Some(link) = link else { return delay };
        link.last_message.take_if(|(sent_at, _)| *sent_at != now);
        link.distance + link.last_message.get_or_insert((now, delay)).1
    }
}
