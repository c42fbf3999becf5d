//! A system trust store that belongs to a single test, and TLS servers whose certificate is in it.

use std::{env, fs, io::Write, process::Command, sync::mpsc, thread};

use redlatch::{LockManager, Node, internals::is_outage};

use crate::certificate::{Certificate, tls_address};
use crate::cluster_fixture::Cluster;
use crate::sentinel_fixture::MASTER_NAME;
use crate::support::{Server, secs, with_timeout};

/// Set in the child process that runs a test.
const CHILD_MARKER: &str = "TRUST_STORE_TEST_CHILD";

/// The trust store of this process, and the certificate that the servers start with.
pub(crate) struct TrustStore {
    pub(crate) file: String,
    pub(crate) first: Certificate,
}

impl TrustStore {
    /// The trust store is global to a process, so this runs the calling test again in a child process that has its own.
    /// Returns `None` in the parent once the child has passed, and if the server was built without TLS.
    pub(crate) fn in_child_process() -> Option<Self> {
        if env::var_os(CHILD_MARKER).is_some() {
            let (file, first) = (env::var("SSL_CERT_FILE").unwrap(), Certificate::for_servers()?);
            fs::copy(&first.cert, &file).unwrap();
            return Some(Self { file, first });
        }
        let dir = tempfile::tempdir().unwrap();
        let output = Command::new(env::current_exe().unwrap())
            .args(["--exact", thread::current().name().unwrap(), "--nocapture"])
            .env(CHILD_MARKER, "1")
            // Errors quote this name, and the word "certificate" in a message can mark it as permanent.
            .env("SSL_CERT_FILE", dir.path().join("ca-certificates.crt"))
            .env_remove("SSL_CERT_DIR")
            .output()
            .unwrap();
        let [stdout, stderr] = [&output.stdout, &output.stderr].map(|s| String::from_utf8_lossy(s));
        assert!(output.status.success() && stdout.contains("1 passed"), "{stdout}{stderr}");
        None
    }

    pub(crate) fn start_server(&self) -> Server {
        start_tls_server(&self.first)
    }

    pub(crate) fn start_cluster(&self, masters: usize) -> Cluster {
        let cluster = Cluster::with_tls(masters, &self.first);
        for server in &cluster.servers {
            server.command(&["CONFIG", "SET", "tls-auth-clients", "no"]);
        }
        cluster
    }

    pub(crate) fn start_sentinel(&self, master: &Server) -> Server {
        let args = self.first.args().join(" ").replace(" --", "\n");
        Server::start_sentinel(&format!(
            "{}\ntls-auth-clients no\ntls-replication yes\nsentinel monitor {MASTER_NAME} {} 1\n",
            args.trim_start_matches('-'),
            tls_address(master).replace(':', " "),
        ))
    }

    /// Generates a certificate and adds it to the store. Its issuer has the same name as that of the first.
    pub(crate) fn add_certificate(&self) -> Certificate {
        let second = Certificate::new();
        let [first_pem, second_pem] = [&self.first, &second].map(|it| it.read_pems()[0].clone());
        fs::write(&self.file, first_pem + &second_pem).unwrap();
        second
    }

    /// Replaces the file with a named pipe that has the same contents. Returns a channel with a message for each read.
    pub(crate) fn count_reads(&self) -> mpsc::Receiver<()> {
        let (file, pems) = (self.file.clone(), fs::read(&self.file).unwrap());
        let (sender, reads) = mpsc::channel();
        replace_with_pipe(&file);
        thread::spawn(move || {
            loop {
                // This blocks until there is a reader.
                let mut pipe = fs::File::options().write(true).open(&file).unwrap();
                sender.send(()).unwrap();
                // The old pipe may still be open in the next iteration, and would count twice.
                replace_with_pipe(&file);
                pipe.write_all(&pems).unwrap();
            }
        });
        reads
    }

    /// Switches `server` to a newly trusted certificate, and closes its connections.
    pub(crate) fn rotate(&self, server: &Server) {
        let second = self.add_certificate();
        // Redis 6 changes one setting at a time, and the key must match after each.
        fs::copy(&second.key, &self.first.key).unwrap();
        server.command(&["CONFIG", "SET", "tls-cert-file", &second.cert]);
        server.command(&["CLIENT", "KILL", "TYPE", "pubsub"]);
        server.command(&["CLIENT", "KILL", "TYPE", "normal"]);
    }
}

fn replace_with_pipe(file: &str) {
    let pipe = format!("{file}.pipe");
    assert!(Command::new("mkfifo").arg(&pipe).status().unwrap().success());
    fs::rename(pipe, file).unwrap();
}

/// Starts a server that needs no client certificate.
pub(crate) fn start_tls_server(certificate: &Certificate) -> Server {
    Server::start_with(&[&certificate.args()[..], &["--tls-auth-clients", "no"]].concat())
}

pub(crate) fn url(server: &Server) -> String {
    format!("rediss://{}", tls_address(server))
}

pub(crate) fn sentinel_node(sentinel: &Server) -> Node {
    Node::open(format!("rediss-sentinel://{}/{MASTER_NAME}", tls_address(sentinel))).unwrap()
}

pub(crate) fn manager(node: impl Into<Node>) -> LockManager {
    LockManager::single(node.into()).node_timeout(secs(5)).build().unwrap()
}

/// Waits until an acquire succeeds. No error on the way may be permanent.
pub(crate) async fn assert_acquires(manager: &LockManager, key: &str) {
    let request = manager.lock(key).ttl(secs(10)).wait_timeout(secs(25));
    drop(with_timeout(request.acquire()).await.unwrap());
}

/// Whether an attempt fails with an error that `acquire` retries.
pub(crate) async fn fails_transiently(manager: &LockManager) -> bool {
    is_outage(&with_timeout(manager.lock("k").try_acquire()).await.unwrap_err())
}

/// The error of an acquire that must fail immediately, although it would wait an hour for a transient outage.
pub(crate) async fn immediate_error(node: Node) -> String {
    let manager = LockManager::single(node).node_timeout(secs(10));
    let manager = manager.outage_patience(secs(3600)).build().unwrap();
    with_timeout(manager.lock("k").acquire()).await.unwrap_err().to_string()
}
