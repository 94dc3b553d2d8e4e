//! Bounds the memory of committed entries that wait for the state machine.
//!
//! openraft loads each committed range whole, and reads up to 1,024 entries ahead whatever their size. A replica that
//! catches up could hold its entire log. [`RaftLogStore::deferring_commands`] therefore empties most commands of a large
//! range, and [`restore`] reads them again as they are applied.

use crate::{Entry, EntryPayload, EntryResponder, RaftLogStore};
use futures::{Stream, TryStreamExt};
use std::io;

/// The bytes of commands that each range keeps.
pub(crate) const INLINE_BYTES: usize = 16 << 10;

/// Replaces each entry that has an empty command with the one in `log`.
pub(crate) fn restore(
    entries: impl Stream<Item = io::Result<EntryResponder>> + Unpin + Send,
    log: &RaftLogStore,
) -> impl Stream<Item = io::Result<EntryResponder>> + Send {
    let chunk = Vec::<Entry>::new().into_iter();
    futures::stream::try_unfold((entries, chunk), move |(mut entries, mut chunk)| async move {
        let Some((mut entry, responder)) = entries.try_next().await? else { return Ok(None) };
        if matches!(&entry.payload, EntryPayload::Normal(command) if command.0.is_empty()) {
            let id = entry.log_id;
            if chunk.as_slice().last().is_none_or(|last| last.log_id.index < id.index) {
                let end = id.index + 1 + entries.size_hint().0 as u64;
                chunk = log.read_chunk(id.index, end).await?.into_iter();
            }
            let missing = || io::Error::other(format!("committed entry {id} is not in the log"));
            entry = chunk.find(|stored| stored.log_id == id).ok_or_else(missing)?;
        }
        Ok(Some(((entry, responder), (entries, chunk))))
    })
}
