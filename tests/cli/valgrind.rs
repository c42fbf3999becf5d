//! A program that uses the library runs under valgrind.

use std::process::Command;

use crate::isolation::{BINARY, isolated_command};
use crate::support::Server;

/// valgrind unmaps the vDSO, through which rustix reads the clocks, but the kernel still reports its address.
#[test]
fn lock_is_acquired_under_valgrind() {
    if Command::new("valgrind").arg("--version").output().is_err() {
        return Server::skip("valgrind is not installed");
    }
    let server = Server::start();
    let output = isolated_command("valgrind")
        .into_std()
        .args(["--quiet", "--tool=none", BINARY])
        .args([
            "--node-timeout",
            "60s",
            "--nodes",
            &server.url(),
            "run",
            "--ttl",
            "10m",
            "k",
            "true",
        ])
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
}
