//! Replies as they are on the wire, and the functions that remove what may differ between servers.

use super::{Args, Target};
use std::fmt::{self, Display};
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

/// A reply. The first field is the byte that gives its type.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Frame {
    /// A status, an error, a number or a null.
    Line(u8, String),
    /// A string.
    Blob(u8, Vec<u8>),
    /// A map holds its keys and values in turn.
    List(u8, Vec<Frame>),
}

impl Frame {
    /// Returns `None` if the input ends or fails first.
    pub fn read(input: &mut impl BufRead) -> Option<Frame> {
        let mut line = Vec::new();
        input.read_until(b'\n', &mut line).ok()?;
        let line = line.strip_suffix(b"\r\n")?;
        let (kind, text) = (line[0], String::from_utf8_lossy(&line[1..]).into_owned());
        Some(match (kind, text.parse::<usize>()) {
            (b'$' | b'=', Ok(length)) => {
                let mut bytes = vec![0; length + 2];
                input.read_exact(&mut bytes).ok()?;
                bytes.truncate(length);
                Frame::Blob(kind, bytes)
            }
            (b'*' | b'~' | b'>' | b'%', Ok(count)) => {
                let count = if kind == b'%' { 2 * count } else { count };
                Frame::List(kind, (0..count).map(|_| Frame::read(input)).collect::<Option<_>>()?)
            }
            _ => Frame::Line(kind, text),
        })
    }

    /// A status.
    pub fn text(text: impl ToString) -> Frame {
        Frame::Line(b'+', text.to_string())
    }

    /// The contents, unless it is a list.
    pub fn bytes(&self) -> &[u8] {
        match self {
            Frame::Line(_, text) => text.as_bytes(),
            Frame::Blob(_, bytes) => bytes,
            Frame::List(..) => &[],
        }
    }

    /// The elements, if it is a list.
    pub fn items(&self) -> &[Frame] {
        if let Frame::List(_, items) = self { items } else { &[] }
    }

    /// The contents as an integer.
    pub fn number(&self) -> Option<i64> {
        std::str::from_utf8(self.bytes()).ok()?.parse().ok()
    }

    /// The text, if it is an error.
    pub fn error(&self) -> Option<&str> {
        if let Frame::Line(b'-', text) = self { Some(text) } else { None }
    }

    /// Changes each element of a list.
    pub fn map(self, change: impl FnMut(Frame) -> Frame) -> Frame {
        match self {
            Frame::List(kind, items) => Frame::List(kind, items.into_iter().map(change).collect()),
            other => other,
        }
    }
}

impl Display for Frame {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Frame::Line(kind, text) => write!(f, "{}{text}", *kind as char),
            Frame::Blob(kind, bytes) => write!(f, "{}\"{}\"", *kind as char, bytes.escape_ascii()),
            Frame::List(kind, items) => {
                let items = Vec::from_iter(items.iter().map(Frame::to_string));
                write!(f, "{}[{}]", *kind as char, items.join(", "))
            }
        }
    }
}

/// Removes what may differ from a reply. It also gets errors.
pub type Normalize = fn(Frame) -> Frame;

/// Changes nothing.
pub fn exact(reply: Frame) -> Frame {
    reply
}

/// Sorts the outermost list.
pub(crate) fn unordered(mut reply: Frame) -> Frame {
    if let Frame::List(_, items) = &mut reply {
        items.sort();
    }
    reply
}

/// Sorts a map, a flat list of pairs, or a list of pairs.
pub(crate) fn unordered_pairs(mut reply: Frame) -> Frame {
    match &mut reply {
        Frame::List(_, items) if matches!(items.first(), Some(Frame::List(..))) => items.sort(),
        Frame::List(_, items) => items.as_chunks_mut::<2>().0.sort(),
        _ => {}
    }
    reply
}

/// Keeps types, lengths, integers and errors, for a random reply.
pub(crate) fn shape(reply: Frame) -> Frame {
    match reply {
        Frame::Blob(kind, _) | Frame::Line(kind @ b',', _) => Frame::Blob(kind, Vec::new()),
        other => other.map(shape),
    }
}

/// Makes all integers equal, at any depth, unless they are negative.
pub(crate) fn any_number(reply: Frame) -> Frame {
    match reply {
        Frame::Line(b':', text) if !text.starts_with('-') => Frame::text("a number"),
        other => other.map(any_number),
    }
}

/// Keeps a Unix time in milliseconds only if it is one of the cases' absolute times, which are after 2096.
pub(crate) fn deadline(reply: Frame) -> Frame {
    if reply.number() < Some(4_000_000_000_000) { any_number(reply) } else { reply }
}

/// Sorts the elements of a scan's only page.
pub(crate) fn unordered_page(reply: Frame) -> Frame {
    reply.map(unordered)
}

/// Keeps only the code of an error.
pub fn error_code(reply: Frame) -> Frame {
    let code = reply.error().and_then(|text| text.split(' ').next());
    code.map(|code| Frame::Line(b'-', code.to_owned())).unwrap_or(reply)
}

/// The bytes of a pipeline.
pub fn encode<'a>(commands: impl IntoIterator<Item = &'a Args>) -> Vec<u8> {
    let mut bytes = Vec::new();
    for args in commands {
        bytes.extend(format!("*{}\r\n", args.len()).bytes());
        for arg in args {
            bytes.extend([format!("${}\r\n", arg.len()).as_bytes(), arg, b"\r\n"].concat());
        }
    }
    bytes
}

/// A blocking client.
pub struct Connection(BufReader<TcpStream>);

impl Connection {
    /// Connects.
    pub fn open(addr: SocketAddr) -> Connection {
        let stream = TcpStream::connect(addr).unwrap();
        stream.set_nodelay(true).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        Connection(BufReader::new(stream))
    }
}

impl Target for Connection {
    fn send(&mut self, commands: &[&Args]) -> Vec<Frame> {
        self.0.get_mut().write_all(&encode(commands.iter().copied())).unwrap();
        commands.iter().map(|_| Frame::read(&mut self.0).expect("a reply in time")).collect()
    }
}
