//! Helpers shared by the examples: the nodes to lock on, and a log with the elapsed time.

use std::{env, fmt::Display};

use redlatch::{LockManager, Node, Result};
use tokio::time::Instant;

/// Returns the servers in `REDLATCH_NODES`, or as many in-memory nodes as `in_memory` specifies if that variable is not
/// set.
pub(crate) fn nodes(in_memory: usize) -> Result<Vec<Node>> {
    match env::var("REDLATCH_NODES") {
        Ok(urls) if !urls.is_empty() => Node::list(&urls),
        _ => Ok((0..in_memory).map(|_| Node::in_memory()).collect()),
    }
}

/// Creates a manager for one node, or for a quorum of several.
pub(crate) fn manager(mut nodes: Vec<Node>) -> Result<LockManager> {
    match nodes.len() {
        1 => LockManager::single(nodes.remove(0)).build(),
        _ => LockManager::quorum(nodes).build(),
    }
}

/// Prints lines with the elapsed time, an actor and a message.
#[derive(Clone, Copy)]
pub(crate) struct Log {
    start: Instant,
}

impl Log {
    pub(crate) fn start(title: &str, nodes: &[Node]) -> Self {
        let names: Vec<_> = nodes.iter().map(Node::name).collect();
        println!("{title}\non {}\n", names.join(", "));
        Self { start: Instant::now() }
    }

    pub(crate) fn print(&self, actor: &str, message: impl Display) {
        println!("{:>5} ms  {actor:<10} {message}", self.start.elapsed().as_millis());
    }
}
