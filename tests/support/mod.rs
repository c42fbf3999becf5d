//! Shared test infrastructure: real servers, fixtures, a fault-injecting proxy and helpers for driving futures.

mod error_chain;
mod events;
mod fixture;
pub(crate) mod frames;
pub(crate) mod idle_task;
mod monitor;
mod no_runtime;
mod notices;
mod proxy;
#[path = "../simulation/rng.rs"]
mod rng;
pub(crate) mod self_signed;
mod server;
mod server_process;
pub(crate) mod shared_process;
pub(crate) mod stall;
mod starvation;
pub(crate) mod stepped_clock;
mod stub;
mod trace;
mod wait;

pub(crate) use error_chain::{all_error_text, error_messages};
pub(crate) use events::{Events, RecordedEvent};
pub(crate) use fixture::{Fixture, manager_with_slow_node, pool_node, test_node, uses_pools};
pub(crate) use monitor::Monitor;
pub(crate) use no_runtime::block_on_without_runtime;
pub(crate) use notices::{
    bulk_without_timers, release_on_all_nodes, settle, while_waiting, without_timers,
    woken_by_release,
};
pub(crate) use proxy::Proxy;
pub(crate) use rng::Rng;
pub(crate) use server::Server;
pub(crate) use server_process::{ServerProcess, reserve_port};
pub(crate) use starvation::assert_no_manager_starves;
pub(crate) use stub::{PROTECTED_MODE_REPLY, Stub, StubReply};
pub(crate) use trace::{Record, Trace, set_thread_subscriber};
pub(crate) use wait::{
    LONG_TTL, MAX_WAIT, advance_clock, block_until, eventually, millis, poll_times, secs, spin,
    wait_until_all_reply, with_timeout,
};

/// Runs each async test function against one server, three servers, one in-memory node and three in-memory nodes.
macro_rules! everywhere {
    ($($test:ident),+ $(,)?) => {$(
        mod $test {
            use crate::support::Fixture;

            #[tokio::test]
            async fn on_one_server() {
                super::$test(Fixture::with_servers(1)).await;
            }

            #[tokio::test]
            async fn on_three_servers() {
                super::$test(Fixture::with_servers(3)).await;
            }

            #[tokio::test]
            async fn on_one_node_in_memory() {
                super::$test(Fixture::in_memory(1)).await;
            }

            #[tokio::test]
            async fn on_three_nodes_in_memory() {
                super::$test(Fixture::in_memory(3)).await;
            }
        }
    )+};
}

/// Like `everywhere!`, but for synchronous test functions, which run outside any runtime.
macro_rules! everywhere_outside {
    ($($test:ident),+ $(,)?) => {$(
        mod $test {
            use crate::support::Fixture;

            #[test]
            fn on_one_server() {
                super::$test(Fixture::with_servers(1));
            }

            #[test]
            fn on_three_servers() {
                super::$test(Fixture::with_servers(3));
            }

            #[test]
            fn on_one_node_in_memory() {
                super::$test(Fixture::in_memory(1));
            }

            #[test]
            fn on_three_nodes_in_memory() {
                super::$test(Fixture::in_memory(3));
            }
        }
    )+};
}

/// Runs each async test function against one server and against three servers.
macro_rules! on_servers {
    ($($test:ident),+ $(,)?) => {$(
        mod $test {
            use crate::support::Fixture;

            #[tokio::test]
            async fn on_one_server() {
                super::$test(Fixture::with_servers(1)).await;
            }

            #[tokio::test]
            async fn on_three_servers() {
                super::$test(Fixture::with_servers(3)).await;
            }
        }
    )+};
}

pub(crate) use {everywhere, everywhere_outside, on_servers};
