//! Waiting for a lock, including during outages.

#[cfg(feature = "test-util")]
mod all_kinds;
mod default_timeout;
mod fairness;
mod hand_over;
#[cfg(feature = "test-util")]
mod not_waiting;
mod outage;
mod queue;
mod refused_subscribe;
mod short_outages;
mod subscribe_in_flight;
mod turn_key;
mod yielding;
