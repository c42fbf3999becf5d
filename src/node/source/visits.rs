//! Where a cluster's client connects to: it has every address resolved here, and tells nobody which it could not reach.

use std::{
    io, mem,
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::FutureExt;
use redis::{RedisFuture, io::AsyncDNSResolver};
use tokio::{net::lookup_host, sync::Notify, time::sleep};

use super::{pace::Pace, server::Address};
use crate::rt::lock;

/// The addresses that one connection to a cluster begins with.
#[derive(Clone, Default)]
pub(super) struct Visits(Arc<SharedVisits>);

#[derive(Default)]
struct SharedVisits {
    state: Mutex<VisitState>,
    turned_away: Notify,
}

enum VisitState {
    Noted(Vec<Address>),
    Forbidden,
    Free(Pace),
}

impl Default for VisitState {
    fn default() -> Self {
        Self::Noted(Vec::new())
    }
}

impl Visits {
    /// The addresses so far. From now on the client must not visit any, until it is [free](Self::free) to.
    pub(super) fn end(&self) -> Vec<Address> {
        match mem::replace(&mut *lock(&self.0.state), VisitState::Forbidden) {
            VisitState::Noted(visited) => visited,
            VisitState::Forbidden | VisitState::Free(_) => Vec::new(),
        }
    }

    /// Lets the client visit what it wants, though not again and again.
    pub(super) fn free(&self) {
        *lock(&self.0.state) = VisitState::Free(Pace::default());
    }

    /// Resolves when the client wants to visit something although it must not.
    pub(super) async fn turned_away(&self) {
        self.0.turned_away.notified().await;
    }

    fn is_allowed(&self, host: &str, port: u16) -> bool {
        match &mut *lock(&self.0.state) {
            VisitState::Noted(visited) => {
                let address = (host.to_owned(), port);
                if !visited.contains(&address) {
                    visited.push(address);
                }
                true
            }
            VisitState::Forbidden => false,
            VisitState::Free(pace) => pace.allows(host, port),
        }
    }
}

impl AsyncDNSResolver for Visits {
    fn resolve<'a, 'b: 'a>(
        &'a self,
        host: &'b str,
        port: u16,
    ) -> RedisFuture<'a, Box<dyn Iterator<Item = SocketAddr> + Send + 'a>> {
        async move {
            if !self.is_allowed(host, port) {
                self.0.turned_away.notify_one();
                // It comes back at once.
                sleep(REST).await;
                return Err(io::Error::from(io::ErrorKind::NotConnected).into());
            }
            let addresses: Vec<_> = lookup_host((host, port)).await?.collect();
            Ok(Box::new(addresses.into_iter()) as Box<dyn Iterator<Item = SocketAddr> + Send>)
        }
        .boxed()
    }
}

const REST: Duration = Duration::from_millis(10);
