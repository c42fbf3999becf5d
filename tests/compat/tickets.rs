//! Tickets with four and with five fields, in JSON (named fields) and postcard (positional fields).

use redlatch::{LockTicket, OwnerToken};

use crate::support::{Fixture, on_servers, secs, with_timeout};

on_servers!(adopt_accepts_all_old_ticket_formats, adopt_rejects_old_ticket_of_missing_lock,);

/// A lock as it is stored on a server, and serialized tickets for it.
struct TicketCase {
    owner: &'static str,
    fence: &'static str,
    json: [&'static str; 2],
    /// Hex-encoded.
    postcard: [&'static str; 2],
}

/// A random owner and a chosen owner. In each pair of tickets, the first has four fields and the second five.
const CASES: [TicketCase; 2] = [
    TicketCase {
        owner: "0f3c9a1e5b7d42688c1f2e3d4a5b6c7d",
        fence: "4000000000000000",
        json: [
            r#"{"key":"k","owner_token":"0f3c9a1e5b7d42688c1f2e3d4a5b6c7d","fencing_token":4000000000000000,"ttl":{"secs":50,"nanos":0}}"#,
            r#"{"key":"k","owner_token":"0f3c9a1e5b7d42688c1f2e3d4a5b6c7d","fencing_token":4000000000000000,"ttl":{"secs":50,"nanos":0},"attempt":""}"#,
        ],
        postcard: [
            "016b2030663363396131653562376434323638386331663265336434613562366337648080e898a9bf8d073200",
            "016b2030663363396131653562376434323638386331663265336434613562366337648080e898a9bf8d0732000100",
        ],
    },
    TicketCase {
        owner: "worker-7",
        fence: "4000000000000000 9c1f2e3d4a5b6c7dh",
        json: [
            r#"{"key":"k","owner_token":"worker-7","fencing_token":4000000000000000,"ttl":{"secs":50,"nanos":0}}"#,
            r#"{"key":"k","owner_token":"worker-7","fencing_token":4000000000000000,"ttl":{"secs":50,"nanos":0},"attempt":"9c1f2e3d4a5b6c7d"}"#,
        ],
        postcard: [
            "016b08776f726b65722d378080e898a9bf8d073200",
            "016b08776f726b65722d378080e898a9bf8d073200011039633166326533643461356236633764",
        ],
    },
];

impl TicketCase {
    fn tickets(&self) -> Vec<LockTicket> {
        let named = self.json.iter().map(|text| serde_json::from_str(text).unwrap());
        let positional = self.postcard.iter().map(|hex| postcard::from_bytes(&bytes(hex)).unwrap());
        named.chain(positional).collect()
    }
}

fn bytes(hex: &str) -> Vec<u8> {
    let byte = |offset| u8::from_str_radix(&hex[offset..offset + 2], 16).unwrap();
    (0..hex.len()).step_by(2).map(byte).collect()
}

async fn adopt_accepts_all_old_ticket_formats(fixture: Fixture) {
    for case in CASES {
        for ticket in case.tickets() {
            for server in fixture.servers() {
                server.command(&["SET", "k", case.owner, "PX", "20000"]);
                server.command(&["SET", "{k}:fence", case.fence, "PX", "86400000"]);
            }
            let guard = with_timeout(fixture.manager().adopt(ticket)).await.unwrap();
            assert_eq!((guard.key(), guard.ttl()), ("k", secs(50)));
            assert_eq!(guard.fencing_token().get(), 4000000000000000);
            guard.extend(secs(600)).await.unwrap();
            guard.release().await.unwrap();
            fixture.wait_until_empty("k").await;
        }
    }
}

async fn adopt_rejects_old_ticket_of_missing_lock(fixture: Fixture) {
    for case in CASES {
        for ticket in case.tickets() {
            assert!(with_timeout(fixture.manager().adopt(ticket)).await.unwrap_err().is_not_held());
        }
    }
}

/// A process that knows only four fields must be able to read a ticket, so these come first and in the same order.
#[tokio::test]
async fn ticket_is_readable_as_one_with_four_fields() {
    let owner = OwnerToken::new("worker-7").unwrap();
    let guard = Fixture::in_memory(1).manager().lock("k").owner(owner).ttl(secs(50)).await.unwrap();
    let token = guard.fencing_token().get();
    let ticket = guard.into_ticket();
    let json: serde_json::Value = serde_json::to_value(&ticket).unwrap();
    let ttl = serde_json::json!({ "secs": 50, "nanos": 0 });
    assert_eq!((&json["key"], &json["owner_token"]), (&"k".into(), &"worker-7".into()));
    assert_eq!((&json["fencing_token"], &json["ttl"]), (&token.into(), &ttl));
    assert_eq!(json["attempt"].as_str().map(str::len), Some(16));

    type Fields<'a> = (&'a str, &'a str, u64, (u64, u32), Option<&'a str>);
    let written = postcard::to_vec(&ticket).unwrap();
    let (fields, rest) = postcard::take_from_bytes::<Fields<'_>>(&written).unwrap();
    assert_eq!(fields, ("k", "worker-7", token, (50, 0), json["attempt"].as_str()));
    assert!(rest.is_empty());
}
