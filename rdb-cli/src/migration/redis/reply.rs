//! Reads RESP2 replies, and the part of RESP3 that tracking needs, within a memory budget.
//!
//! A client library buffers each reply whole, and a source's values can have 512 MiB. This reader passes over what it
//! cannot keep, so the connection stays usable.

use bytes::Bytes;
use std::io::{self, BufRead, Read};

pub(super) const SLOT_MOVED: &str = "its slot has moved to another node";
/// The longest status or error line.
const MAX_LINE_BYTES: u64 = 64 << 10;
/// `XINFO STREAM` and `XRANGE` nest three arrays.
const MAX_DEPTH: usize = 8;
/// This much of an oversized string is kept, to name it.
const HEAD_BYTES: u64 = 64;

#[derive(Debug, PartialEq)]
pub(super) enum Reply {
    Nil,
    Integer(i64),
    /// A simple or a bulk string.
    Text(Bytes),
    Array(Vec<Reply>),
    /// An error, with control characters escaped.
    Error(String),
    /// A string over the limit, with its length.
    Oversized(Bytes, u64),
    /// A reply that was discarded, because the budget ran out.
    OverBudget,
}

/// The limits of a series of replies.
pub(super) struct Budget {
    pub(super) max_string_bytes: u64,
    /// `None` once it has run out.
    pub(super) left_bytes: Option<u64>,
}

impl Budget {
    fn spend(&mut self, bytes: u64) -> bool {
        self.left_bytes = self.left_bytes.and_then(|left| left.checked_sub(bytes));
        self.left_bytes.is_some()
    }
}

/// Reads one reply.
pub(super) fn read(input: &mut impl BufRead, budget: &mut Budget) -> io::Result<Reply> {
    read_nested(input, budget, &mut Vec::new(), 0)
}

fn read_nested(
    input: &mut impl BufRead,
    budget: &mut Budget,
    line: &mut Vec<u8>,
    depth: usize,
) -> io::Result<Reply> {
    let invalid =
        || io::Error::new(io::ErrorKind::InvalidData, "the reply is not in the Redis protocol");
    line.clear();
    let length = input.take(MAX_LINE_BYTES).read_until(b'\n', line)?;
    let [kind, text @ .., b'\r', b'\n'] = &line[..] else {
        let has_ended = !line.ends_with(b"\n") && (length as u64) < MAX_LINE_BYTES;
        return Err(if has_ended { io::ErrorKind::UnexpectedEof.into() } else { invalid() });
    };
    let number = || str::from_utf8(text).ok()?.parse::<i64>().ok();
    budget.spend((size_of::<Reply>() + length) as u64);
    Ok(match (kind, number()) {
        (b'+', _) => Reply::Text(Bytes::copy_from_slice(text)),
        (b'-', _) => Reply::Error(crate::text::cell(String::from_utf8_lossy(text).as_bytes())),
        (b':', Some(number)) => Reply::Integer(number),
        (b'$' | b'*', Some(-1)) | (b'_', _) => Reply::Nil,
        (b'$', Some(length @ 0..)) => read_string(input, budget, length.unsigned_abs())?,
        (&kind @ (b'*' | b'>' | b'%'), Some(count @ 0..)) if depth < MAX_DEPTH => {
            let mut items = Vec::new();
            for _ in 0..count.unsigned_abs() << u8::from(kind == b'%') {
                let item = read_nested(input, budget, line, depth + 1)?;
                items.extend(budget.left_bytes.map(|_| item));
            }
            budget.left_bytes.map_or(Reply::OverBudget, |_| Reply::Array(items))
        }
        _ => return Err(invalid()),
    })
}

fn read_string(input: &mut impl BufRead, budget: &mut Budget, length: u64) -> io::Result<Reply> {
    let is_oversized = length > budget.max_string_bytes;
    let wanted = if is_oversized { length.min(HEAD_BYTES) } else { length };
    let fits = budget.spend(wanted);
    let mut kept = vec![0; if fits { wanted as usize } else { 0 }];
    input.read_exact(&mut kept)?;
    if let rest @ 1.. = length - kept.len() as u64 {
        io::copy(&mut input.take(rest), &mut io::sink())?;
    }
    input.read_exact(&mut [0; 2])?;
    Ok(match (fits, is_oversized) {
        (false, _) => Reply::OverBudget,
        (true, true) => Reply::Oversized(kept.into(), length),
        (true, false) => Reply::Text(kept.into()),
    })
}

/// Why a key could not be read.
#[derive(Debug, PartialEq)]
pub(super) enum Failure {
    /// The key is left out for this reason, and the import continues.
    Key(String),
    /// The key expired or was deleted.
    Gone,
    /// The import stops.
    Fatal(String),
}

impl Failure {
    /// Describes the failure of a command that is about no single key.
    pub(super) fn into_message(self) -> String {
        match self {
            Failure::Key(why) | Failure::Fatal(why) => why,
            Failure::Gone => unexpected().into_message(),
        }
    }
}

impl Reply {
    pub(super) fn bytes(self) -> Result<Bytes, Failure> {
        match self {
            Reply::Text(bytes) => Ok(bytes),
            other => Err(other.failure()),
        }
    }

    /// Fails for an error, also among the replies of `EXEC`.
    pub(super) fn check(self) -> Result<(), Failure> {
        match self {
            Reply::Error(text) => Err(Failure::Fatal(format!("the server replied: {text}"))),
            Reply::Array(items) => items.into_iter().try_for_each(Reply::check),
            _ => Ok(()),
        }
    }

    /// The value with a name, in an array of pairs.
    pub(super) fn field(&self, name: &str) -> Option<&Bytes> {
        let Reply::Array(items) = self else { return None };
        items.chunks(2).find_map(|pair| match pair {
            [Reply::Text(found), Reply::Text(value)] if found == name => Some(value),
            _ => None,
        })
    }

    pub(super) fn text(self) -> Result<String, Failure> {
        Ok(String::from_utf8_lossy(&self.bytes()?).into_owned())
    }

    pub(super) fn integer(self) -> Result<i64, Failure> {
        match self {
            Reply::Integer(number) => Ok(number),
            other => Err(other.failure()),
        }
    }

    pub(super) fn array(self) -> Result<Vec<Reply>, Failure> {
        match self {
            Reply::Array(items) => Ok(items),
            other => Err(other.failure()),
        }
    }

    pub(super) fn tuple<const N: usize>(self) -> Result<[Reply; N], Failure> {
        self.array()?.try_into().map_err(|_| unexpected())
    }

    /// An array in which names and values alternate.
    pub(super) fn pairs(self) -> Result<Vec<(Reply, Reply)>, Failure> {
        let mut items = self.array()?.into_iter();
        let pair =
            || Some(items.next()?).map(|name| Ok((name, items.next().ok_or_else(unexpected)?)));
        std::iter::from_fn(pair).collect()
    }

    /// The meaning of a reply that does not have the expected type.
    pub(super) fn failure(self) -> Failure {
        let text = match self {
            Reply::Error(text) => text,
            Reply::Nil => return Failure::Gone,
            Reply::Oversized(_, bytes) => {
                return Failure::Key(format!(
                    "it holds {bytes} bytes in one string, which exceeds limits.max_value"
                ));
            }
            Reply::OverBudget => {
                return Failure::Key("a part of it is too large to read".to_owned());
            }
            _ => return unexpected(),
        };
        match text.split(' ').next() {
            _ if text == "ERR no such key" => Failure::Gone,
            Some("WRONGTYPE" | "NOGROUP") => changed(),
            Some("MOVED" | "ASK") => Failure::Key(SLOT_MOVED.to_owned()),
            // The other form of this error denies a command, whatever its key.
            Some("NOPERM") if !text.contains("to run the") => {
                Failure::Key("the source's user may not read it".to_owned())
            }
            _ => Failure::Fatal(format!("the server replied: {text}")),
        }
    }
}

pub(super) fn changed() -> Failure {
    Failure::Key("it changed while it was read".to_owned())
}

pub(super) fn unexpected() -> Failure {
    Failure::Fatal("the server sent an unexpected reply".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn budget(left_bytes: u64) -> Budget {
        Budget { max_string_bytes: 100, left_bytes: Some(left_bytes) }
    }

    #[test]
    fn what_exceeds_a_limit_is_passed_over() {
        let long = format!("$101\r\n{}\r\n", "x".repeat(101));
        let many = format!("*1\r\n*50\r\n{}", "$3\r\n\r\n\0\r\n".repeat(50));
        let text = format!("{long}{many}:7\r\n{many}");
        let (mut input, mut small) = (text.as_bytes(), budget(1000));
        let replies = [(); 3].map(|()| read(&mut input, &mut small).unwrap());
        let oversized = Reply::Oversized("x".repeat(64).into(), 101);
        assert_eq!(replies, [oversized, Reply::OverBudget, Reply::Integer(7)]);
        let [items] = read(&mut input, &mut budget(10_000)).unwrap().tuple().unwrap();
        assert_eq!(items.array().unwrap().pop(), Some(Reply::Text("\r\n\0".into())));
    }

    #[test]
    fn a_truncated_or_foreign_reply_is_an_error() {
        let kind = |text: &str| read(&mut text.as_bytes(), &mut budget(1000)).unwrap_err().kind();
        let whole = "*3\r\n$1\r\na\r\n-ERR b\r\n$-1\r\n";
        let claims = ["$9000000000000000000\r\n", "*9000000000000000000\r\n"];
        for text in (0..whole.len()).map(|end| &whole[..end]).chain(claims) {
            assert_eq!(kind(text), io::ErrorKind::UnexpectedEof, "{text:?}");
        }
        for text in ["HTTP/1.1 400 Bad Request\r\n", "$-2\r\n", ":1\n", &"*1\r\n".repeat(100)] {
            assert_eq!(kind(text), io::ErrorKind::InvalidData, "{text:?}");
        }
    }
}
