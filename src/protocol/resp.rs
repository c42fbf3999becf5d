//! Reading replies: RESP2, and the RESP3 types that our commands can return.
//!
//! The arguments of a command: written straight behind other commands, or given to redis-rs.

use redis::{Cmd, PushKind, RedisError, Value, VerbatimFormat, parse_redis_value};

const END: &[u8] = b"\r\n";
/// How many bytes a reply may have. The largest are lists of locks and foreign values, and have a thousandth of it.
pub(crate) const LARGEST: usize = 16 << 20;
/// How deep lists may lie in lists: deeper than any server's.
const DEEPEST: usize = 16;

/// Why there is no reply.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum NoReply {
    /// The rest of it is still to come.
    Rest,
    /// It is no reply at all: what comes behind it cannot be told apart either.
    Sense,
    /// It is larger than any that we ask for.
    Room,
}

/// Takes the first reply off what was received.
pub(crate) fn take(received: &mut &[u8]) -> Result<Result<Value, RedisError>, NoReply> {
    let mut rest = *received;
    let value = value(&mut rest, DEEPEST).map_err(|missing| match missing {
        NoReply::Rest if received.len() > LARGEST => NoReply::Room,
        missing => missing,
    })?;
    *received = rest;
    Ok(value.extract_error())
}

fn value(rest: &mut &[u8], deepest: usize) -> Result<Value, NoReply> {
    let whole = *rest;
    let line = line(rest)?;
    let (kind, text) = line.split_first().ok_or(NoReply::Sense)?;
    match kind {
        b':' => number(text).map(Value::Int),
        b'+' if text == b"OK" => Ok(Value::Okay),
        b'+' => Ok(Value::SimpleString(String::from_utf8_lossy(text).into_owned())),
        b'$' => Ok(match length(text)? {
            Some(length) if length > LARGEST => return Err(NoReply::Room),
            Some(length) => Value::BulkString(bytes(rest, length)?.to_vec()),
            None => Value::Nil,
        }),
        b'*' => Ok(match length(text)? {
            Some(count) => Value::Array(values(rest, count, deepest)?),
            None => Value::Nil,
        }),
        b'_' => Ok(Value::Nil),
        b'%' => {
            let count = length(text)?.ok_or(NoReply::Sense)?;
            let mut all = values(rest, 2 * count, deepest)?.into_iter();
            Ok(Value::Map((0..count).filter_map(|_| all.next().zip(all.next())).collect()))
        }
        b'>' => push(values(rest, length(text)?.ok_or(NoReply::Sense)?, deepest)?),
        b'=' => {
            let text = bytes(rest, length(text)?.ok_or(NoReply::Sense)?)?;
            let text = text.strip_prefix(b"txt:").ok_or(NoReply::Sense)?;
            let text = String::from_utf8_lossy(text).into_owned();
            Ok(Value::VerbatimString { format: VerbatimFormat::Text, text })
        }
        // Only the library can make one of its errors.
        b'-' => parse_redis_value(&whole[..line.len() + END.len()]).map_err(|_| NoReply::Sense),
        _ => Err(NoReply::Sense),
    }
}

fn values(rest: &mut &[u8], count: usize, deepest: usize) -> Result<Vec<Value>, NoReply> {
    let deepest = deepest.checked_sub(1).ok_or(NoReply::Sense)?;
    (0..count).map(|_| value(rest, deepest)).collect()
}

/// A RESP3 push. The command connection subscribes to nothing, so the kinds need not be told apart.
fn push(mut data: Vec<Value>) -> Result<Value, NoReply> {
    if data.is_empty() {
        return Err(NoReply::Sense);
    }
    let kind = match data.remove(0) {
        Value::BulkString(kind) => PushKind::Other(String::from_utf8_lossy(&kind).into_owned()),
        _ => return Err(NoReply::Sense),
    };
    Ok(Value::Push { kind, data })
}

fn line<'a>(rest: &mut &'a [u8]) -> Result<&'a [u8], NoReply> {
    let end = rest.iter().position(|byte| *byte == END[0]).ok_or(NoReply::Rest)?;
    bytes(rest, end)
}

/// So many bytes, and the end of the line behind them.
fn bytes<'a>(rest: &mut &'a [u8], length: usize) -> Result<&'a [u8], NoReply> {
    let (bytes, behind) = rest.split_at_checked(length).ok_or(NoReply::Rest)?;
    let (end, behind) = behind.split_at_checked(END.len()).ok_or(NoReply::Rest)?;
    *rest = behind;
    if end == END { Ok(bytes) } else { Err(NoReply::Sense) }
}

/// A length; `None`: there is nothing.
fn length(text: &[u8]) -> Result<Option<usize>, NoReply> {
    Ok(usize::try_from(number(text)?).ok())
}

fn number(text: &[u8]) -> Result<i64, NoReply> {
    str::from_utf8(text).ok().and_then(|text| text.parse().ok()).ok_or(NoReply::Sense)
}

/// Takes the words of a command, in their order.
pub(super) trait Arguments {
    fn bytes(&mut self, word: &[u8]) -> &mut Self;

    fn text(&mut self, text: &str) -> &mut Self {
        self.bytes(text.as_bytes())
    }

    fn number(&mut self, number: u64) -> &mut Self {
        self.text(itoa::Buffer::new().format(number))
    }
}

impl Arguments for Cmd {
    fn bytes(&mut self, word: &[u8]) -> &mut Self {
        self.arg(word)
    }
}

/// A command as a server reads it.
pub(super) struct Packed<'a> {
    out: &'a mut Vec<u8>,
    words: u8,
}

/// Writes a command of fewer than a hundred words behind others.
pub(super) fn pack(out: &mut Vec<u8>, write: impl FnOnce(&mut Packed<'_>)) {
    // The number of the words comes first, and is known last.
    let count_at = out.len() + 1;
    out.extend_from_slice(b"*0\r\n");
    let mut packed = Packed { out, words: 0 };
    write(&mut packed);
    let words = packed.words;
    out[count_at] = b'0' + words % 10;
    if words >= 10 {
        out.insert(count_at, b'0' + words / 10);
    }
}

impl Arguments for Packed<'_> {
    fn bytes(&mut self, word: &[u8]) -> &mut Self {
        self.words += 1;
        // Nearly all words are short, and a head of a known size takes no call to be copied.
        match u8::try_from(word.len()) {
            Ok(len @ 0..10) => self.out.extend([b'$', b'0' + len]),
            Ok(len @ 10..100) => self.out.extend([b'$', b'0' + len / 10, b'0' + len % 10]),
            _ => self.out.extend(format!("${}", word.len()).bytes()),
        }
        self.out.extend_from_slice(b"\r\n");
        self.out.extend_from_slice(word);
        self.out.extend_from_slice(b"\r\n");
        self
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, sample::Index};

    use super::*;

    fn taken(mut received: &[u8]) -> Result<(Result<Value, RedisError>, &[u8]), NoReply> {
        take(&mut received).map(|reply| (reply, received))
    }

    /// A reply as a server writes it.
    fn reply() -> impl Strategy<Value = Vec<u8>> {
        let text = "[^\r\n]{0,9}";
        let scalar = prop_oneof![
            any::<i64>().prop_map(|number| format!(":{number}\r\n").into_bytes()),
            text.prop_map(|text| format!("+{text}\r\n").into_bytes()),
            text.prop_map(|text| format!("-ERR {text}\r\n").into_bytes()),
            any::<Vec<u8>>().prop_map(|bytes| {
                let head = format!("${}\r\n", bytes.len()).into_bytes();
                [&head[..], &bytes, END].concat()
            }),
            Just(b"$-1\r\n".to_vec()),
            Just(b"*-1\r\n".to_vec()),
            Just(b"+OK\r\n".to_vec()),
            Just(b"_\r\n".to_vec()),
            text.prop_map(|text| format!("={}\r\ntxt:{text}\r\n", text.len() + 4).into_bytes()),
        ];
        scalar.prop_recursive(3, 24, 5, |inner| {
            let head = |kind: &str, count| format!("{kind}{count}\r\n").into_bytes();
            let several = vec(inner, 0..5);
            let push = prop_oneof![Just("tracking-redir-broken"), Just("news")]
                .prop_map(|kind| format!("${}\r\n{kind}\r\n", kind.len()).into_bytes());
            prop_oneof![
                several.clone().prop_map(move |all| [head("*", all.len()), all.concat()].concat()),
                several.clone().prop_map(move |all| [
                    head("%", all.len()),
                    all.concat(),
                    all.concat()
                ]
                .concat()),
                (push, several).prop_map(move |(kind, all)| {
                    [head(">", all.len() + 1), kind, all.concat()].concat()
                }),
            ]
        })
    }

    proptest! {
        #[test]
        fn a_reply_is_read_as_the_library_reads_it(reply in reply(), behind: Vec<u8>) {
            let expected = parse_redis_value(&reply).unwrap().extract_error();
            let received = [&reply[..], &behind].concat();
            let (read, rest) = taken(&received).unwrap();
            prop_assert_eq!(read, expected);
            prop_assert_eq!(rest, &behind);
        }

        #[test]
        fn a_part_of_a_reply_waits_for_the_rest(reply in reply(), end: Index) {
            let part = &reply[..end.index(reply.len())];
            prop_assert_eq!(taken(part).unwrap_err(), NoReply::Rest);
        }

        #[test]
        fn noise_is_no_reason_to_panic(received: Vec<u8>) {
            let _read = taken(&received);
        }
    }

    #[test]
    fn a_reply_has_a_largest_size_which_is_told_by_its_first_line() {
        let head = |length: usize| format!("${length}\r\n").into_bytes();
        assert_eq!(taken(&head(LARGEST)).unwrap_err(), NoReply::Rest);
        assert_eq!(taken(&head(LARGEST + 1)).unwrap_err(), NoReply::Room);
        assert_eq!(taken(&b"+".repeat(LARGEST)).unwrap_err(), NoReply::Rest);
        let endless = [&b"*9000000000\r\n"[..], &b":1\r\n".repeat(LARGEST / 4)].concat();
        assert_eq!(taken(&endless).unwrap_err(), NoReply::Room);
    }

    #[test]
    fn what_is_no_reply_ends_the_connection() {
        let deep = b"*1\r\n".repeat(100);
        for received in [&b"HTTP/1.1 400\r\n"[..], b":x\r\n", b"$2\r\nabc\r\n", b"\r\n", &deep] {
            assert_eq!(taken(received).unwrap_err(), NoReply::Sense);
        }
    }

    proptest! {
        #[test]
        fn a_command_is_written_as_the_library_writes_it(words in vec(vec(any::<u8>(), 0..300), 0..25), number: u64) {
            let mut cmd = Cmd::new();
            words.iter().fold(cmd.arg(number), |cmd, word| cmd.bytes(word));
            let mut written = b"before".to_vec();
            pack(&mut written, |packed| {
                words.iter().fold(packed.number(number), |packed, word| packed.bytes(word));
            });
            prop_assert_eq!(written, [&b"before"[..], &cmd.get_packed_command()].concat());
        }
    }
}
