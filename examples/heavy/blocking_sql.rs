//! A batch job with a synchronous database driver. Its transaction first checks the fencing token, so a holder whose
//! lock has passed to another one changes nothing.
//!
//! ```text
//! cargo run --example blocking_sql
//! ./scripts/with-redis 5 cargo run --example blocking_sql
//! ```
#![allow(clippy::print_stdout, reason = "examples print their progress")]

#[path = "../shared/mod.rs"]
mod shared;

use std::error::Error;

use redlatch::FencingToken;
use rusqlite::{Connection, params};
use shared::{Log, manager, nodes};

fn main() -> Result<(), Box<dyn Error>> {
    let nodes = nodes(1)?;
    let log = Log::start("A nightly job that archives the sales of the day", &nodes);
    let manager = manager(nodes)?;
    let key = format!("blocking_sql:{}", std::process::id());
    let mut db = Connection::open_in_memory()?;
    db.execute_batch(TABLES)?;

    // The outer `Result` is the lock's, and the inner one is the work's.
    let request = manager.lock(&key);
    let archived = request.blocking_run(|guard| archive(&mut db, guard.fencing_token()))??;
    log.print("job", format!("has archived {archived:?} rows"));

    db.execute("INSERT INTO sales VALUES (7)", [])?;
    let archived = archive(&mut db, FencingToken::new(1))?;
    log.print("late job", format!("resumes with an old token, and has archived {archived:?}"));
    manager.blocking_close();
    Ok(())
}

/// Returns the number of archived rows, or `None` if a later holder has already stored its token.
fn archive(db: &mut Connection, token: FencingToken) -> rusqlite::Result<Option<usize>> {
    let work = db.transaction()?;
    if work.execute(PASS, params![token.as_i64()])? == 0 {
        return Ok(None); // dropping the transaction rolls it back
    }
    work.execute("INSERT INTO archive SELECT * FROM sales", [])?;
    let rows = work.execute("DELETE FROM sales", [])?;
    work.commit()?;
    Ok(Some(rows))
}

const TABLES: &str = "
    CREATE TABLE fences (key TEXT PRIMARY KEY, token BIGINT NOT NULL);
    CREATE TABLE sales (amount INT);
    CREATE TABLE archive (amount INT);
    INSERT INTO sales VALUES (40), (2);";

const PASS: &str = "
    INSERT INTO fences (key, token) VALUES ('sales', ?1)
    ON CONFLICT (key) DO UPDATE SET token = excluded.token WHERE fences.token <= excluded.token";
