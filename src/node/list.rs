//! Several nodes in one text.

use super::Node;
use crate::{
    config::parse::urls,
    error::{Error, Result},
};

impl Node {
    /// Reads a list of URLs, as it is written in an environment variable or a file: with commas, spaces or line ends
    /// between them. Does not connect.
    ///
    /// It reads what the command `redlatch` reads in `REDLATCH_NODES`. A part without `://` is one more server of the
    /// URL before it, as in `redis-cluster://a:7000,b:7000`. A byte order mark, white space at the ends and one pair of
    /// quotes around the whole list are dropped. An empty text has no nodes, which
    /// [`build`](crate::LockManagerBuilder::build) refuses.
    ///
    /// ```
    /// use redlatch::{LockManager, Node};
    ///
    /// let nodes = Node::list("redis://10.0.0.1, redis://10.0.0.2, redis://10.0.0.3")?;
    /// assert_eq!(nodes.len(), 3);
    /// let manager = LockManager::quorum(nodes).build()?; // one node is a quorum of one
    /// # Ok::<(), redlatch::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// [`Error::Config`](crate::Error::Config) if a URL is invalid, or needs a feature that is not enabled. Of several,
    /// the message says which.
    pub fn list(text: &str) -> Result<Vec<Self>> {
        let mut nodes: Vec<_> = urls(text).into_iter().map(|(_, url)| Self::open(url)).collect();
        number(&mut nodes);
        nodes.into_iter().collect()
    }
}

/// Has each error say which of several nodes it is about.
pub(crate) fn number(nodes: &mut [Result<Node>]) {
    let all = nodes.len();
    for (position, node) in nodes.iter_mut().enumerate().filter(|_| all > 1) {
        if let Err(Error::Config { message }) = node {
            message.insert_str(0, &format!("node {} of {all}: ", position + 1));
        }
    }
}
