//! The server side of RESP: parses commands and encodes replies.

use crate::claim::command::{Command, Conflict, ReleaseReply, Response};

/// Removes the first complete command from `buffer` and returns its arguments.
pub(super) fn take_command(buffer: &mut Vec<u8>) -> Option<Vec<Vec<u8>>> {
    let mut offset = 0;
    let count = parse_length(buffer, &mut offset, b'*')?;
    let mut args = Vec::with_capacity(count);
    for _ in 0..count {
        let len = parse_length(buffer, &mut offset, b'$')?;
        args.push(buffer.get(offset..offset + len)?.to_vec());
        offset += len + 2;
    }
    (offset <= buffer.len()).then(|| drop(buffer.drain(..offset)))?;
    Some(args)
}

fn parse_length(bytes: &[u8], offset: &mut usize, prefix: u8) -> Option<usize> {
    let rest = bytes.get(*offset..)?;
    let end = rest.windows(2).position(|pair| pair == b"\r\n")?;
    assert_eq!(rest[0], prefix, "a command is an array of bulk strings");
    *offset += end + 2;
    str::from_utf8(&rest[1..end]).ok()?.parse().ok()
}

/// A RESP reply or push message.
#[derive(Clone, Debug)]
pub(super) enum Value {
    Ok,
    Null,
    Bulk(String),
    Integer(i64),
    Error(String),
    Map(Vec<Self>),
    Push(Vec<Self>),
    Array(Vec<Self>),
}

impl Value {
    pub(super) fn write(&self, out: &mut Vec<u8>) {
        match self {
            Self::Ok => out.extend(b"+OK\r\n"),
            Self::Null => out.extend(b"$-1\r\n"),
            Self::Bulk(text) => out.extend(format!("${}\r\n{text}\r\n", text.len()).bytes()),
            Self::Integer(number) => out.extend(format!(":{number}\r\n").bytes()),
            Self::Error(error) => out.extend(format!("-{error}\r\n").bytes()),
            Self::Map(items) => write_aggregate(b'%', items.len() / 2, items, out),
            Self::Push(items) => write_aggregate(b'>', items.len(), items, out),
            Self::Array(items) => write_aggregate(b'*', items.len(), items, out),
        }
    }
}

fn write_aggregate(prefix: u8, count: usize, items: &[Value], out: &mut Vec<u8>) {
    out.push(prefix);
    out.extend(format!("{count}\r\n").bytes());
    items.iter().for_each(|item| item.write(out));
}

impl Value {
    /// The reply to an acquire that must be repeated with the turn key.
    pub(super) fn needs_turn_key(request_id: String) -> Self {
        Self::Array(vec![Self::Bulk(request_id), Self::Integer(10)])
    }

    /// Encodes `response` as the Lua script for `command` would.
    pub(super) fn script_reply(request_id: String, command: Command, response: &Response) -> Self {
        let echo = Self::Bulk(request_id);
        let pttl = |time: Option<std::time::Duration>, none| {
            Self::Integer(time.map_or(none, |time| int(time.as_millis())))
        };
        let fields = match response {
            Response::Granted { token } if matches!(command, Command::Acquire { proposal, .. } if proposal == *token) =>
            {
                return echo;
            }
            Response::Granted { token } => vec![Self::Integer(1), Self::Integer(int(*token))],
            Response::AlreadyOwned { token, expires_in } => {
                vec![Self::Integer(2), Self::Integer(int(*token)), pttl(Some(*expires_in), 0)]
            }
            Response::Refused { expires_in, lock_id: holder, holder_name: name, conflict } => {
                let code = match conflict {
                    Conflict::OtherOwner => 0,
                    Conflict::SameOwner => 6,
                    Conflict::Done => 7,
                    Conflict::HasTurn => 8,
                    Conflict::Foreign => 9,
                    Conflict::Yielded => 11,
                };
                let texts = [Some(holder), name.as_ref()].into_iter().flatten().cloned();
                let mut items = vec![Self::Integer(code), pttl(*expires_in, -1)];
                items.extend(texts.map(Self::Bulk));
                items
            }
            Response::Gone => vec![Self::Integer(-1)],
            Response::ReleasedByOtherGuard => vec![Self::Integer(-2)],
            Response::Released(ReleaseReply::Deleted) | Response::LeftTurn => return echo,
            Response::Released(ReleaseReply::Gone { counter }) => {
                vec![Self::Integer(-1), Self::Integer(int(*counter))]
            }
            Response::Released(ReleaseReply::NotOurs { counter }) => {
                vec![Self::Integer(-3), Self::Integer(int(*counter))]
            }
            Response::Inspected(seen) => vec![
                Self::Integer(4),
                Self::Bulk(seen.value.as_ref().map_or("", |owner| owner.as_str()).to_owned()),
                pttl(seen.expires_in, -2),
                Self::Integer(int(seen.token)),
                Self::Bulk(seen.attempt_id.to_hex()),
                Self::Bulk(if seen.is_held { "h" } else { "" }.into()),
                pttl(seen.counter_expires_in, -2),
            ],
        };
        Self::Array([echo].into_iter().chain(fields).collect())
    }
}

fn int(number: impl TryInto<i64>) -> i64 {
    number.try_into().ok().expect("fits in i64")
}
