//! Credentials and TLS certificates that are set on a [`Node`] instead of in its URL.

use std::error::Error as StdError;

#[cfg(feature = "tls-rustls")]
use redis::ClientTlsConfig;
use redis::{RedisConnectionInfo, RedisError};

use super::{Kind, Node};
use crate::transport::{
    Connector,
    auth::AuthConfig,
    credentials::{Credentials, CredentialsProvider},
};

impl Node {
    /// Sets the user and password, in place of those in the URL. An empty user name selects the default user.
    ///
    /// On a Sentinel node, they apply to the master. They are also sent to a Sentinel that requires a login, unless its URL
    /// has one of its own.
    ///
    /// Pools and in-memory nodes do not support this: building a manager on them then fails with
    /// [`Error::Config`](crate::Error::Config).
    ///
    /// ```
    /// use redlatch::{LockManager, Node};
    ///
    /// let node = Node::open("redis://127.0.0.1:6379")?.with_password("locks", "p@ss/word");
    /// let manager = LockManager::single(node).build()?;
    /// # Ok::<(), redlatch::Error>(())
    /// ```
    #[must_use]
    pub fn with_password(self, user: impl Into<String>, password: impl Into<String>) -> Self {
        let user = user.into();
        let password = password.into();
        self.update_settings("password", |settings| {
            let user = if user.is_empty() { "default" } else { &user };
            settings.set_username(user).set_password(&password)
        })
    }

    /// Calls `provider` to get the user and password for each new connection, and again before they expire if they [are
    /// valid for a limited time](Credentials::valid_for). Use it for the tokens of managed services, and for passwords
    /// that change. On a Sentinel node, the credentials are used like those of [`with_password`](Self::with_password).
    /// The URL's password is ignored. Its user applies if the provider returns an empty user name.
    ///
    /// An open connection re-authenticates while it is in use. The provider should return within 5 seconds; after that,
    /// the next attempt to connect calls it again instead of waiting for the earlier call. While a new connection waits
    /// for the provider, calls to the node fail, and `acquire` keeps trying. If the provider returns an error or panics,
    /// the node counts as temporarily unreachable. The node's error includes the cause, but not the text of a panic. For a
    /// cluster, the provider is called twice for each server. It [must not use `block_in_place`](crate::guide::configuration#runtimes).
    ///
    /// A refresh for an open connection is retried if it fails, or takes longer than 5 seconds or a tenth of the credentials'
    /// lifetime, whichever is more. Each timeout in a row doubles that limit.
    ///
    /// Pools and in-memory nodes do not support this: building a manager on them then fails with
    /// [`Error::Config`](crate::Error::Config).
    ///
    /// ```
    /// use std::{io, time::Duration};
    /// use redlatch::{Credentials, LockManager, Node};
    ///
    /// async fn token() -> io::Result<String> {
    ///     Ok(std::fs::read_to_string("/run/secrets/redis-token")?.trim().to_owned())
    /// }
    ///
    /// let node = Node::open("redis://127.0.0.1:6379")?.with_credentials(|| async {
    ///     let token = token().await?;
    ///     Ok::<_, io::Error>(Credentials::new("locks", token).valid_for(Duration::from_mins(15)))
    /// });
    /// let manager = LockManager::single(node).build()?;
    /// # Ok::<(), redlatch::Error>(())
    /// ```
    #[must_use]
    pub fn with_credentials<F, A, E>(self, provider: F) -> Self
    where
        F: Fn() -> A + Send + Sync + 'static,
        A: Future<Output = Result<Credentials, E>> + Send + 'static,
        E: Into<Box<dyn StdError + Send + Sync>>,
    {
        let provider = CredentialsProvider::new(provider);
        let node = Self { lacks_password: false, ..self };
        node.update_auth("credentials", |auth| auth.provider = Some(provider))
    }

    /// Trusts only the CA certificates in this PEM text, instead of the system's certificates. This applies to every
    /// server of the node, including Sentinels.
    ///
    /// Building a manager fails with [`Error::Config`](crate::Error::Config) if the text is invalid, or if the node
    /// does not use TLS, was created from a `deadpool-redis` pool or is in memory.
    ///
    /// ```no_run
    /// use redlatch::Node;
    ///
    /// let node = Node::open("rediss://redis.example")?.with_ca(std::fs::read("ca.pem")?);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[cfg(feature = "tls-rustls")]
    #[must_use]
    pub fn with_ca(self, pem: impl Into<Vec<u8>>) -> Self {
        let pem = Some(pem.into());
        self.update_auth("certificates", |auth| auth.certificates().root_cert = pem)
    }

    /// Authenticates with this client certificate and its private key to every server of the node, including
    /// Sentinels. Both are PEM texts.
    ///
    /// Building a manager fails in the same cases as for [`with_ca`](Self::with_ca).
    ///
    /// ```no_run
    /// use redlatch::Node;
    ///
    /// let (cert, key) = (std::fs::read("client.pem")?, std::fs::read("client.key")?);
    /// let node = Node::open("rediss://redis.example")?.with_client_certificate(cert, key);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[cfg(feature = "tls-rustls")]
    #[must_use]
    pub fn with_client_certificate(
        self,
        certificate: impl Into<Vec<u8>>,
        key: impl Into<Vec<u8>>,
    ) -> Self {
        let client_cert = certificate.into();
        let client_key = key.into();
        let client_tls = Some(ClientTlsConfig { client_cert, client_key });
        self.update_auth("certificates", |auth| auth.certificates().client_tls = client_tls)
    }

    /// Changes the settings for the connection handshake.
    fn update_settings(
        self,
        setting_name: &str,
        change: impl Fn(RedisConnectionInfo) -> RedisConnectionInfo,
    ) -> Self {
        self.update_connector(setting_name, |connector| connector.with_settings(change).map(Ok))
    }

    /// Changes the credentials provider or the certificates.
    pub(super) fn update_auth(
        self,
        setting_name: &str,
        change: impl FnOnce(&mut AuthConfig),
    ) -> Self {
        self.update_connector(setting_name, |connector| connector.with_auth(change))
    }

    /// Changes the connector. If `change` fails, or returns `None` because the node does not support the change, stores
    /// an error for the manager's builder to return. `setting_name` names the change in that error.
    fn update_connector(
        mut self,
        setting_name: &str,
        change: impl FnOnce(Connector) -> Option<Result<Connector, RedisError>>,
    ) -> Self {
        let changed = match &self.kind {
            Kind::Redis(connector) => change(connector.clone()),
            Kind::Memory(_) => None,
        };
        let name = &self.name;
        match changed {
            Some(Ok(connector)) => self.kind = Kind::Redis(connector),
            Some(Err(error)) => {
                self.config_error =
                    Some(format!("node {name}: the {setting_name} cannot be used: {error}").into());
            }
            None => {
                let message = format!(
                    "node {name} takes no {setting_name}: only nodes opened from a URL or a client do"
                );
                self.config_error = Some(message.into());
            }
        }
        self
    }
}
