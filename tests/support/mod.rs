//! What the tests stand on: real servers, sites of nodes, a faulty network and ways to drive futures.

mod error_chain;
mod events;
mod fixture;
pub(crate) mod frames;
mod monitor;
mod no_runtime;
mod proxy;
#[path = "../simulation/rng.rs"]
mod rng;
pub(crate) mod self_signed;
mod server;
mod server_process;
mod stub;
mod trace;
mod wait;

pub(crate) use error_chain::{all_error_text, error_messages};
pub(crate) use events::{Events, RecordedEvent};
pub(crate) use fixture::{Fixture, manager_with_slow_node};
pub(crate) use monitor::Monitor;
pub(crate) use no_runtime::block_on_without_runtime;
pub(crate) use proxy::Proxy;
pub(crate) use rng::Rng;
pub(crate) use server::Server;
pub(crate) use stub::{Stub, StubReply};
pub(crate) use trace::{Record, Trace};
pub(crate) use wait::{
    LONG_TTL, MAX_WAIT, advance_clock, eventually, millis, poll_times, secs, spin, with_timeout,
};

/// Tests each fact on one server, on three, on one node in memory and on three of those.
macro_rules! everywhere {
    ($($fact:ident),+ $(,)?) => {$(
        mod $fact {
            use crate::support::Fixture;

            #[tokio::test]
            async fn on_one_server() {
                super::$fact(Fixture::with_servers(1)).await;
            }

            #[tokio::test]
            async fn on_three_servers() {
                super::$fact(Fixture::with_servers(3)).await;
            }

            #[tokio::test]
            async fn on_one_node_in_memory() {
                super::$fact(Fixture::in_memory(1)).await;
            }

            #[tokio::test]
            async fn on_three_nodes_in_memory() {
                super::$fact(Fixture::in_memory(3)).await;
            }
        }
    )+};
}

/// Tests each fact on one server, on three, on one node in memory and on three of those, outside of any runtime.
macro_rules! everywhere_outside {
    ($($fact:ident),+ $(,)?) => {$(
        mod $fact {
            use crate::support::Fixture;

            #[test]
            fn on_one_server() {
                super::$fact(Fixture::with_servers(1));
            }

            #[test]
            fn on_three_servers() {
                super::$fact(Fixture::with_servers(3));
            }

            #[test]
            fn on_one_node_in_memory() {
                super::$fact(Fixture::in_memory(1));
            }

            #[test]
            fn on_three_nodes_in_memory() {
                super::$fact(Fixture::in_memory(3));
            }
        }
    )+};
}

/// Tests each fact on one server and on three.
macro_rules! on_servers {
    ($($fact:ident),+ $(,)?) => {$(
        mod $fact {
            use crate::support::Fixture;

            #[tokio::test]
            async fn on_one_server() {
                super::$fact(Fixture::with_servers(1)).await;
            }

            #[tokio::test]
            async fn on_three_servers() {
                super::$fact(Fixture::with_servers(3)).await;
            }
        }
    )+};
}

pub(crate) use {everywhere, everywhere_outside, on_servers};
