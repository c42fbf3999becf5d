//! An axum service that updates each report under a lock with a fenced write, and leaves no lock behind at a shutdown.
//!
//! ```text
//! cd examples/services
//! cargo run --bin web_service            # then: curl -X POST http://ADDRESS/reports/42
//! ../../scripts/with-redis 3 cargo run --bin web_service
//! ```
//!
//! On Ctrl-C or SIGTERM, it stops accepting requests, finishes those in flight, and closes its manager.

#[path = "../../../shared/mod.rs"]
mod shared;

use std::{
    error::Error,
    sync::{Arc, Mutex},
    time::Duration,
};

use axum::{
    Router,
    extract::{Path, State},
    http::{StatusCode, header::RETRY_AFTER},
    response::{IntoResponse, Response},
    routing::post,
};
use redlatch::{FencingToken, LockManager};
use rusqlite::{Connection, params};
use shared::{Log, manager, nodes};
use tokio::{
    net::TcpListener,
    signal::unix::{SignalKind, signal},
    time::sleep,
};

#[derive(Clone)]
struct App {
    manager: LockManager,
    /// In memory, so that a statement does not block the runtime.
    db: Arc<Mutex<Connection>>,
}

impl App {
    fn new(manager: LockManager) -> rusqlite::Result<Self> {
        let db = Connection::open_in_memory()?;
        let create = "CREATE TABLE reports
            (id BIGINT PRIMARY KEY, token BIGINT NOT NULL DEFAULT 0, body TEXT)";
        db.execute(create, [])?;
        Ok(Self { manager, db: Arc::new(Mutex::new(db)) })
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let nodes = nodes(1)?;
    let log = Log::start("A service that locks each report", &nodes);
    let manager = manager(nodes)?;
    let app = App::new(manager.clone())?;
    let service = Router::new().route("/reports/{id}", post(update_report)).with_state(app);

    let (mut interrupt, mut terminate) =
        (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    let shutdown = async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    };
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    log.print("service", format!("listens on {}", listener.local_addr()?));
    axum::serve(listener, service).with_graceful_shutdown(shutdown).await?;

    // Close after the last response and before the runtime ends, so that dropped guards finish releasing.
    let unreleased = manager.close().await;
    log.print("service", format!("is done, locks left unreleased: {unreleased}"));
    Ok(())
}

// The recipe "A web handler" in docs/recipes.md quotes the next two functions, and a test compares the texts.

/// If the client disconnects, axum drops this future at its current await, and the lock is released. Work that must
/// complete regardless belongs in its own task: `tokio::spawn(request.run(async move |guard| ..))`. Work that blocks
/// belongs in a thread that owns the lock: `spawn_blocking(move || request.blocking_run(..)).await`.
async fn update_report(State(app): State<App>, Path(id): Path<u32>) -> Response {
    let request = app.manager.lock(format!("report:{id}")).wait_timeout(Duration::from_secs(1));
    let work = request.run(async |guard| {
        let body = render(id).await;
        save(&app.db.lock().unwrap(), guard.fencing_token(), &body, id)
    });
    let retry_after = [(RETRY_AFTER, "1")];
    let (status, cause) = match work.await {
        Ok(Ok(1..)) => return "saved".into_response(),
        Err(error) if error.is_contended() => {
            return (StatusCode::CONFLICT, retry_after).into_response();
        }
        Ok(Ok(0)) => (StatusCode::SERVICE_UNAVAILABLE, "a later holder has written".to_owned()),
        Ok(Err(error)) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()),
        Err(error) if error.is_config() => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()),
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, error.to_string()), // outage or lost lock
    };
    eprintln!("report {id}: {cause}");
    match status {
        StatusCode::SERVICE_UNAVAILABLE => (status, retry_after).into_response(),
        _ => status.into_response(),
    }
}

/// Returns the number of rows written, which is 0 if the row has a higher token.
fn save(db: &Connection, token: FencingToken, body: &str, id: u32) -> rusqlite::Result<usize> {
    let upsert = "INSERT INTO reports (token, body, id) VALUES ($1, $2, $3)
        ON CONFLICT (id) DO UPDATE SET token = excluded.token, body = excluded.body
        WHERE reports.token <= excluded.token";
    db.execute(upsert, params![token.as_i64(), body, id])
}

/// Stands in for slow async work.
async fn render(id: u32) -> String {
    println!("renders report {id}");
    sleep(Duration::from_millis(300)).await;
    format!("the figures of report {id}")
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn update(app: &App) -> StatusCode {
        update_report(State(app.clone()), Path(42)).await.status()
    }

    fn stored(app: &App) -> (i64, String) {
        let select = "SELECT token, body FROM reports WHERE id = 42";
        app.db.lock().unwrap().query_row(select, [], |row| row.try_into()).unwrap()
    }

    #[tokio::test]
    async fn each_update_stores_its_body_and_a_higher_token() {
        let app = App::new(LockManager::in_memory()).unwrap();
        assert_eq!(update(&app).await, StatusCode::OK);
        let (first_token, body) = stored(&app);
        assert_eq!(body, "the figures of report 42");
        assert_eq!(update(&app).await, StatusCode::OK);
        assert!(stored(&app).0 > first_token);
    }

    #[tokio::test]
    async fn update_with_stale_token_gets_503_and_writes_nothing() {
        let app = App::new(LockManager::in_memory()).unwrap();
        let later = FencingToken::new(1 << 53);
        save(&app.db.lock().unwrap(), later, "newer", 42).unwrap();
        assert_eq!(update(&app).await, StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(stored(&app), (later.as_i64(), "newer".to_owned()));
    }

    #[tokio::test]
    async fn database_error_gets_500_without_retry_after() {
        let app = App::new(LockManager::in_memory()).unwrap();
        app.db.lock().unwrap().execute("DROP TABLE reports", []).unwrap();
        let response = update_report(State(app), Path(42)).await;
        assert_eq!(response.status(), StatusCode::INTERNAL_SERVER_ERROR);
        assert_eq!(response.headers().get(RETRY_AFTER), None);
    }
}
