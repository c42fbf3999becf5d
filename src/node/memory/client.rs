//! A manager's way to a node in memory.

use std::{collections::BTreeSet, convert::Infallible, sync::Arc, time::Duration};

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
    connection::{Recovered, context::OnRelease},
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
    /// Called when the node has gone and is back.
    pub(crate) recovered: Recovered,
    pub(crate) on_release: OnRelease,
}

impl MemoryClient {
    /// Carries a command of a claim out at once, unless the node has a fault: then somebody has to wait for it.
    pub(crate) fn post(&self, claim: &Arc<Claim>, asked: Request) {
        let client = self.clone();
        let claim = claim.clone();
        let call = MemoryCall { client, claim, asked, has_begun: false, outcome: None };
        if self.store.switch.is_clear() {
            call.carry_out();
        } else if let Some(runtime) = self.background.runtime() {
            let _entered = runtime.enter();
            // Unconstrained: a caller that has used up its budget would be turned away, and the place in the order be lost.
            let mut call = Box::pin(unconstrained(call.see_through()));
            if call.as_mut().now_or_never().is_none() {
                rt::spawn(&runtime, call);
            }
        }
    }

    pub(crate) async fn ask(
        &self,
        whose: &Identity,
        command: Command,
    ) -> Result<Response, NodeError> {
        let withdrawn = || self.error(Failure::Withdrawn);
        let carry_out = || self.store.carry_out(whose, command, || true).ok_or_else(withdrawn);
        let answer = self.pass(carry_out).await;
        // It hardly ever waits, but its callers must not keep others from running.
        consume_budget().await;
        answer
    }

    pub(crate) async fn ping(&self) -> Result<Duration, NodeError> {
        let sent = Instant::now();
        self.pass(|| Ok(())).await.map(|()| sent.elapsed())
    }

    pub(crate) async fn search(&self, search: &Search<'_>) -> Result<BTreeSet<String>, NodeError> {
        self.pass(|| Ok(search.of_store(&self.store))).await
    }

    pub(crate) async fn values(&self, keys: &[Arc<Key>]) -> Result<Vec<Peek>, NodeError> {
        let value = |found: Option<(OwnerToken, _)>| {
            found.map_or(Peek::Nothing, |(value, _)| Peek::Value(value))
        };
        self.pass(|| Ok(self.store.find(keys).into_iter().map(value).collect())).await
    }

    pub(crate) async fn lives(
        &self,
        keys: &[Arc<Key>],
    ) -> Result<Vec<Option<Duration>>, NodeError> {
        let life =
            |found: Option<(_, Duration)>| Some(found.map_or(Duration::ZERO, |(_, life)| life));
        self.pass(|| Ok(self.store.find(keys).into_iter().map(life).collect())).await
    }

    pub(crate) fn listen(&self, key: &Arc<Key>) -> MemorySubscription {
        self.store.listen(self.index, key, &self.on_notice)
    }

    pub(crate) async fn mend(&self) -> Infallible {
        loop {
            self.store.switch.comes_back().await;
            (self.recovered)();
        }
    }

    fn error(&self, failure: Failure) -> NodeError {
        NodeError::new(&self.store.name, failure)
    }

    async fn pass<T>(
        &self,
        carry_out: impl FnOnce() -> Result<T, NodeError>,
    ) -> Result<T, NodeError> {
        self.store.switch.pass(&self.store.name, self.node_timeout, carry_out).await
    }
}

/// A command of a claim on its way. Whatever becomes of it is noted, also where its runtime ends.
struct MemoryCall {
    client: MemoryClient,
    claim: Arc<Claim>,
    asked: Request,
    /// It was carried out, though the answer may not have come.
    has_begun: bool,
    outcome: Option<Outcome>,
}

impl MemoryCall {
    /// Waits until the node carries it out and answers.
    async fn see_through(mut self) {
        let client = self.client.clone();
        let outcome = client.pass(|| Ok(self.run())).await;
        self.outcome = match outcome {
            Ok(outcome) => Some(outcome),
            Err(error) if self.has_begun => Some(Outcome::Indeterminate(error)),
            Err(error) => Some(Outcome::NotSent(error)),
        };
    }

    fn carry_out(mut self) {
        self.outcome = Some(self.run());
    }

    fn run(&mut self) -> Outcome {
        let Self { client, claim, asked, .. } = self;
        let may_follow = || claim.begin_send(client.index, asked.command);
        match client.store.carry_out(&claim.identity, asked.command, may_follow) {
            Some(answer) => {
                self.has_begun = true;
                Outcome::Replied(answer)
            }
            None => Outcome::NotSent(client.error(Failure::Withdrawn)),
        }
    }
}

impl Drop for MemoryCall {
    fn drop(&mut self) {
        let Self { client, claim, asked, has_begun, outcome } = self;
        let outcome = outcome.take().unwrap_or_else(|| {
            let error = client.error(Failure::NoRuntime);
            if *has_begun { Outcome::Indeterminate(error) } else { Outcome::NotSent(error) }
        });
        let news = claim.record_outcome(client.index, *asked, ConnectionId::default(), outcome);
        news.wake_and_report(claim, &*client.on_release);
    }
}
