//! Values: what callers give and get, with their limits. They do nothing and send nothing.
//!
//! Short lists that take no memory of their own in most cases.

pub(crate) mod attempt_id;
pub(crate) mod backoff;
pub(crate) mod event;
pub(crate) mod key;
pub(crate) mod retry;
pub(crate) mod settings;
pub(crate) mod stamp;
pub(crate) mod ticket;
pub(crate) mod token;
pub(crate) mod validity;

use smallvec::SmallVec;

/// As many as there are nodes, or commands that go together. One of them takes no memory of its own.
pub(crate) type SmallList<T> = SmallVec<[T; 1]>;

/// One for each node, for a moment: most quorums have five at most.
pub(crate) type PerNode<T> = SmallVec<[T; 5]>;
