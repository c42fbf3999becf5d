//! Acquiring, extending and releasing locks.

mod acquire;
mod any_of;
#[cfg(feature = "test-util")]
mod done_mark_outage;
mod error_kinds;
mod extend;
mod hold_limits;
pub(crate) mod once;
mod release;
mod run;
mod semaphore_contention;
mod sets;
mod shared;
mod split_votes;
