//! The wire format, as a server reads and writes it.

use crate::claim::command::{Command, Conflict, ReleaseReply, Response};

/// Takes the first whole command from what was received.
pub(super) fn take_command(received: &mut Vec<u8>) -> Option<Vec<Vec<u8>>> {
    let mut at = 0;
    let count = number(received, &mut at, b'*')?;
    let mut words = Vec::with_capacity(count);
    for _ in 0..count {
        let len = number(received, &mut at, b'$')?;
        words.push(received.get(at..at + len)?.to_vec());
        at += len + 2;
    }
    (at <= received.len()).then(|| drop(received.drain(..at)))?;
    Some(words)
}

fn number(bytes: &[u8], at: &mut usize, mark: u8) -> Option<usize> {
    let rest = bytes.get(*at..)?;
    let end = rest.windows(2).position(|pair| pair == b"\r\n")?;
    assert_eq!(rest[0], mark, "a command is an array of bulk strings");
    *at += end + 2;
    str::from_utf8(&rest[1..end]).ok()?.parse().ok()
}

/// What a server says.
#[derive(Clone, Debug)]
pub(super) enum Word {
    Ok,
    Nothing,
    Text(String),
    Number(i64),
    Error(String),
    Map(Vec<Self>),
    Push(Vec<Self>),
    List(Vec<Self>),
}

impl Word {
    pub(super) fn write(&self, to: &mut Vec<u8>) {
        match self {
            Self::Ok => to.extend(b"+OK\r\n"),
            Self::Nothing => to.extend(b"$-1\r\n"),
            Self::Text(text) => to.extend(format!("${}\r\n{text}\r\n", text.len()).bytes()),
            Self::Number(number) => to.extend(format!(":{number}\r\n").bytes()),
            Self::Error(error) => to.extend(format!("-{error}\r\n").bytes()),
            Self::Map(words) => write_all(b'%', words.len() / 2, words, to),
            Self::Push(words) => write_all(b'>', words.len(), words, to),
            Self::List(words) => write_all(b'*', words.len(), words, to),
        }
    }
}

fn write_all(mark: u8, count: usize, words: &[Word], to: &mut Vec<u8>) {
    to.push(mark);
    to.extend(format!("{count}\r\n").bytes());
    words.iter().for_each(|word| word.write(to));
}

impl Word {
    /// The reply that the script of `command` gives for `answer`.
    pub(super) fn script_reply(request_id: String, command: Command, answer: &Response) -> Self {
        let echo = Self::Text(request_id);
        let pttl = |time: Option<std::time::Duration>, none| {
            Self::Number(time.map_or(none, |time| int(time.as_millis())))
        };
        let fields = match answer {
            Response::Granted { token } if matches!(command, Command::Acquire { proposal, .. } if proposal == *token) =>
            {
                return echo;
            }
            Response::Granted { token } => vec![Self::Number(1), Self::Number(int(*token))],
            Response::Ours { token, expires_in } => {
                vec![Self::Number(2), Self::Number(int(*token)), pttl(Some(*expires_in), 0)]
            }
            Response::Refused { expires_in, holder, name, conflict: whose } => {
                let code = match whose {
                    Conflict::OtherOwner => 0,
                    Conflict::SameOwner => 6,
                    Conflict::Done => 7,
                };
                let texts = [Some(holder), name.as_ref()].into_iter().flatten().cloned();
                let mut words = vec![Self::Number(code), pttl(*expires_in, -1)];
                words.extend(texts.map(Self::Text));
                words
            }
            Response::Gone => vec![Self::Number(-1)],
            Response::Ended => vec![Self::Number(-2)],
            Response::Released(ReleaseReply::Deleted) => return echo,
            Response::Released(ReleaseReply::Gone { counter }) => {
                vec![Self::Number(-1), Self::Number(int(*counter))]
            }
            Response::Released(ReleaseReply::NotOurs { counter }) => {
                vec![Self::Number(-3), Self::Number(int(*counter))]
            }
            Response::Inspected(seen) => {
                let owner = seen.value.as_ref().map(|owner| owner.as_str().to_owned());
                let owner = Self::Text(owner.unwrap_or_default());
                vec![
                    Self::Number(4),
                    owner,
                    pttl(seen.expires_in, -2),
                    Self::Number(int(seen.token)),
                    Self::Text(seen.id.to_hex()),
                    Self::Text(if seen.is_held { "h" } else { "" }.into()),
                ]
            }
        };
        Self::List([echo].into_iter().chain(fields).collect())
    }
}

fn int(number: impl TryInto<i64>) -> i64 {
    number.try_into().ok().expect("numbers here are small")
}
