//! That no majority of the nodes could be reached, and why.

use crate::{
    error::{Error, NodeError},
    types::validity::quorum,
};

/// How many nodes have answered, and why the others have not. A node is *reached* if its answer is of use, whether that is a
/// yes or a no.
#[derive(Clone, Debug)]
pub(crate) struct Shortage {
    pub(crate) needed: usize,
    pub(crate) reached: usize,
    pub(crate) errors: Vec<NodeError>,
    pub(crate) unheard: usize,
}

impl Shortage {
    /// Nobody was heard yet.
    pub(crate) const fn of(nodes: usize) -> Self {
        Self { needed: quorum(nodes), reached: 0, errors: Vec::new(), unheard: nodes }
    }

    /// Counts what a node says, and passes it on if it is an answer.
    pub(crate) fn note<T>(&mut self, answer: Result<T, NodeError>) -> Option<T> {
        self.unheard -= 1;
        match answer {
            Ok(answer) => {
                self.reached += 1;
                Some(answer)
            }
            Err(error) => {
                self.errors.push(error);
                None
            }
        }
    }

    /// The error of a request for this lock.
    pub(crate) fn error(self, key: &str) -> Error {
        let Self { needed, reached, errors, unheard } = self;
        // That two nodes are one server is a wrong setting, as where `build` sees it.
        if let Some(cause) = errors.iter().find_map(NodeError::wrong_setting) {
            return Error::config(cause);
        }
        Error::Unavailable { key: key.to_owned(), needed, reached, nodes: errors, unheard }
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    #[test]
    fn each_node_is_counted_once() {
        let mut shortage = Shortage::of(3);
        let error = NodeError::new(&"a:1".into(), io::Error::other("no"));
        assert_eq!(shortage.note(Ok(7)), Some(7));
        assert_eq!(shortage.note::<u8>(Err(error)), None);
        let Shortage { needed, reached, errors, unheard } = shortage;
        assert_eq!((needed, reached, errors.len(), unheard), (2, 1, 1, 1));
    }
}
