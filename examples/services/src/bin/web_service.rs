//! An axum service that takes a lock for each payment, and leaves none behind when it is shut down.
//!
//! ```text
//! cd examples/services
//! cargo run --bin web_service            # then: curl -X POST http://ADDRESS/orders/42/payment
//! ../../scripts/with-redis 3 cargo run --bin web_service
//! ```
//!
//! On Ctrl-C or SIGTERM, it stops accepting requests, finishes those in flight, and closes its manager.

#[path = "../../../shared/mod.rs"]
mod shared;

use std::{error::Error, time::Duration};

use axum::{
    Router,
    extract::{Path, State},
    http::{StatusCode, header::RETRY_AFTER},
    response::{IntoResponse, Response},
    routing::post,
};
use redlatch::{FencingToken, LockManager};
use shared::{Log, manager, nodes};
use tokio::{
    net::TcpListener,
    signal::unix::{SignalKind, signal},
    time::sleep,
};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let nodes = nodes(1)?;
    let log = Log::start("A service that locks each payment", &nodes);
    let manager = manager(nodes)?;
    let service =
        Router::new().route("/orders/{id}/payment", post(pay)).with_state(manager.clone());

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

/// If the client disconnects, axum drops this future at its current await, and the lock is released. Work that must
/// complete regardless belongs in its own task: `tokio::spawn(request.run(..)).await`. Work that blocks belongs in a
/// thread that owns the lock: `spawn_blocking(move || request.blocking_run(..)).await`.
async fn pay(State(manager): State<LockManager>, Path(id): Path<u32>) -> Response {
    let request = manager.lock(format!("order:{id}:payment")).wait_timeout(Duration::from_secs(1));
    match request.run(async |guard| charge(guard.fencing_token()).await).await {
        Ok(receipt) => receipt.into_response(),
        Err(error) => error_response(&error),
    }
}

/// Maps contention to 409 with `Retry-After`. All other errors are not the client's fault, and map to 5xx.
fn error_response(error: &redlatch::Error) -> Response {
    if error.is_contended() {
        return (StatusCode::CONFLICT, [(RETRY_AFTER, "1")], "this order is being paid")
            .into_response();
    }
    println!("lock error: {error}");
    if error.is_unavailable() {
        return (StatusCode::SERVICE_UNAVAILABLE, [(RETRY_AFTER, "1")], "try again later")
            .into_response();
    }
    let status = match error {
        redlatch::Error::Config { .. } => StatusCode::INTERNAL_SERVER_ERROR,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    (status, "the payment may be incomplete: check the order before retrying").into_response()
}

/// Stands in for the database and the payment provider. The recipe "A payment" has the SQL statements.
async fn charge(token: FencingToken) -> String {
    println!("charges with fencing token {token}");
    sleep(Duration::from_millis(300)).await;
    format!("paid with fencing token {token}")
}
