//! The file of a point. Its frames are those of a [backup](crate::cmd::backup::format), with one chain of checksums.
//!
//! ```text
//! file    magic "FLAREARC", version u32, the frame of a Point, body
//! body    the frames of the other parts; an age file of them if the Point has recipients
//! ```

use super::name::Entry;
use crate::cmd::backup::format::{Frames, frame};
use crate::location::{Cipher, Keys, decrypt};
use rdb_proto::archive::{Part, Point, part::Kind};
use std::io::{self, Read};

const MAGIC: &[u8; 8] = b"FLAREARC";
const VERSION: u32 = 1;

/// Turns the parts of a point into the bytes of its file.
pub(super) struct Encoder {
    checksum: u64,
    cipher: Option<Cipher>,
}

impl Encoder {
    /// Also returns the first bytes.
    pub(super) fn new(point: &Point, cipher: Option<Cipher>) -> io::Result<(Encoder, Vec<u8>)> {
        let mut checksum = 0;
        let head = [&MAGIC[..], &VERSION.to_be_bytes(), &frame(point, &mut checksum)?].concat();
        Ok((Encoder { checksum, cipher }, head))
    }

    pub(super) fn encode(&mut self, kind: Kind) -> io::Result<Vec<u8>> {
        let is_last = matches!(kind, Kind::End(_));
        let mut bytes = frame(&Part { kind: Some(kind) }, &mut self.checksum)?;
        if let Some(cipher) = &mut self.cipher {
            bytes = cipher.encrypt(&bytes)?;
        }
        if let Some(cipher) = self.cipher.take_if(|_| is_last) {
            bytes.extend(cipher.finish()?);
        }
        Ok(bytes)
    }
}

/// The size of a file without its body, from its first bytes.
pub(super) fn head_bytes(start: &[u8]) -> Option<u64> {
    let length = start.strip_prefix(MAGIC)?.get(4..)?.first_chunk()?;
    Some(24 + u64::from(u32::from_be_bytes(*length)))
}

/// Reads the description of a point. Errors are messages for the user.
pub(super) fn read_head<R: Read>(input: R, entry: &Entry) -> Result<(Point, Frames<R>), String> {
    let mut frames = Frames::new(input);
    match frames.version_after(MAGIC)? {
        Some(VERSION) => {}
        Some(other) => {
            return Err(format!(
                "it has format version {other}, and this flaredb reads version {VERSION}: use a newer one"
            ));
        }
        None => return Err("it is not a point of an archive".to_owned()),
    }
    match frames.next::<Point>()? {
        Some(point) if entry.names(&point) => Ok((point, frames)),
        Some(_) => Err("it holds another point than its name says".to_owned()),
        None => Err("it is incomplete".to_owned()),
    }
}

/// Passes on every part of a file. Errors are messages for the user.
pub(super) fn read(
    input: impl Read,
    entry: &Entry,
    keys: &Keys,
    mut add: impl FnMut(Kind) -> Result<(), String>,
) -> Result<(), String> {
    let (point, frames) = read_head(input, entry)?;
    let mut frames = frames.through(|body| match point.recipients {
        0 => Ok(Box::new(body) as Box<dyn Read>),
        _ => decrypt(body, keys),
    })?;
    add(Kind::Point(point))?;
    loop {
        let part = frames.next::<Part>()?.ok_or("it is incomplete: the last block is missing")?;
        match part.kind.ok_or("it has an unknown block: use a newer flaredb")? {
            Kind::Point(_) => return Err("its blocks are out of order".to_owned()),
            end @ Kind::End(_) if frames.next::<Part>()?.is_none() => return add(end),
            Kind::End(_) => return Err("it has data after its end".to_owned()),
            kind => add(kind)?,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rdb_proto::archive::{End, Shard};

    #[test]
    fn every_flipped_bit_and_every_truncation_is_detected() {
        let point = Point { id: 2, parent: 1, time_ms: 5, ..Point::default() };
        let entry = Entry { id: 2, parent: 1, time_ms: 5, ..Entry::default() };
        let (mut encoder, mut file) = Encoder::new(&point, None).unwrap();
        assert_eq!(head_bytes(&file), Some(file.len() as u64));
        for part in [Kind::Shard(Shard { id: 7, ..Shard::default() }), Kind::End(End {})] {
            file.extend(encoder.encode(part).unwrap());
        }
        let count = |file: &[u8], entry: &Entry| {
            let mut parts = Vec::new();
            let add = |part| {
                parts.push(part);
                Ok(())
            };
            read(file, entry, &Keys::new(), add).map(|()| parts.len())
        };
        assert_eq!(count(&file, &entry), Ok(3));
        assert!(count(&file, &Entry { time_ms: 6, ..entry }).is_err());
        assert!(count(&[&file[..], &[0]].concat(), &entry).is_err());
        for at in 0..file.len() {
            assert!(count(&file[..at], &entry).is_err(), "truncated to {at}");
            for bit in 0..8 {
                let mut flipped = file.clone();
                flipped[at] ^= 1 << bit;
                assert!(count(&flipped, &entry).is_err(), "bit {bit} of byte {at}");
            }
        }
    }
}
