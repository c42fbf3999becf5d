//! Which servers the nodes of a manager lead to: no server may vote twice.
//!
//! The names do not tell. `localhost`, an alias and a load balancer may all lead to a server that another node names too.
//! Its second vote would be worth nothing, and after the release by one name it would say by the other that the lock is
//! gone. So each new connection of a quorum asks for the ID of the server's run.
//!
//! - **At first** no node is used before the others have had time to tell, too. If two of them are one server, the
//!   setting is wrong: none is asked for a lock, and the caller learns both names.
//! - **Once a majority is known to be as many servers**, the setting is right. A name that leads to another node's server
//!   from then on is out, as if it were silent, until it leads elsewhere.
//! - A server that does not tell counts as one of its own: proxies, and users who may not ask.
//!
//! A cluster is one node, and all its masters are its servers.

use std::{
    pin::pin,
    sync::{Arc, Mutex},
    time::Duration,
};

use tokio::{
    sync::Notify,
    time::{Instant, timeout_at},
};

use crate::{protocol::error::Failure, rt::lock, types::validity::quorum};

/// How long the last nodes may take to tell once a majority could: there can be a lock without them, and its time runs.
const LAST_WORD: Duration = Duration::from_millis(100);

/// The servers of a manager's nodes.
#[derive(Debug)]
pub(crate) struct Servers {
    names: Box<[Arc<str>]>,
    known: Mutex<Known>,
    changed: Notify,
}

#[derive(Debug)]
struct Known {
    nodes: Box<[Telling]>,
    /// A majority of the nodes is known to be as many servers.
    are_apart: bool,
}

/// What a node has told.
#[derive(Clone, Debug)]
enum Telling {
    /// It was not asked, or has not answered yet.
    Awaited,
    Unreached,
    /// The IDs of its servers' runs, as far as it tells them.
    Told(Vec<String>),
}

impl Servers {
    /// Takes each node's name, and whether the node is in memory and thus has no run ID.
    pub(crate) fn new<'a>(nodes: impl Iterator<Item = (&'a str, bool)> + Clone) -> Self {
        let telling = |(_, is_in_memory)| {
            if is_in_memory { Telling::Told(Vec::new()) } else { Telling::Awaited }
        };
        let known = Known { nodes: nodes.clone().map(telling).collect(), are_apart: false };
        let names = nodes.map(|(name, _)| name.into()).collect();
        Self { names, known: Mutex::new(known), changed: Notify::new() }
    }

    /// Whether there is anything to compare.
    pub(crate) const fn are_several(&self) -> bool {
        self.names.len() > 1
    }

    /// Begins to ask a node. Dropping the roll call says that it is not to be waited for.
    pub(crate) fn ask(&self, node: usize) -> RollCall<'_> {
        let mut known = lock(&self.known);
        // Later, what it was is another's only if it leads elsewhere now.
        if !known.are_apart {
            known.nodes[node] = Telling::Awaited;
        }
        RollCall { servers: self, node }
    }

    /// Waits until the nodes have told who they are, or what the others would tell can wait.
    async fn hear_out(&self, patience: Duration) {
        let began = Instant::now();
        loop {
            let mut changed = pin!(self.changed.notified());
            changed.as_mut().enable();
            let longest = match lock(&self.known).misses() {
                Outstanding::Nobody => return,
                Outstanding::Few => LAST_WORD.min(patience),
                Outstanding::Many => patience,
            };
            if timeout_at(began + longest, changed).await.is_err() {
                return;
            }
        }
    }

    /// Why the node must not vote, if it must not.
    fn judge(&self, node: usize) -> Option<Failure> {
        let mut known = lock(&self.known);
        let nodes = known.nodes.len();
        let named = |node: usize| self.names[node].clone();
        if known.are_apart {
            let other = (0..nodes).find(|other| *other != node && known.are_one(*other, node))?;
            known.nodes[node] = Telling::Unreached;
            return Some(Failure::SameServer {
                nodes: [named(other), named(node)],
                permanent: false,
            });
        }
        let mut pairs = (0..nodes).flat_map(|one| (one + 1..nodes).map(move |other| (one, other)));
        if let Some((one, other)) = pairs.find(|(one, other)| known.are_one(*one, *other)) {
            return Some(Failure::SameServer {
                nodes: [named(one), named(other)],
                permanent: true,
            });
        }
        known.are_apart = known.told() >= quorum(nodes);
        None
    }
}

/// Who has not told yet.
enum Outstanding {
    Nobody,
    /// A majority has told.
    Few,
    Many,
}

impl Known {
    fn told(&self) -> usize {
        self.nodes.iter().filter(|node| matches!(node, Telling::Told(_))).count()
    }

    fn misses(&self) -> Outstanding {
        let is_awaited = |node: &Telling| matches!(node, Telling::Awaited);
        if self.are_apart || !self.nodes.iter().any(is_awaited) {
            Outstanding::Nobody
        } else if self.told() >= quorum(self.nodes.len()) {
            Outstanding::Few
        } else {
            Outstanding::Many
        }
    }

    /// Whether two nodes have a server in common.
    fn are_one(&self, one: usize, other: usize) -> bool {
        match (&self.nodes[one], &self.nodes[other]) {
            (Telling::Told(one), Telling::Told(other)) => one.iter().any(|id| other.contains(id)),
            _ => false,
        }
    }
}

/// A node that is being asked who it is.
pub(crate) struct RollCall<'a> {
    servers: &'a Servers,
    node: usize,
}

impl RollCall<'_> {
    /// Notes the answer. Returns why the node must not vote, if it must not, once the others have told too or `patience`
    /// is over.
    pub(crate) async fn answered(self, runs: Vec<String>, patience: Duration) -> Option<Failure> {
        if !self.servers.are_several() {
            return None;
        }
        lock(&self.servers.known).nodes[self.node] = Telling::Told(runs);
        self.servers.changed.notify_waiters();
        self.servers.hear_out(patience).await;
        self.servers.judge(self.node)
    }
}

impl Drop for RollCall<'_> {
    fn drop(&mut self) {
        let mut known = lock(&self.servers.known);
        if matches!(known.nodes[self.node], Telling::Awaited) {
            known.nodes[self.node] = Telling::Unreached;
            drop(known);
            self.servers.changed.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;

    use super::*;

    const PATIENCE: Duration = Duration::from_secs(1);

    fn servers(count: usize) -> Servers {
        let names: Vec<_> = (0..count).map(|number| format!("n{number}:6379")).collect();
        Servers::new(names.iter().map(|name| (name.as_str(), false)))
    }

    /// What comes of asking a node whose servers have these runs.
    async fn asked(servers: &Servers, node: usize, runs: &[&str]) -> Option<String> {
        let runs = runs.iter().map(|run| (*run).to_owned()).collect();
        let failure = servers.ask(node).answered(runs, PATIENCE).await?;
        Some(format!("{failure}{}", if failure.is_permanent() { ", for good" } else { "" }))
    }

    async fn all_asked(servers: &Servers, runs: &[&[&str]]) -> Vec<Option<String>> {
        join_all(runs.iter().enumerate().map(|(node, runs)| asked(servers, node, runs))).await
    }

    #[tokio::test(start_paused = true)]
    async fn none_is_used_while_two_are_one() {
        let servers = servers(3);
        let told = all_asked(&servers, &[&["a"], &["b"], &["a"]]).await;
        let problem = "n0:6379 and n2:6379 are the same server, for good";
        assert_eq!(told, vec![Some(problem.to_owned()); 3]);
        assert_eq!(asked(&servers, 1, &["b"]).await.unwrap(), problem, "it stays so");
        assert_eq!(asked(&servers, 2, &["c"]).await, None, "it is mended");
    }

    #[tokio::test(start_paused = true)]
    async fn a_name_that_comes_to_lead_to_anothers_server_is_out() {
        let servers = servers(3);
        assert_eq!(all_asked(&servers, &[&["a"], &["b"], &["c"]]).await, vec![None; 3]);
        let problem = "n0:6379 and n1:6379 are the same server";
        assert_eq!(asked(&servers, 1, &["a"]).await.unwrap(), problem);
        assert_eq!(asked(&servers, 0, &["a"]).await, None, "the server is its own");
        assert_eq!(asked(&servers, 2, &["b"]).await, None, "nobody has that now");
        assert_eq!(asked(&servers, 1, &["c"]).await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_cluster_has_a_server_in_common_with_one_of_its_servers() {
        let told = all_asked(&servers(2), &[&["a", "b", "c"], &["b"]]).await;
        assert!(told.iter().all(Option::is_some), "{told:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn who_does_not_tell_is_one_of_its_own() {
        assert_eq!(all_asked(&servers(3), &[&[], &[], &["a"]]).await, vec![None; 3]);
    }

    #[tokio::test(start_paused = true)]
    async fn nobody_waits_long_for_the_silent() {
        let (servers, began) = (servers(3), Instant::now());
        let _silent = servers.ask(2);
        assert_eq!(all_asked(&servers, &[&["a"], &["b"]]).await, vec![None; 2]);
        assert_eq!(began.elapsed(), LAST_WORD);
    }

    #[tokio::test(start_paused = true)]
    async fn nobody_waits_for_who_is_out_of_reach() {
        let (servers, began) = (servers(2), Instant::now());
        let (told, ()) = tokio::join!(asked(&servers, 0, &["a"]), async { drop(servers.ask(1)) });
        assert_eq!((told, began.elapsed()), (None, Duration::ZERO));
    }
}
