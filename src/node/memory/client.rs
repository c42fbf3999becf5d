//! A manager's client for an in-memory node.
//!
//! A *fault* is an outage or delay that a test has injected into the node.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::FutureExt;
use tokio::{
    task::{coop::consume_budget, unconstrained},
    time::Instant,
};

use super::{MemorySubscription, Store};
use crate::{
    claim::{
        Claim,
        command::{Command, ConnectionId, Identity, Outcome, Request, Response},
    },
    connection::{OnReconnect, context::OnProgress},
    error::NodeError,
    node::{
        read::{Peek, Search},
        subscriber::OnNotice,
    },
    protocol::error::Failure,
    rt::{self, background::Background},
    types::{key::Key, token::OwnerToken},
};

#[derive(Clone)]
pub(crate) struct MemoryClient {
    pub(crate) index: usize,
    pub(crate) store: Arc<Store>,
    pub(crate) node_timeout: Duration,
    pub(crate) background: Background,
    pub(crate) on_notice: OnNotice,
    /// Called when the node recovers from being down or hung.
    pub(crate) on_reconnect: OnReconnect,
    pub(crate) on_progress: OnProgress,
}

impl MemoryClient {
    /// Executes a claim's command immediately, or in a spawned task if a fault delays it.
    pub(crate) fn send(&self, claim: &Arc<Claim>, request: Request) {
        let client = self.clone();
        let claim = claim.clone();
        let call = MemoryCall { client, claim, request, was_executed: false, outcome: None };
        if self.store.faults.can_run_immediately() {
            call.run_now();
        } else {
            self.spawn_in_order(call.run_delayed());
        }
    }

    /// Like [`send`](Self::send), for a command that belongs to no claim and whose response is not needed.
    pub(crate) fn post(&self, identity: &Identity, command: Command) {
        if self.store.faults.can_run_immediately() {
            self.store.execute(identity, command, || true);
        } else {
            let (client, identity) = (self.clone(), identity.clone());
            self.spawn_in_order(async move { drop(client.execute(&identity, command).await) });
        }
    }

    /// Runs a call that a fault delays.
    fn spawn_in_order(&self, call: impl Future<Output = ()> + Send + 'static) {
        let Some(runtime) = self.background.runtime() else { return };
        let _entered = runtime.enter();
        // Poll once here, so that the command enters the node's queue in call order. Without `unconstrained`, a caller
        // that has exhausted its tokio budget would get `Pending` first, and a later command could overtake this one.
        let mut call = Box::pin(unconstrained(call));
        if call.as_mut().now_or_never().is_none() {
            rt::spawn(&runtime, call);
        }
    }

    /// Runs a lock command that belongs to no claim, and returns the response.
    pub(crate) async fn execute(
        &self,
        identity: &Identity,
        command: Command,
    ) -> Result<Response, NodeError> {
        let withdrawn_error = || self.error(Failure::Withdrawn);
        let operation =
            || self.store.execute(identity, command, || true).ok_or_else(withdrawn_error);
        let response = self.run_with_faults(operation).await;
        // An in-memory call almost never waits, so yield now and then. A caller in a loop could otherwise starve other
        // tasks.
        consume_budget().await;
        response
    }

    pub(crate) async fn ping(&self) -> Result<Duration, NodeError> {
        let sent_at = Instant::now();
        self.run_with_faults(|| Ok(())).await.map(|()| sent_at.elapsed())
    }

    pub(crate) async fn search(&self, search: &Search<'_>) -> Result<BTreeSet<String>, NodeError> {
        self.run_with_faults(|| Ok(search.scan_memory(&self.store))).await
    }

    pub(crate) async fn fetch_values(&self, keys: &[Arc<Key>]) -> Result<Vec<Peek>, NodeError> {
        let value = |found: Option<(OwnerToken, _)>| {
            found.map_or(Peek::Missing, |(value, _)| Peek::Value(value))
        };
        self.run_with_faults(|| Ok(self.store.get_all(keys).into_iter().map(value).collect())).await
    }

    pub(crate) async fn fetch_ttls(
        &self,
        keys: &[Arc<Key>],
    ) -> Result<Vec<Option<Duration>>, NodeError> {
        let ttl = |found: Option<(_, Duration)>| Some(found.map_or(Duration::ZERO, |(_, ttl)| ttl));
        self.run_with_faults(|| Ok(self.store.get_all(keys).into_iter().map(ttl).collect())).await
    }

    pub(crate) async fn fetch_writer_turn(&self, key: &Key) -> Option<u64> {
        self.run_with_faults(|| Ok(self.store.writer_turn(key))).await.ok()?
    }

    pub(crate) fn subscribe(&self, key: &Arc<Key>) -> MemorySubscription {
        self.store.subscribe(key, &self.on_notice)
    }

    /// Calls `on_reconnect` each time the node recovers from a fault, for as long as this future is polled.
    pub(crate) async fn keep_reconnecting(&self) -> ! {
        loop {
            self.store.faults.wait_for_recovery().await;
            (self.on_reconnect)();
        }
    }

    fn error(&self, failure: Failure) -> NodeError {
        NodeError::new(&self.store.name, failure)
    }

    async fn run_with_faults<T>(
        &self,
        operation: impl FnOnce() -> Result<T, NodeError>,
    ) -> Result<T, NodeError> {
        self.store.faults.run(&self.store.name, self.node_timeout, operation).await
    }
}

/// A claim's command in flight. Dropping it records the outcome on the claim, even if its runtime shuts down.
struct MemoryCall {
    client: MemoryClient,
    claim: Arc<Claim>,
    request: Request,
    /// Whether the command has been executed. Its reply may still be delayed.
    was_executed: bool,
    outcome: Option<Outcome>,
}

impl MemoryCall {
    /// Executes the command subject to the node's fault, and waits for the reply.
    async fn run_delayed(mut self) {
        let client = self.client.clone();
        let outcome = client.run_with_faults(|| Ok(self.run())).await;
        self.outcome = match outcome {
            Ok(outcome) => Some(outcome),
            Err(error) if self.was_executed => Some(Outcome::Indeterminate(error)),
            Err(error) => Some(Outcome::NotSent(error)),
        };
    }

    fn run_now(mut self) {
        self.outcome = Some(self.run());
    }

    /// Executes the command, unless it could set the key and the claim's release has already begun.
    fn run(&mut self) -> Outcome {
        let Self { client, claim, request, .. } = self;
        let may_send = || claim.begin_send(client.index, request.command);
        match client.store.execute(&claim.identity, request.command, may_send) {
            Some(response) => {
                self.was_executed = true;
                Outcome::Replied(response)
            }
            None => Outcome::NotSent(client.error(Failure::Withdrawn)),
        }
    }
}

impl Drop for MemoryCall {
    fn drop(&mut self) {
        let Self { client, claim, request, was_executed, outcome } = self;
        let outcome = outcome.take().unwrap_or_else(|| {
            let error = client.error(Failure::NoRuntime);
            if *was_executed { Outcome::Indeterminate(error) } else { Outcome::NotSent(error) }
        });
        let wakeups =
            claim.record_outcome(client.index, *request, ConnectionId::default(), outcome);
        wakeups.wake_and_report(claim, &*client.on_progress);
    }
}
