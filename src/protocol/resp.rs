//! RESP encoding and parsing.
//!
//! The parser handles RESP2 and the RESP3 types that our commands can return. [`Arguments`] lets the same code write a
//! command directly into an output buffer or into a redis-rs `Cmd`.

use std::fmt::NumBuffer;

use redis::{Cmd, PushKind, RedisError, Value, VerbatimFormat, parse_redis_value};

const CRLF: &[u8] = b"\r\n";
/// Maximum size of a reply in bytes. The largest replies expected in practice (lists of locks, and values that other
/// programs have stored) are about a thousandth of this size.
pub(crate) const MAX_REPLY_SIZE: usize = 16 << 20;
/// Maximum nesting depth of arrays, maps and pushes. Replies to our commands are far less deep.
const MAX_DEPTH: usize = 16;

/// Why no reply could be parsed.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ParseError {
    /// More input is needed.
    Incomplete,
    /// The input is not RESP. Parsing cannot resume, because the start of the next reply is unknown.
    Invalid,
    /// The reply exceeds [`MAX_REPLY_SIZE`].
    TooLarge,
}

/// Parses the first reply and advances `received` past it. The inner `Err` is an error reply from the server.
pub(crate) fn parse_reply(received: &mut &[u8]) -> Result<Result<Value, RedisError>, ParseError> {
    let mut rest = *received;
    let value = parse_value(&mut rest, MAX_DEPTH).map_err(|error| match error {
        ParseError::Incomplete if received.len() > MAX_REPLY_SIZE => ParseError::TooLarge,
        error => error,
    })?;
    *received = rest;
    Ok(value.extract_error())
}

fn parse_value(rest: &mut &[u8], max_depth: usize) -> Result<Value, ParseError> {
    let input = *rest;
    let line = take_line(rest)?;
    let (kind, text) = line.split_first().ok_or(ParseError::Invalid)?;
    match kind {
        b':' => parse_number(text).map(Value::Int),
        b'+' if text == b"OK" => Ok(Value::Okay),
        b'+' => Ok(Value::SimpleString(String::from_utf8_lossy(text).into_owned())),
        b'$' => Ok(match parse_length(text)? {
            Some(length) if length > MAX_REPLY_SIZE => return Err(ParseError::TooLarge),
            Some(length) => Value::BulkString(take_bytes(rest, length)?.to_vec()),
            None => Value::Nil,
        }),
        b'*' => Ok(match parse_length(text)? {
            Some(count) => Value::Array(parse_values(rest, count, max_depth)?),
            None => Value::Nil,
        }),
        b'_' => Ok(Value::Nil),
        b'%' => {
            let count = parse_length(text)?.ok_or(ParseError::Invalid)?;
            let mut items = parse_values(rest, 2 * count, max_depth)?.into_iter();
            Ok(Value::Map((0..count).filter_map(|_| items.next().zip(items.next())).collect()))
        }
        b'>' => build_push_message(parse_values(
            rest,
            parse_length(text)?.ok_or(ParseError::Invalid)?,
            max_depth,
        )?),
        b'=' => {
            let text = take_bytes(rest, parse_length(text)?.ok_or(ParseError::Invalid)?)?;
            let text = text.strip_prefix(b"txt:").ok_or(ParseError::Invalid)?;
            let text = String::from_utf8_lossy(text).into_owned();
            Ok(Value::VerbatimString { format: VerbatimFormat::Text, text })
        }
        // Error replies are passed to the parser of redis-rs, because its server error type has no public constructor.
        b'-' => {
            parse_redis_value(&input[..line.len() + CRLF.len()]).map_err(|_| ParseError::Invalid)
        }
        _ => Err(ParseError::Invalid),
    }
}

fn parse_values(
    rest: &mut &[u8],
    count: usize,
    max_depth: usize,
) -> Result<Vec<Value>, ParseError> {
    let max_depth = max_depth.checked_sub(1).ok_or(ParseError::Invalid)?;
    (0..count).map(|_| parse_value(rest, max_depth)).collect()
}

/// Builds a RESP3 push message. Its kind is always `Other`: this parser never reads a connection with subscriptions.
fn build_push_message(mut data: Vec<Value>) -> Result<Value, ParseError> {
    if data.is_empty() {
        return Err(ParseError::Invalid);
    }
    let kind = match data.remove(0) {
        Value::BulkString(kind) => PushKind::Other(String::from_utf8_lossy(&kind).into_owned()),
        _ => return Err(ParseError::Invalid),
    };
    Ok(Value::Push { kind, data })
}

/// Consumes a line, and returns it without its CRLF.
fn take_line<'a>(rest: &mut &'a [u8]) -> Result<&'a [u8], ParseError> {
    let end = rest.iter().position(|byte| *byte == CRLF[0]).ok_or(ParseError::Incomplete)?;
    take_bytes(rest, end)
}

/// Consumes `length` bytes and the CRLF after them.
fn take_bytes<'a>(rest: &mut &'a [u8], length: usize) -> Result<&'a [u8], ParseError> {
    let (bytes, tail) = rest.split_at_checked(length).ok_or(ParseError::Incomplete)?;
    let (end, tail) = tail.split_at_checked(CRLF.len()).ok_or(ParseError::Incomplete)?;
    *rest = tail;
    if end == CRLF { Ok(bytes) } else { Err(ParseError::Invalid) }
}

/// Parses a length. Returns `None` for a negative length, which stands for nil.
fn parse_length(text: &[u8]) -> Result<Option<usize>, ParseError> {
    Ok(usize::try_from(parse_number(text)?).ok())
}

fn parse_number(text: &[u8]) -> Result<i64, ParseError> {
    str::from_utf8(text).ok().and_then(|text| text.parse().ok()).ok_or(ParseError::Invalid)
}

/// A sink for a command's name and arguments.
pub(super) trait Arguments {
    fn bytes(&mut self, arg: &[u8]) -> &mut Self;

    fn text(&mut self, text: &str) -> &mut Self {
        self.bytes(text.as_bytes())
    }

    fn number(&mut self, number: u64) -> &mut Self {
        self.text(number.format_into(&mut NumBuffer::new()))
    }
}

impl Arguments for Cmd {
    fn bytes(&mut self, arg: &[u8]) -> &mut Self {
        self.arg(arg)
    }
}

/// A command that is being encoded as RESP.
pub(super) struct PackedCommand<'a> {
    out: &'a mut Vec<u8>,
    arg_count: u8,
}

/// Appends the command that `write` produces to `out`. The command must have fewer than 100 arguments, with its name.
pub(super) fn pack(out: &mut Vec<u8>, write: impl FnOnce(&mut PackedCommand<'_>)) {
    // The argument count comes first but is only known at the end, so a placeholder is written and replaced later.
    let count_index = out.len() + 1;
    out.extend_from_slice(b"*0\r\n");
    let mut packed = PackedCommand { out, arg_count: 0 };
    write(&mut packed);
    let arg_count = packed.arg_count;
    out[count_index] = b'0' + arg_count % 10;
    if arg_count >= 10 {
        out.insert(count_index, b'0' + arg_count / 10);
    }
}

impl Arguments for PackedCommand<'_> {
    fn bytes(&mut self, arg: &[u8]) -> &mut Self {
        self.arg_count += 1;
        // Nearly all arguments are short, and copying a fixed-size header avoids a call to `memcpy`.
        match u8::try_from(arg.len()) {
            Ok(len @ 0..10) => self.out.extend([b'$', b'0' + len]),
            Ok(len @ 10..100) => self.out.extend([b'$', b'0' + len / 10, b'0' + len % 10]),
            _ => self.out.extend(format!("${}", arg.len()).bytes()),
        }
        self.out.extend_from_slice(b"\r\n");
        self.out.extend_from_slice(arg);
        self.out.extend_from_slice(b"\r\n");
        self
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, sample::Index};

    use super::*;

    fn parse(mut received: &[u8]) -> Result<(Result<Value, RedisError>, &[u8]), ParseError> {
        parse_reply(&mut received).map(|reply| (reply, received))
    }

    /// Generates the bytes of a valid reply.
    fn reply() -> impl Strategy<Value = Vec<u8>> {
        let text = "[^\r\n]{0,9}";
        let scalar = prop_oneof![
            any::<i64>().prop_map(|number| format!(":{number}\r\n").into_bytes()),
            text.prop_map(|text| format!("+{text}\r\n").into_bytes()),
            text.prop_map(|text| format!("-ERR {text}\r\n").into_bytes()),
            any::<Vec<u8>>().prop_map(|bytes| {
                let head = format!("${}\r\n", bytes.len()).into_bytes();
                [&head[..], &bytes, CRLF].concat()
            }),
            Just(b"$-1\r\n".to_vec()),
            Just(b"*-1\r\n".to_vec()),
            Just(b"+OK\r\n".to_vec()),
            Just(b"_\r\n".to_vec()),
            text.prop_map(|text| format!("={}\r\ntxt:{text}\r\n", text.len() + 4).into_bytes()),
        ];
        scalar.prop_recursive(3, 24, 5, |inner| {
            let head = |kind: &str, count| format!("{kind}{count}\r\n").into_bytes();
            let list = vec(inner, 0..5);
            let push = prop_oneof![Just("tracking-redir-broken"), Just("news")]
                .prop_map(|kind| format!("${}\r\n{kind}\r\n", kind.len()).into_bytes());
            prop_oneof![
                list.clone()
                    .prop_map(move |items| [head("*", items.len()), items.concat()].concat()),
                list.clone().prop_map(move |items| [
                    head("%", items.len()),
                    items.concat(),
                    items.concat()
                ]
                .concat()),
                (push, list).prop_map(move |(kind, items)| {
                    [head(">", items.len() + 1), kind, items.concat()].concat()
                }),
            ]
        })
    }

    proptest! {
        #[test]
        fn parse_reply_matches_redis_rs(reply in reply(), tail: Vec<u8>) {
            let expected = parse_redis_value(&reply).unwrap().extract_error();
            let received = [&reply[..], &tail].concat();
            let (parsed, rest) = parse(&received).unwrap();
            prop_assert_eq!(parsed, expected);
            prop_assert_eq!(rest, &tail);
        }

        #[test]
        fn truncated_reply_is_incomplete(reply in reply(), end: Index) {
            let part = &reply[..end.index(reply.len())];
            prop_assert_eq!(parse(part).unwrap_err(), ParseError::Incomplete);
        }

        #[test]
        fn arbitrary_input_does_not_panic(received: Vec<u8>) {
            let _parsed = parse(&received);
        }
    }

    #[test]
    fn reply_above_max_size_is_too_large() {
        let head = |length: usize| format!("${length}\r\n").into_bytes();
        assert_eq!(parse(&head(MAX_REPLY_SIZE)).unwrap_err(), ParseError::Incomplete);
        assert_eq!(parse(&head(MAX_REPLY_SIZE + 1)).unwrap_err(), ParseError::TooLarge);
        assert_eq!(parse(&b"+".repeat(MAX_REPLY_SIZE)).unwrap_err(), ParseError::Incomplete);
        let oversized = [&b"*9000000000\r\n"[..], &b":1\r\n".repeat(MAX_REPLY_SIZE / 4)].concat();
        assert_eq!(parse(&oversized).unwrap_err(), ParseError::TooLarge);
    }

    #[test]
    fn malformed_or_deeply_nested_input_is_invalid() {
        let deep = b"*1\r\n".repeat(100);
        for received in [&b"HTTP/1.1 400\r\n"[..], b":x\r\n", b"$2\r\nabc\r\n", b"\r\n", &deep] {
            assert_eq!(parse(received).unwrap_err(), ParseError::Invalid);
        }
    }

    proptest! {
        #[test]
        fn pack_matches_redis_rs(args in vec(vec(any::<u8>(), 0..300), 0..25), number: u64) {
            let mut cmd = Cmd::new();
            args.iter().fold(cmd.arg(number), |cmd, arg| cmd.bytes(arg));
            let mut written = b"before".to_vec();
            pack(&mut written, |packed| {
                args.iter().fold(packed.number(number), |packed, arg| packed.bytes(arg));
            });
            prop_assert_eq!(written, [&b"before"[..], &cmd.get_packed_command()].concat());
        }
    }
}
