//! Which of two stub servers a connector reaches when its host name moves from one to the other.

use std::sync::atomic::{AtomicUsize, Ordering};

use redis::{cmd, from_redis_value};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;
use crate::{
    Credentials,
    protocol::resp::parse_reply,
    transport::{ConnectDiagnoser, credentials::CredentialsProvider},
};

/// Two listeners with the same port.
struct Servers {
    host: &'static str,
    old: TcpListener,
    new: TcpListener,
}

impl Servers {
    async fn bind(host: &'static str) -> Self {
        set_addresses(host, &[OLD]);
        for _ in 0..100 {
            let old = TcpListener::bind((OLD, 0)).await.unwrap();
            if let Ok(new) = TcpListener::bind((NEW, old.local_addr().unwrap().port())).await {
                return Self { host, old, new };
            }
        }
        panic!("no port is free on both addresses");
    }

    fn connector(&self) -> Connector {
        let port = self.old.local_addr().unwrap().port();
        Connector::from_url(&format!("redis://{}:{port}", self.host)).unwrap()
    }

    /// Connects, and returns the reply to `PING`. The name moves when a server accepts a connection, and the handshake
    /// then takes `delay`.
    async fn connect(&self, connector: &Connector, delay: Duration) -> String {
        let client = async {
            let connected = connector.connect(&ConnectDiagnoser::default(), NODE_TIMEOUT).await;
            let reply = connected.unwrap().connection.query(&cmd("PING")).await.unwrap();
            from_redis_value(reply).unwrap()
        };
        tokio::select! {
            reply = without_auto_advance(Box::pin(client)) => reply,
            never = self.serve(&self.old, "old", delay) => never,
            never = self.serve(&self.new, "new", delay) => never,
        }
    }

    /// Replies to `PING` with `name` and the arguments of the connection's `AUTH`, and to other commands with `OK`.
    async fn serve(&self, listener: &TcpListener, name: &str, delay: Duration) -> ! {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            set_addresses(self.host, &[NEW]);
            advance(delay).await;
            let (mut received, mut pong) = (Vec::new(), name.to_owned());
            while stream.read_buf(&mut received).await.is_ok_and(|length| length > 0) {
                let mut rest = &received[..];
                while let Ok(command) = parse_reply(&mut rest) {
                    let words: Vec<String> = from_redis_value(command.unwrap()).unwrap();
                    if words[0] == "AUTH" {
                        pong = format!("{name} {}", words[1..].join(":"));
                    }
                    let reply = if words[0] == "PING" { &pong } else { "OK" };
                    stream.write_all(format!("+{reply}\r\n").as_bytes()).await.unwrap();
                }
                received = rest.to_vec();
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn reconnect_after_fast_lookup_reaches_new_address() {
    let servers = Servers::bind("reconnect.test").await;
    let connector = servers.connector();
    assert_eq!(servers.connect(&connector, Duration::ZERO).await, "old");
    assert_eq!(servers.connect(&connector, Duration::ZERO).await, "new");
}

#[tokio::test(start_paused = true)]
async fn slow_connect_to_lost_address_is_repeated_at_new_one() {
    let servers = Servers::bind("moved.test").await;
    assert_eq!(servers.connect(&servers.connector(), SLOW_CONNECT).await, "new");
}

/// The command's `--password-command` is such a provider.
#[tokio::test(start_paused = true)]
async fn repeated_connect_logs_in_without_second_call_of_credentials_provider() {
    let servers = Servers::bind("provider.test").await;
    let calls = AtomicUsize::new(0);
    let provider = CredentialsProvider::new(move || {
        let password = format!("password-{}", calls.fetch_add(1, Ordering::Relaxed));
        async { Ok::<_, io::Error>(Credentials::new("locks", password)) }
    });
    let connector = servers.connector().with_auth(|auth| auth.provider = Some(provider));
    let connector = connector.unwrap().unwrap();
    assert_eq!(servers.connect(&connector, SLOW_CONNECT).await, "new locks:password-0");
}
