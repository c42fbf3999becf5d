//! Waiting for a lock, also through outages.

mod outage;
mod queue;
mod short_outages;
