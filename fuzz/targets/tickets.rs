//! Fuzzes the deserialization of tickets, which come from other processes, and checks that they round-trip.
#![no_main]

use libfuzzer_sys::fuzz_target;
use redlatch::LockTicket;

fuzz_target!(|text: &str| {
    let Ok(ticket) = serde_json::from_str::<LockTicket>(text) else { return };
    let written = serde_json::to_string(&ticket).expect("ticket serializes");
    assert_eq!(serde_json::from_str::<LockTicket>(&written).ok(), Some(ticket));
});
