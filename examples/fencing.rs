//! Fencing: a resource refuses the late write of a holder that was paused until after its lock expired.
//!
//! No lock with a TTL can stop a paused process from writing late. The resource can, if it remembers the
//! highest fencing token that it has seen (Kleppmann, "How to do distributed locking", 2016).
//!
//! ```text
//! cargo run --example fencing
//! ./scripts/with-redis 5 cargo run --example fencing
//! ```
#![allow(clippy::print_stdout, reason = "examples print their progress")]

mod shared;

use std::{error::Error, fs, io, path::PathBuf, time::Duration};

use redlatch::FencingToken;
use shared::{Log, manager, nodes};
use tokio::time::sleep;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let nodes = nodes(1)?;
    let log = Log::start("A fenced file rejects the write of a paused holder", &nodes);
    let manager = manager(nodes)?;
    let key = format!("fencing:{}", std::process::id());
    let dir = tempfile::tempdir()?;
    let mut file = FencedFile { path: dir.path().join("report.txt") };

    let first = manager.lock(&key).ttl(Duration::from_millis(500)).acquire().await?;
    log.print(
        "holder 1",
        format!("has the lock for 500 ms, fencing token {}", first.fencing_token()),
    );
    file.write(first.fencing_token(), "draft by holder 1")?;
    log.print(
        "holder 1",
        "writes its draft, and is then paused, for example by a long garbage collection",
    );

    let second = manager.lock(&key).acquire().await?;
    log.print(
        "holder 2",
        format!("gets the expired lock, fencing token {}", second.fencing_token()),
    );
    file.write(second.fencing_token(), "report by holder 2")?;
    log.print("holder 2", "writes its report");

    sleep(Duration::from_millis(300)).await;
    log.print("holder 1", "resumes and writes, although its lock has expired");
    match file.write(first.fencing_token(), "report by holder 1") {
        Err(error) => log.print("file", format!("refuses holder 1: {error}")),
        Ok(()) => return Err("the file accepted a stale write".into()),
    }
    log.print("file", format!("still holds: {:?}", file.read()?.1));

    for (holder, guard) in [("holder 1", first), ("holder 2", second)] {
        match guard.release().await {
            Ok(()) => log.print(holder, "releases its lock"),
            Err(error) => log.print(holder, format!("cannot release: {error}")),
        }
    }
    manager.close().await;
    Ok(())
}

/// A file whose first line is the highest fencing token that it has seen.
///
/// Here, `&mut self` makes the check and the write one step. A real resource does both in one transaction.
struct FencedFile {
    path: PathBuf,
}

impl FencedFile {
    /// Writes, unless a holder with a higher token has written before.
    fn write(&mut self, token: FencingToken, text: &str) -> io::Result<()> {
        let highest = self.read()?.0;
        if token < highest {
            return Err(io::Error::other(format!(
                "token {token} is stale: the highest is {highest}"
            )));
        }
        let next = self.path.with_extension("next");
        fs::write(&next, format!("{token}\n{text}"))?;
        fs::rename(&next, &self.path)
    }

    fn read(&self) -> io::Result<(FencingToken, String)> {
        if !self.path.exists() {
            return Ok((FencingToken::new(0), String::new()));
        }
        let content = fs::read_to_string(&self.path)?;
        let (token, text) = content.split_once('\n').unwrap_or(("0", &content));
        let token = token.parse().map_err(io::Error::other)?;
        Ok((FencingToken::new(token), text.to_owned()))
    }
}
