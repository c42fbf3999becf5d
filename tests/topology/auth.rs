//! Credentials providers and password rotation with Cluster and Sentinel.

use std::io;
use std::sync::{Arc, Mutex};

use redlatch::{Credentials, LockManager, Node};

use tokio::time::sleep;

use crate::cluster_fixture::{Cluster, wait_until};
use crate::sentinel_fixture::Sentinels;
use crate::support::{MAX_WAIT, Server, eventually, millis, secs, with_timeout};

#[tokio::test]
async fn cluster_survives_password_rotation() {
    let cluster = Cluster::with_masters(3);
    let password = Password::new("one", &cluster.servers);
    let manager = LockManager::single(password.attach_to(cluster.node()));
    let manager = manager.node_timeout(secs(10)).build().unwrap();
    for secret in ["one", "two", "three"] {
        password.rotate(secret, &cluster.servers);
        for key in cluster.keys() {
            with_timeout(manager.lock(key).acquire()).await.unwrap().release().await.unwrap();
        }
    }
}

#[tokio::test]
async fn sentinel_failover_uses_rotated_password() {
    let fixture = Sentinels::start();
    let password = Password::new("one", &fixture.servers);
    let manager = LockManager::single(password.attach_to(fixture.node()));
    let manager = manager.node_timeout(secs(2)).outage_patience(MAX_WAIT).build().unwrap();
    with_timeout(manager.lock("k").acquire()).await.unwrap().release().await.unwrap();
    password.rotate("two", &fixture.servers);
    with_timeout(manager.lock("k").acquire()).await.unwrap().release().await.unwrap();
    password.rotate("three", &fixture.servers);
    fixture.servers[0].kill();
    let guard = with_timeout(manager.lock("k").acquire()).await.unwrap();
    // Sentinel closes all client connections of a server whose role it changes.
    let held = || fixture.servers[1].try_query::<Option<String>>(&["GET", "k"]).ok().flatten();
    wait_until("the lock is stored on the new master", || {
        held().as_deref() == Some(guard.owner_token().as_str())
    });
    with_timeout(guard.release()).await.unwrap();
}

/// A credentials provider extends the overall connect timeout, but must not extend the timeout for each server.
#[tokio::test]
async fn unresponsive_master_does_not_block_connect_with_credentials_provider() {
    let cluster = Cluster::with_masters(3);
    let password = Password::new("one", &cluster.servers);
    let paused = &cluster.servers[2];
    let keys = cluster.keys();
    let key = keys.iter().find(|key| cluster.master_for(key).port() != paused.port()).unwrap();
    paused.pause();
    let manager = LockManager::single(password.attach_to(cluster.node())).node_timeout(millis(500));
    let manager = manager.outage_patience(MAX_WAIT).build().unwrap();
    with_timeout(manager.lock(key).acquire()).await.unwrap().release().await.unwrap();
}

/// The provider is slower than the connect timeout, but the next connect resumes the same fetch.
#[tokio::test]
async fn reconnect_succeeds_with_slow_credentials_provider() {
    let cluster = Cluster::with_masters(3);
    Password::new("one", &cluster.servers);
    let slow = async || {
        sleep(millis(1_500)).await;
        Ok::<_, io::Error>(Credentials::new("ann", "one"))
    };
    let manager = LockManager::single(cluster.node().with_credentials(slow));
    let manager = manager.node_timeout(millis(500)).build().unwrap();
    let keys = cluster.keys();
    let [key, other] = [0, 1].map(|index| {
        let is_on_server =
            |key: &&String| cluster.master_for(key).port() == cluster.servers[index].port();
        keys.iter().find(is_on_server).unwrap()
    });
    eventually("acquire succeeds", async || manager.lock(key).try_acquire().await.is_ok()).await;
    cluster.servers[0].command(&["CLIENT", "KILL", "USER", "ann"]);
    // The other servers stay reachable throughout.
    let acquires_again = async || {
        drop(manager.lock(other).try_acquire().await);
        manager.lock(key).try_acquire().await.is_ok()
    };
    eventually("acquire succeeds again", acquires_again).await;
}

/// The password of the user `ann`.
struct Password(Arc<Mutex<&'static str>>);

impl Password {
    fn new(secret: &'static str, servers: &[Server]) -> Self {
        let password = Self(Arc::new(Mutex::new(secret)));
        password.rotate(secret, servers);
        password
    }

    /// Changes the password on all servers, and closes the user's existing connections.
    fn rotate(&self, secret: &'static str, servers: &[Server]) {
        *self.0.lock().unwrap() = secret;
        for server in servers {
            server.create_user("ann", secret, &["~*", "&*", "+@all"]);
            server.command(&["CLIENT", "KILL", "USER", "ann"]);
        }
    }

    fn attach_to(&self, node: Node) -> Node {
        let password = self.0.clone();
        node.with_credentials(move || {
            let secret = *password.lock().unwrap();
            async move { Ok::<_, io::Error>(Credentials::new("ann", secret)) }
        })
    }
}
