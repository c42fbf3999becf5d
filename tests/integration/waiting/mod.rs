//! Waiting for a lock, including during outages.

mod outage;
mod queue;
mod short_outages;
