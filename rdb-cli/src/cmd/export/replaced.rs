//! Keeps an export from replacing somebody else's file, if most of its keys would be lost, and preserves an earlier export that is far larger.
//!
//! An earlier export is recognized by its first bytes: only a server's RDB file starts with properties, and the text formats are
//! always sorted, and laid out in one way.

use crate::cmd::import::rdb::MAX_STRING_BYTES;
use crate::exit::Error;
use crate::location::{Existing, Identities, Location};
use crate::migration::keys;
use crate::migration::table::{Id, Table};
use crate::records::{self, csv, jsonl};
use bytes::Bytes;
use rdb_redis::dump::{self, FileReader, Item};
use std::io::BufReader;

const FIRST_FIELDS: [&str; 3] = [r#"{"key"#, r#"{"expires_at_ms":""#, r#"{"elements":["#];

pub(super) enum Replaced {
    Nothing,
    Export(Existing),
    Unreadable,
    /// The keys that have not been exported yet, and the numbers of those and of the others.
    Keys(Table<()>, [u64; 2]),
}

fn is_export(head: &[u8]) -> bool {
    if dump::is_file(head) {
        let first = FileReader::new(head, MAX_STRING_BYTES).and_then(|mut it| it.item());
        return head >= b"REDIS0009".as_slice() && !matches!(first, Ok(Some(Item::Property(..))));
    }
    let mut last_key = Bytes::new();
    let is_ours = |line: &[u8]| match jsonl::read(line, drop).next() {
        // The head ends within this record.
        _ if !line.ends_with(b"\n") => {
            head.len() as u64 == records::HEAD_BYTES
                && FIRST_FIELDS.iter().any(|it| line.iter().zip(it.bytes()).all(|(a, b)| *a == b))
        }
        Some(Ok((_, record))) => {
            std::mem::replace(&mut last_key, record.key.clone()) <= record.key
                && jsonl::encode(&[record]) == line
        }
        _ => false,
    };
    head.starts_with(csv::HEADER) || head.split_inclusive(|it| *it == b'\n').all(is_ours)
}

async fn visit_keys(file: &Location, mut visit: impl FnMut(&[u8])) -> Option<()> {
    let input = file.open(&Identities::default()).await.ok()?;
    let (head, contents, _) = records::decompress(input.reader().ok()?).ok()?;
    if !dump::is_file(&head) {
        return records::read(contents, file, None, drop)
            .ok()?
            .try_for_each(|it| it.map(|(_, record)| visit(&record.key)).ok());
    }
    let mut reader = FileReader::new(BufReader::new(contents), MAX_STRING_BYTES).ok()?;
    while let Some(item) = reader.item().ok()? {
        if let Item::Key { name, .. } = item {
            visit(&name);
            reader.value(&mut |_| Ok(())).ok()?;
        }
    }
    Some(())
}

impl Replaced {
    /// An encrypted file cannot be read, and is taken for an earlier export if the new one `is_encrypted` too.
    pub(super) async fn at(file: &Location, is_encrypted: bool) -> Result<Replaced, Error> {
        let Some(old) = file.existing().await? else { return Ok(Replaced::Nothing) };
        let is_ours = !old.head.is_empty()
            && records::decompress(Box::new(&old.head[..]))
                .is_ok_and(|(head, ..)| is_export(&head));
        if is_ours || (is_encrypted && old.is_encrypted()) {
            return Ok(Replaced::Export(old));
        }
        let (mut keys, mut count) = (Table::default(), 0);
        let read =
            visit_keys(file, |key| count += u64::from(keys.set(Id::of(key), Some(())).is_none()))
                .await;
        Ok(read.map_or(Replaced::Unreadable, |()| Replaced::Keys(keys, [count, 0])))
    }

    pub(super) fn note_exported(&mut self, key: &[u8]) {
        if let Replaced::Keys(keys, [lost, kept]) = self
            && keys.set(Id::of(key), None).is_some()
        {
            (*lost, *kept) = (*lost - 1, *kept + 1);
        }
    }

    /// Takes the number of keys and the size of the new export.
    pub(super) async fn check(
        &self,
        file: &Location,
        count: usize,
        bytes: u64,
    ) -> Result<(), Error> {
        match *self {
            Replaced::Export(ref old) if old.is_far_larger(bytes) || (count == 0 && bytes < old.bytes && !old.is_encrypted()) => {
                file.preserve("holds data that this export lacks").await
            }
            Replaced::Unreadable => Err(file.kept("is not an earlier export")),
            Replaced::Keys(_, [lost, kept]) if lost > kept => Err(file.kept(&format!(
                "is not an earlier export, and would lose {lost} of its {}. To load it, use `flaredb import`", keys(lost + kept)
            ))),
            _ => Ok(()),
        }
    }
}
