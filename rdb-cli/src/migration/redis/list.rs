//! Checks that the pages of a list belong together.
//!
//! A list has no cursor, so a pop or a push between two pages shifts its items. It is therefore read twice. `WATCH` would
//! need more than read access.

use super::connection::Connection;
use super::pages::Pages;
use super::reply::Failure;
use bytes::Bytes;
use rdb_proto::collections::Element;
use rdb_proto::collections::element::Kind as Contents;
use rdb_types::collection::Kind;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// A list that changes is read with one command, if it takes no more memory than this.
const ATOMIC_BYTES: usize = 16 << 20;
const ITEM_OVERHEAD_BYTES: usize = 64;

/// A summary of the items that were read, in their order.
#[derive(Default, PartialEq)]
pub(super) struct Digest {
    items: usize,
    bytes: usize,
    hash: u64,
}

impl Digest {
    pub(super) fn add(&mut self, element: &Element) {
        if let Some(Contents::Item(item)) = &element.kind {
            self.items += 1;
            self.bytes += item.len() + ITEM_OVERHEAD_BYTES;
            self.hash = xxh3_64_with_seed(item, self.hash);
        }
    }

    /// Whether the list still begins with these items.
    pub(super) fn is_current(
        &self,
        connection: &mut Connection,
        key: &Bytes,
    ) -> Result<bool, Failure> {
        let (mut pages, mut again) = (Pages::new(key.clone(), Kind::List), Digest::default());
        while again.items < self.items
            && let Some(page) = pages.next(connection, None)?
        {
            page.iter().take(self.items - again.items).for_each(|item| again.add(item));
        }
        Ok(again == *self)
    }

    /// The size of a page that holds the whole list even if it has grown, unless that is too large.
    pub(super) fn single_page(&self) -> Option<usize> {
        (self.bytes <= ATOMIC_BYTES).then_some(2 * self.items)
    }
}
