//! Decodes the replies of the Lua scripts into a [`Response`], and defines the request ID that ties a reply to its
//! request (safety rule 11 in docs/proofs.md).

use std::{fmt::NumBuffer, time::Duration};

use redis::{ErrorKind, RedisError, Value};

use crate::{
    claim::command::{Command, Conflict, KeyState, ReleaseReply, Response},
    rt::random,
    types::{
        attempt_id::AttemptId,
        token::{OwnerToken, is_holder_name},
    },
};

// Reply codes. The header comment of each script in `lua/` explains the codes that the script returns.
const NOT_OURS: i64 = -3;
/// Another guard that shares the lock has released it.
const ATTEMPT_ENDED: i64 = -2;
const GONE: i64 = -1;
const OTHER_OWNER: i64 = 0;
/// `RESTORED` in touch.lua has the same code and meaning: the node has set the key.
const GRANTED: i64 = 1;
const OURS: i64 = 2;
const INSPECTED: i64 = 4;
/// The release succeeded, but the Redis user may not publish the release notice.
const UNANNOUNCED: i64 = 5;
const SAME_OWNER: i64 = 6;
const DONE: i64 = 7;
const HAS_TURN: i64 = 8;
const FOREIGN: i64 = 9;
const NEEDS_TURN_KEY: i64 = 10;
const YIELDED: i64 = 11;

/// The result of `PTTL` for a missing key.
const NO_SUCH_KEY: i64 = -2;

/// Decodes the reply to `command`. The connection has already checked the request ID in the reply.
pub(crate) fn decode(command: Command, reply: &Value) -> Result<Response, RedisError> {
    let response = match (command, reply) {
        // The reply to a plain `SET NX`, which is only used for unfenced locks. They have no fencing token.
        (Command::Acquire { .. }, Value::Okay) => Some(Response::Granted { token: 0 }),
        // In the usual case a script returns only the request ID, so that the server need not build a Lua table. For an
        // acquire, this means that the lock was granted with the fencing token that the client proposed.
        (Command::Acquire { proposal, .. }, Value::BulkString(_)) => {
            Some(Response::Granted { token: proposal })
        }
        (Command::Release { .. }, Value::BulkString(_)) => {
            Some(Response::Released(ReleaseReply::Deleted))
        }
        (_, Value::Array(fields)) => match fields.get(1..).unwrap_or_default() {
            [Value::Int(GRANTED), token] => {
                decode_number(token).map(|token| Response::Granted { token })
            }
            [Value::Int(OURS), token, pttl] => decode_already_owned(token, pttl),
            [Value::Int(GONE)] => Some(Response::Gone),
            [Value::Int(ATTEMPT_ENDED)] => Some(Response::ReleasedByOtherGuard),
            [Value::Int(UNANNOUNCED)] => Some(Response::Released(ReleaseReply::Deleted)),
            [Value::Int(GONE), counter] => {
                decode_released(counter, |counter| ReleaseReply::Gone { counter })
            }
            [Value::Int(NOT_OURS), counter] => {
                decode_released(counter, |counter| ReleaseReply::NotOurs { counter })
            }
            [Value::Int(INSPECTED), rest @ ..] => decode_key_state(rest),
            [Value::Int(code), Value::Int(pttl), lock_id, rest @ ..] if rest.len() <= 1 => {
                decode_refused(*code, *pttl, lock_id, rest.first())
            }
            _ => None,
        },
        _ => None,
    };
    response.ok_or_else(|| (ErrorKind::UnexpectedReturnType, "unexpected reply of a script").into())
}

/// Whether a release succeeded but could not publish its notice (the pub/sub message that wakes waiters), because the
/// Redis user lacks the ACL permission.
pub(crate) fn is_publish_denied(reply: &Value) -> bool {
    matches!(reply, Value::Array(fields) if matches!(**fields, [_, Value::Int(UNANNOUNCED)]))
}

/// Whether an acquire did nothing, because it must first read the turn key, which the command did not declare.
pub(super) fn needs_turn_key(reply: &Value) -> bool {
    matches!(reply, Value::Array(fields) if matches!(**fields, [_, Value::Int(NEEDS_TURN_KEY)]))
}

fn decode_already_owned(token: &Value, pttl: &Value) -> Option<Response> {
    // A key without expiry (after an external PERSIST), or one about to expire, counts as having no time left.
    let Value::Int(pttl) = pttl else { return None };
    let expires_in = Duration::from_millis(u64::try_from(*pttl).unwrap_or(0));
    Some(Response::AlreadyOwned { token: decode_number(token)?, expires_in })
}

/// Decodes a refusal. `lock_id` is a hash that identifies the blocking lock.
fn decode_refused(
    code: i64,
    pttl: i64,
    lock_id: &Value,
    holder_name: Option<&Value>,
) -> Option<Response> {
    let expires_in = u64::try_from(pttl).ok().map(Duration::from_millis);
    let lock_id = String::from_utf8_lossy(decode_bytes(lock_id)?).into_owned();
    // Other programs may write values in our format, so the holder name is validated.
    let holder_name =
        holder_name.and_then(decode_bytes).and_then(|holder_name| str::from_utf8(holder_name).ok());
    let holder_name =
        holder_name.filter(|holder_name| is_holder_name(holder_name)).map(str::to_owned);
    let conflict = match code {
        SAME_OWNER => Conflict::SameOwner,
        DONE => Conflict::Done,
        HAS_TURN => Conflict::HasTurn,
        YIELDED => Conflict::Yielded,
        FOREIGN => Conflict::Foreign,
        OTHER_OWNER => Conflict::OtherOwner,
        _ => return None,
    };
    Some(Response::Refused { expires_in, lock_id, holder_name, conflict })
}

fn decode_released(counter: &Value, variant: impl FnOnce(u64) -> ReleaseReply) -> Option<Response> {
    decode_number(counter).map(variant).map(Response::Released)
}

/// Decodes the fields of an inspect.lua reply that follow the reply code.
fn decode_key_state(fields: &[Value]) -> Option<Response> {
    let [value, Value::Int(pttl), token, id, state, Value::Int(fence_pttl), turn_flag @ ..] =
        fields
    else {
        return None;
    };
    let has_turn_flag = match turn_flag {
        [] => false,
        [_] => true,
        _ => return None,
    };
    let value = OwnerToken::from_stored(decode_bytes(value)?);
    Some(Response::Inspected(KeyState {
        value: (*pttl != NO_SUCH_KEY).then_some(value),
        expires_in: u64::try_from(*pttl).ok().map(Duration::from_millis),
        token: decode_number(token)?,
        counter_expires_in: u64::try_from(*fence_pttl).ok().map(Duration::from_millis),
        attempt_id: AttemptId::parse(std::str::from_utf8(decode_bytes(id)?).ok()?)?,
        is_held: decode_bytes(state)? == b"h",
        has_ended: decode_bytes(state)? == b"x",
        has_turn_flag,
    }))
}

/// Decodes the value of a turn key. If a writer has the turn, returns when its request began, in microseconds.
pub(crate) fn decode_writer_turn(value: &Value) -> Option<u64> {
    let since = decode_bytes(value)?.strip_suffix(b"w")?;
    str::from_utf8(since).ok().filter(|since| !since.starts_with('+'))?.parse().ok()
}

fn decode_number(value: &Value) -> Option<u64> {
    match value {
        Value::Int(number) => u64::try_from(*number).ok(),
        _ => None,
    }
}

fn decode_bytes(value: &Value) -> Option<&[u8]> {
    match value {
        Value::BulkString(bytes) => Some(bytes),
        Value::SimpleString(text) => Some(text.as_bytes()),
        _ => None,
    }
}

/// Identifies one script call. It is the last argument, and the script echoes it, alone or first in an array.
///
/// The ID is random. A counter or a timestamp could collide with another process's, and a proxy may carry the requests
/// of many processes on one connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RequestId(u64);

impl RequestId {
    pub(crate) fn random() -> Self {
        Self(random::bits())
    }

    pub(crate) const fn get(self) -> u64 {
        self.0
    }

    pub(crate) fn is_echoed_by(self, reply: &Value) -> bool {
        let echo = match reply {
            Value::Array(fields) => fields.first(),
            scalar => Some(scalar),
        };
        let mut digits = NumBuffer::new();
        echo.and_then(decode_bytes) == Some(self.0.format_into(&mut digits).as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use redis::PushKind;

    use super::*;
    use crate::claim::command::Precedence;

    /// Decodes `reply` as the reply to an acquire. If it is an array, a request ID is first inserted at its start.
    fn decode(reply: &Value) -> Result<Response, RedisError> {
        let mut reply = reply.clone();
        if let Value::Array(fields) = &mut reply {
            fields.insert(0, Value::BulkString(b"1".to_vec()));
        }
        super::decode(
            Command::Acquire {
                ttl: Duration::from_secs(1),
                proposal: 7,
                precedence: Precedence::Ignore,
            },
            &reply,
        )
    }

    fn int(number: i64) -> Value {
        Value::Int(number)
    }

    #[test]
    fn malformed_replies_are_errors() {
        let wrong = [
            Value::Nil,
            int(-1),
            int(7),
            Value::Array(vec![]),
            Value::Array(vec![int(1), int(-5), int(1)]),
            Value::Array(vec![int(0), Value::Nil, Value::Nil]),
            Value::Array(vec![int(9)]),
        ];
        for reply in wrong {
            assert!(decode(&reply).is_err(), "{reply:?}");
        }
    }

    #[test]
    fn refusal_for_key_without_ttl_has_no_expiry() {
        let reply = Value::Array(vec![int(0), int(-1), Value::BulkString(b"ab".to_vec())]);
        let (lock_id, holder_name) = ("ab".into(), None);
        let conflict = Conflict::OtherOwner;
        let refused = Response::Refused { expires_in: None, lock_id, holder_name, conflict };
        assert_eq!(decode(&reply).unwrap(), refused);
    }

    #[test]
    fn refusal_drops_invalid_holder_name() {
        let decoded_name = |name: &[u8]| {
            let text = |bytes: &[u8]| Value::BulkString(bytes.to_vec());
            let reply = Value::Array(vec![int(0), int(5), text(b"ab"), text(name)]);
            let Ok(Response::Refused { holder_name: name, .. }) = decode(&reply) else {
                panic!("a refusal")
            };
            name
        };
        assert_eq!(decoded_name(b"db1-4711").as_deref(), Some("db1-4711"));
        for wrong in [&b""[..], b"\xff", b"a\x1b[2J", "a\u{85}".as_bytes(), &[b'x'; 65]] {
            assert_eq!(decoded_name(wrong), None, "{wrong:?}");
        }
    }

    /// Generates arbitrary replies, weighted towards the shapes that our scripts return.
    fn reply() -> impl Strategy<Value = Value> {
        let number = prop_oneof![-5..8i64, any::<i64>()];
        let scalar = prop_oneof![
            4 => number.prop_map(Value::Int),
            2 => any::<Vec<u8>>().prop_map(Value::BulkString),
            1 => any::<String>().prop_map(Value::SimpleString),
            1 => any::<f64>().prop_map(Value::Double),
            1 => any::<bool>().prop_map(Value::Boolean),
            1 => any::<Vec<u8>>().prop_map(Value::BigNumber),
            1 => Just(Value::Nil),
            1 => Just(Value::Okay),
        ];
        scalar.prop_recursive(3, 24, 5, |inner| {
            let list = proptest::collection::vec(inner.clone(), 0..6);
            let pairs = proptest::collection::vec((inner.clone(), inner), 0..3);
            prop_oneof![
                6 => list.clone().prop_map(Value::Array),
                1 => list.clone().prop_map(Value::Set),
                1 => pairs.prop_map(Value::Map),
                1 => list.prop_map(|data| Value::Push { kind: PushKind::Message, data }),
            ]
        })
    }

    proptest! {
        #[test]
        fn arbitrary_reply_decodes_or_fails_without_panic(reply in reply()) {
            let starts_with = match &reply {
                Value::Array(fields) => fields.first(),
                _ => None,
            };
            match decode(&reply) {
                // A plain `OK` or a bare request ID is a grant.
                Ok(Response::Granted { .. }) if matches!(reply, Value::Okay | Value::BulkString(_)) => {}
                Ok(_) => prop_assert!(matches!(starts_with, Some(Value::Int(-3..=7)))),
                Err(error) => prop_assert_eq!(error.kind(), ErrorKind::UnexpectedReturnType),
            }
        }

        #[test]
        fn decode_handles_any_pttl_and_token(
            pttl: i64, token: i64, holder: Vec<u8>,
        ) {
            let bulk = Value::BulkString(holder.clone());
            let expires_in = u64::try_from(pttl).ok().map(Duration::from_millis);
            let refused = Value::Array(vec![int(0), int(pttl), bulk.clone()]);
            let holder = String::from_utf8_lossy(&holder).into_owned();
            let (name, conflict) = (None, Conflict::OtherOwner);
            prop_assert_eq!(
                decode(&refused).unwrap(),
                Response::Refused { expires_in, lock_id: holder, holder_name: name, conflict }
            );
            let granted = decode(&Value::Array(vec![int(1), int(token)])).ok();
            prop_assert_eq!(granted, u64::try_from(token).ok().map(|token| Response::Granted { token }));
            let ours = decode(&Value::Array(vec![int(2), int(token), int(pttl)]));
            prop_assert_eq!(ours.is_ok(), token >= 0);
            let [id, state] = [&b"a1"[..], b"h"].map(|text| Value::BulkString(text.to_vec()));
            let key_state = decode(&Value::Array(vec![int(4), bulk, int(pttl), int(token), id, state, int(pttl)]));
            prop_assert_eq!(key_state.is_ok(), token >= 0);
        }
    }

    #[test]
    fn scripts_and_decoder_agree_on_reply_codes() {
        use crate::protocol::script::assert_constant;

        assert_constant("NOT_OURS", NOT_OURS);
        assert_constant("ATTEMPT_ENDED", ATTEMPT_ENDED);
        assert_constant("GONE", GONE);
        assert_constant("OTHER_OWNER", OTHER_OWNER);
        assert_constant("GRANTED", GRANTED);
        assert_constant("OURS", OURS);
        assert_constant("INSPECTED", INSPECTED);
        assert_constant("UNANNOUNCED", UNANNOUNCED);
        assert_constant("SAME_OWNER", SAME_OWNER);
        assert_constant("DONE", DONE);
        assert_constant("HAS_TURN", HAS_TURN);
        assert_constant("FOREIGN", FOREIGN);
        assert_constant("NEEDS_TURN_KEY", NEEDS_TURN_KEY);
        assert_constant("YIELDED", YIELDED);
        assert_constant("RESTORED", GRANTED);
    }
}
