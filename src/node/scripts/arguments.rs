//! The arguments of a command: written straight behind other commands, or given to redis-rs.

use redis::Cmd;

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
    use proptest::{collection::vec, prelude::*};

    use super::*;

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
