//! Reads one collection from the source, a page at a time.
//!
//! The size of a page follows that of the elements. A page that exceeds the memory budget is requested again, smaller.

use super::connection::Connection;
use super::reply::{Failure, Reply, unexpected};
use super::stream;
use crate::cmd::import::collections::footprint;
use crate::migration::table::Recent;
use bytes::Bytes;
use rdb_proto::collections::Element;
use rdb_proto::collections::element::{Field, Kind as Contents, Scored};
use rdb_types::collection::Kind;
use xxhash_rust::xxh3::xxh3_128;

const FIRST_PAGE_ELEMENTS: usize = 64;
const MAX_PAGE_ELEMENTS: usize = 1000;
const PAGE_BYTES: usize = 1 << 20;

pub(super) struct Pages {
    pub(super) key: Bytes,
    pub(super) kind: Kind,
    /// `None` after the last page.
    position: Option<Position>,
    /// The number of elements to ask for.
    count: usize,
    /// A table that shrinks repeats the members just before its cursor.
    scanned: Recent,
}

enum Position {
    /// The cursor of a hash, a set or a sorted set.
    Cursor(Bytes),
    /// The next index of a list, and its length once that is known. Items that are added later are not followed.
    Index(usize, Option<usize>),
    Stream(stream::Position),
}

impl Pages {
    pub(super) fn new(key: Bytes, kind: Kind) -> Pages {
        let position = match kind {
            Kind::List => Position::Index(0, None),
            Kind::Stream => Position::Stream(stream::Position::default()),
            _ => Position::Cursor("0".into()),
        };
        Pages {
            key,
            kind,
            position: Some(position),
            count: FIRST_PAGE_ELEMENTS,
            scanned: Recent::default(),
        }
    }

    /// Starts over, and returns the reply for a first page of `count` elements, or of the usual number.
    pub(super) fn restart(
        &mut self,
        connection: &mut Connection,
        count: Option<usize>,
    ) -> Result<Reply, Failure> {
        *self = Pages::new(self.key.clone(), self.kind);
        self.count = count.unwrap_or(self.count);
        self.call(connection)
    }

    /// Queues the command for the next page.
    pub(super) fn queue(&self, connection: &mut Connection) {
        connection.queue(&Vec::from_iter(self.command().iter().map(|arg| &arg[..])));
    }

    /// Returns the next page, which may be empty. `reply` is the reply to [`Pages::queue`], if that was called.
    pub(super) fn next(
        &mut self,
        connection: &mut Connection,
        reply: Option<Reply>,
    ) -> Result<Option<Vec<Element>>, Failure> {
        if self.position.is_none() {
            return Ok(None);
        }
        let reply = match reply {
            None | Some(Reply::OverBudget) => self.fetch(connection)?,
            Some(reply) => reply,
        };
        let contents = self.advance(connection, reply)?;
        let page = Vec::from_iter(contents.into_iter().map(|it| Element { kind: Some(it) }));
        if let Some(largest) = page.iter().map(footprint).max() {
            self.count = (PAGE_BYTES / largest).clamp(1, MAX_PAGE_ELEMENTS.min(4 * self.count));
        }
        Ok(Some(page))
    }

    fn fetch(&mut self, connection: &mut Connection) -> Result<Reply, Failure> {
        while self.count > 1 {
            self.queue(connection);
            match connection.pipeline()?.pop().ok_or_else(unexpected)? {
                Reply::OverBudget => self.count = self.count.div_ceil(8),
                reply => return Ok(reply),
            }
        }
        self.call(connection)
    }

    fn call(&self, connection: &mut Connection) -> Result<Reply, Failure> {
        connection.call(&Vec::from_iter(self.command().iter().map(|arg| &arg[..])))
    }

    fn command(&self) -> Vec<Bytes> {
        let (key, number) = (self.key.clone(), |number: usize| Bytes::from(number.to_string()));
        match &self.position {
            Some(Position::Cursor(cursor)) => {
                let name = match self.kind {
                    Kind::Hash => "HSCAN",
                    Kind::Set => "SSCAN",
                    _ => "ZSCAN",
                };
                vec![name.into(), key, cursor.clone(), "COUNT".into(), number(self.count)]
            }
            Some(Position::Index(at, _)) => {
                vec!["LRANGE".into(), key, number(*at), number(at + self.count - 1)]
            }
            Some(Position::Stream(position)) => position.command(key, number(self.count)),
            None => unreachable!("no page is requested after the last"),
        }
    }

    /// Decodes a page, and moves past it.
    fn advance(
        &mut self,
        connection: &mut Connection,
        reply: Reply,
    ) -> Result<Vec<Contents>, Failure> {
        match self.position.take() {
            Some(Position::Cursor(_)) => {
                let [cursor, items] = reply.tuple()?;
                self.position = Some(cursor.bytes()?).filter(|it| it != "0").map(Position::Cursor);
                let mut page = scanned(self.kind, items)?;
                page.retain(|it| match it {
                    Contents::Field(Field { name, .. })
                    | Contents::Member(name)
                    | Contents::Scored(Scored { member: name, .. }) => {
                        self.scanned.insert(xxh3_128(name))
                    }
                    _ => true,
                });
                Ok(page)
            }
            Some(Position::Index(at, length)) => {
                let items = reply.array()?;
                let next = at + items.len();
                // A page follows a full first one in any case, because the list may have shrunk before `LLEN`.
                if items.len() >= self.count && length.is_none_or(|length| next < length) {
                    let length = match length {
                        Some(length) => length,
                        None => connection.call(&[b"LLEN", &self.key])?.integer()? as usize,
                    };
                    self.position = Some(Position::Index(next, Some(length)));
                }
                items.into_iter().map(|item| item.bytes().map(Contents::Item)).collect()
            }
            Some(Position::Stream(mut position)) => {
                let contents = position.advance(connection, &self.key, reply, self.count)?;
                self.position = (!position.is_done()).then_some(Position::Stream(position));
                Ok(contents)
            }
            None => Ok(Vec::new()),
        }
    }
}

/// Decodes the items of `HSCAN`, `SSCAN` or `ZSCAN`.
fn scanned(kind: Kind, items: Reply) -> Result<Vec<Contents>, Failure> {
    if kind == Kind::Set {
        return items.array()?.into_iter().map(|it| it.bytes().map(Contents::Member)).collect();
    }
    let decode = |(name, value): (Reply, Reply)| match kind {
        Kind::Hash => Ok(Contents::Field(Field {
            name: name.bytes()?,
            value: value.bytes()?,
            expires_at_ms: 0,
        })),
        _ => {
            let score = value.text()?.parse().map_err(|_| unexpected())?;
            Ok(Contents::Scored(Scored { member: name.bytes()?, score }))
        }
    };
    items.pairs()?.into_iter().map(decode).collect()
}
