//! Value types and their validation. Nothing here does I/O.

pub(crate) mod attempt_id;
pub(crate) mod backoff;
pub(crate) mod event;
pub(crate) mod key;
pub(crate) mod node_set;
pub(crate) mod readers;
pub(crate) mod retry;
pub(crate) mod settings;
pub(crate) mod stamp;
pub(crate) mod ticket;
pub(crate) mod token;
pub(crate) mod validity;
pub(crate) mod value_form;

use smallvec::SmallVec;

/// A list that usually has one element, which it stores without allocating.
pub(crate) type SmallList<T> = SmallVec<T, 1>;

/// A short-lived list with an element per node. It does not allocate for up to five nodes, which covers most setups.
pub(crate) type PerNode<T> = SmallVec<T, 5>;
