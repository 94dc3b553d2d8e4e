//! Splits a connection's input into commands.
//!
//! A request is a flat array of strings, or an inline line. This parser is incremental and checks each length before
//! the data arrives. The decoder of the `redis-protocol` crate does neither, and knows no inline commands.
//!
//! Invariant: a command takes at most `max_bytes` of memory, counting [`ARGUMENT_BYTES`] for each argument.

use bytes::{Buf, Bytes, BytesMut};
use rdb_types::counter::parse_integer;

const MAX_INLINE_BYTES: usize = 64 << 10;
/// The longest line that can hold a length.
const MAX_HEADER_BYTES: usize = 32;
const ARGUMENT_BYTES: usize = size_of::<Bytes>();

/// A command's name and arguments. It is never empty.
pub type Args = Vec<Bytes>;

/// The memory that a command takes.
pub fn size(args: &[Bytes]) -> usize {
    args.iter().map(|arg| arg.len() + ARGUMENT_BYTES).sum()
}

/// Why the connection must be closed.
#[derive(Debug, PartialEq, Eq)]
pub enum Invalid {
    /// The input is malformed or too large.
    Protocol(String),
    /// A web page may be trying to send commands in a request body.
    Http,
}

fn invalid<T>(text: impl Into<String>) -> Result<T, Invalid> {
    Err(Invalid::Protocol(text.into()))
}

/// The part of an array that has arrived.
#[derive(Default)]
pub struct Parser {
    args: Args,
    missing: usize,
    bytes: usize,
}

impl Parser {
    /// The memory that the incomplete command takes.
    pub fn buffered_bytes(&self) -> usize {
        self.bytes
    }

    /// Estimates the final size of the incomplete command, whose remainder begins with `input`.
    pub fn expected_bytes(&self, input: &[u8]) -> usize {
        let next = input.starts_with(b"$").then(|| length(input, "").ok()?).flatten();
        let next = next.and_then(|(length, _)| usize::try_from(length).ok()).unwrap_or(0);
        let each = next.max(self.bytes / self.args.len().max(1));
        self.bytes.saturating_add(each.saturating_mul(self.missing))
    }

    /// Takes the next command from `input`, or returns `None` if it is incomplete.
    pub fn next(
        &mut self,
        input: &mut BytesMut,
        max_bytes: usize,
    ) -> Result<Option<Args>, Invalid> {
        while self.missing == 0 {
            if input.first() != Some(&b'*') {
                match inline(input, max_bytes)? {
                    Some(args) if args.is_empty() => continue,
                    args => return Ok(args),
                }
            }
            let Some((count, header)) = length(input, "invalid multibulk length")? else {
                return Ok(None);
            };
            input.advance(header);
            self.missing = usize::try_from(count).unwrap_or(0);
            if self.missing > max_bytes / ARGUMENT_BYTES {
                return invalid(format!(
                    "invalid multibulk length: a command may have {} arguments here (limits.max_request)",
                    max_bytes / ARGUMENT_BYTES
                ));
            }
        }
        while self.missing > 0 {
            match input.first() {
                None => return Ok(None),
                Some(b'$') => {}
                Some(other) => {
                    return invalid(format!("expected '$', got '{}'", other.escape_ascii()));
                }
            }
            let Some((length, header)) = length(input, "invalid bulk length")? else {
                return Ok(None);
            };
            let Ok(length) = usize::try_from(length) else {
                return invalid("invalid bulk length");
            };
            let bytes = (self.bytes + ARGUMENT_BYTES).saturating_add(length);
            if bytes > max_bytes {
                return invalid(format!(
                    "invalid bulk length: a command may have {max_bytes} bytes here (limits.max_request)"
                ));
            }
            match input.get(header + length..header + length + 2) {
                None => return Ok(None),
                Some(b"\r\n") => {}
                Some(_) => return invalid("a bulk string does not end with CRLF"),
            }
            // A copy, so that a queued argument does not pin the whole input buffer.
            self.args.push(Bytes::copy_from_slice(&input[header..header + length]));
            input.advance(header + length + 2);
            (self.missing, self.bytes) = (self.missing - 1, bytes);
        }
        Ok(Some(std::mem::take(self).args))
    }
}

/// The number in a line such as `$5`, and the size of that line.
fn length(input: &[u8], error: &str) -> Result<Option<(i64, usize)>, Invalid> {
    let Some(end) = input.iter().take(MAX_HEADER_BYTES).position(|byte| *byte == b'\n') else {
        return if input.len() < MAX_HEADER_BYTES { Ok(None) } else { invalid(error) };
    };
    match input[1..end].strip_suffix(b"\r").and_then(parse_integer) {
        Some(number) => Ok(Some((number, end + 1))),
        None => invalid(error),
    }
}

fn inline(input: &mut BytesMut, max_bytes: usize) -> Result<Option<Args>, Invalid> {
    if input.starts_with(&[0x16, 3]) {
        return invalid("this port does not use TLS");
    }
    let max_line = max_bytes.min(MAX_INLINE_BYTES);
    let Some(end) = input.iter().take(max_line).position(|byte| *byte == b'\n') else {
        return if input.len() < max_line { Ok(None) } else { invalid("too big inline request") };
    };
    let line = input.split_to(end + 1);
    let is_http = match Vec::from_iter(line.trim_ascii().splitn(4, |byte| *byte == b' '))[..] {
        [_, [b'/' | b'*', ..], version] if version.starts_with(b"HTTP/") => true,
        [name, ..] => name.eq_ignore_ascii_case(b"POST") || name.eq_ignore_ascii_case(b"Host:"),
        [] => false,
    };
    match words(&line) {
        _ if is_http => Err(Invalid::Http),
        Some(args) if size(&args) > max_bytes => invalid("too big inline request"),
        Some(args) => Ok(Some(args)),
        None => invalid("unbalanced quotes in request"),
    }
}

/// Splits a line at spaces. Double quotes allow C escapes, and single quotes allow `\'`.
fn words(mut rest: &[u8]) -> Option<Args> {
    let mut args = Vec::new();
    while !rest.trim_ascii_start().is_empty() {
        rest = rest.trim_ascii_start();
        let (mut word, mut quote) = (Vec::new(), None);
        loop {
            let hex = |digit: &u8| char::from(*digit).to_digit(16).map(|digit| digit as u8);
            let (byte, length) = match (quote, rest) {
                (None, []) => break,
                (None, [space, ..]) if space.is_ascii_whitespace() => break,
                (None, [open @ (b'"' | b'\''), after @ ..]) => {
                    (quote, rest) = (Some(*open), after);
                    continue;
                }
                (Some(_), []) => return None,
                (Some(quote), [close, after @ ..]) if quote == *close => {
                    rest = after.first().is_none_or(u8::is_ascii_whitespace).then_some(after)?;
                    break;
                }
                (Some(b'"'), [b'\\', b'x', high, low, ..]) if hex(high).and(hex(low)).is_some() => {
                    (hex(high)? << 4 | hex(low)?, 4)
                }
                (Some(b'"'), [b'\\', escaped, ..]) => {
                    let control = b"nrtba".iter().position(|name| name == escaped);
                    (control.map_or(*escaped, |at| b"\n\r\t\x08\x07"[at]), 2)
                }
                (Some(_), [b'\\', b'\'', ..]) => (b'\'', 2),
                (_, [byte, ..]) => (*byte, 1),
            };
            word.push(byte);
            rest = &rest[length..];
        }
        args.push(word.into());
    }
    Some(args)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::{RngExt, SeedableRng, rngs::StdRng};

    /// Feeds `text` in pieces of `step` bytes.
    fn parse(text: &[u8], step: usize) -> (Vec<Args>, Option<Invalid>) {
        let (mut parser, mut input, mut commands) =
            (Parser::default(), BytesMut::new(), Vec::new());
        for piece in text.chunks(step) {
            input.extend_from_slice(piece);
            loop {
                match parser.next(&mut input, 1024) {
                    Ok(Some(args)) => commands.push(args),
                    Ok(None) => break,
                    Err(invalid) => return (commands, Some(invalid)),
                }
            }
        }
        (commands, None)
    }

    const SAMPLE: &[u8] =
        b"*2\r\n$3\r\nGET\r\n$0\r\n\r\n*0\r\n\r\nset 'a\\'b' \"\\x41\\n c\"\nPING\r\n";

    #[test]
    fn arrays_and_inline_commands_parse_in_any_pieces() {
        for step in 1..SAMPLE.len() {
            let (commands, invalid) = parse(SAMPLE, step);
            assert_eq!(commands, [vec!["GET", ""], vec!["set", "a'b", "A\n c"], vec!["PING"]]);
            assert_eq!(invalid, None);
        }
    }

    #[test]
    fn lengths_are_rejected_before_their_data_arrives() {
        for text in [
            "*33\r\n",
            "*1\r\n$1000\r\n",
            "*1\r\n$-1\r\n",
            "*1\r\n*1\r\n",
            "*x\r\n",
            "*1\r\n$9223372036854775807\r\n",
            "a \"b\"c\n",
            &"a".repeat(1024),
            &("a ".repeat(32) + "\n"),
        ] {
            assert!(matches!(parse(text.as_bytes(), 1).1, Some(Invalid::Protocol(_))), "{text:?}");
        }
    }

    #[test]
    fn corrupt_input_parses_the_same_in_any_pieces() {
        let mut rng = StdRng::seed_from_u64(1);
        for _ in 0..20_000 {
            let mut text = SAMPLE.to_vec();
            for _ in 0..3 {
                text[rng.random_range(0..SAMPLE.len())] = SAMPLE[rng.random_range(0..SAMPLE.len())];
            }
            assert_eq!(parse(&text, 1), parse(&text, text.len()), "{}", text.escape_ascii());
        }
    }
}
