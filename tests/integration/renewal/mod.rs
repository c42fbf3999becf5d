//! Automatic renewal and the loss of locks.

mod auto_renew;
mod batching;
mod capped_interval;
#[cfg(feature = "test-util")]
mod healing;
#[cfg(feature = "test-util")]
mod implied;
mod limits;
mod loss;
#[cfg(feature = "test-util")]
mod loss_reports;
mod loss_signal;
#[cfg(feature = "test-util")]
mod progress;
#[cfg(feature = "test-util")]
mod start_stop;
