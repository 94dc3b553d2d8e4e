//! Reads a replica's stored records and detects concurrent snapshot installs.
//!
//! The caller checks visibility (linearizability, expiry, session).
//!
//! Invariant: nothing read during a snapshot install is returned.

use super::Peer;
use super::corruption::ReadKind;
use bytes::Bytes;
use rdb_proto::raft::{WriteOp, write_result::Applied};
use rdb_region::deferred::{self, Deferred};
use rdb_region::eventual::state::{EventualState, load_ids};
use rdb_region::layout::eventual as eventual_layout;
use rdb_region::removals;
use rdb_region::request_ids::{FreshIds, IdentifiedWrite, Known, fingerprint};
use rdb_region::state::namespace_row;
use rdb_runtime::error::Error;
use rdb_storage::{Family, StorageError};
use rdb_types::collection::parse_row_key;
use rdb_types::key::PREFIX_BYTES;
use rdb_types::{Epoch, GlobalKey, Mode, NamespaceId, Reason, Record, RequestId, Timestamp};

impl Peer {
    /// Reads a record of an eventual namespace. This keeps working while a snapshot replaces the rest of the region.
    ///
    /// # Errors
    /// A snapshot is replacing this namespace too, or the record is unreadable or corrupt.
    pub fn eventual_record(
        &self,
        namespace: NamespaceId,
        global: &[u8],
    ) -> Result<Option<Record>, Error> {
        let before = self.begin_eventual_read(namespace)?;
        let stored = self.read(global)?;
        self.end_read_of(global, before)?;
        Ok(stored)
    }

    /// Turns wall time into cluster time.
    pub(crate) fn clock_lead(&self) -> rdb_types::Shift {
        self.clock.lead()
    }

    /// Like [`Peer::begin_read`], for an eventual namespace.
    ///
    /// # Errors
    /// A snapshot is replacing its rows.
    pub(crate) fn begin_eventual_read(&self, namespace: NamespaceId) -> Result<u64, Error> {
        let (installs, replaced) =
            self.cell.with(|summary| (summary.installs, summary.replacing.contains(&namespace)));
        if replaced {
            return Err(self.being_replaced_error());
        }
        Ok(installs)
    }

    /// Reads a key's current record in either mode, for comparison with the conflict log.
    ///
    /// # Errors
    /// As [`Peer::eventual_record`].
    pub fn current_record(
        &self,
        namespace: NamespaceId,
        global: &[u8],
    ) -> Result<Option<Record>, Error> {
        let strong = self.cell.with(|summary| {
            let state = summary.namespaces.get(&namespace);
            state.filter(|state| state.mode == Mode::Strong).cloned()
        });
        match strong {
            None => self.eventual_record(namespace, global),
            Some(state) => {
                let deferred = self
                    .corruption
                    .check(ReadKind::Record, self.deferred_write(namespace, global))?;
                let stored = self.strong_record(global)?;
                Ok(deferred.or(stored.filter(|record| state.counts(record))))
            }
        }
    }

    /// The committed write of a row that is not in place yet. A delete is a tombstone.
    fn deferred_write(
        &self,
        namespace: NamespaceId,
        global: &[u8],
    ) -> Result<Option<Record>, StorageError> {
        let key = Bytes::copy_from_slice(global.get(PREFIX_BYTES..).unwrap_or_default());
        let Some((owner, subkey)) = parse_row_key(&key) else { return Ok(None) };
        let view = self.snapshot();
        let uploads = namespace_row(self.id(), namespace, view.as_ref())?.deferred;
        let Some(rows) = deferred::of_key(&uploads, &owner) else { return Ok(None) };
        let deferred = Deferred { region: self.home(), namespace, rows };
        let tombstone = || Record { tombstone: true, ..deferred.empty_record() };
        Ok(deferred.get(view.as_ref(), &subkey)?.map(|row| row.unwrap_or_else(tombstone)))
    }

    /// Whether the namespace has ever had a collection or a merged counter, so that the prefix of the rows holds no user's key.
    pub(crate) fn has_rows(&self, namespace: NamespaceId) -> bool {
        let state = self.cell.with(|summary| {
            summary.namespaces.get(&namespace).map(|state| (state.collections, state.mode))
        });
        state.is_some_and(|(collections, mode)| {
            collections.is_some()
                || (mode == Mode::Eventual && self.eventual.state(namespace).has_merged)
        })
    }

    /// The state on disk. Unlike the one in memory, it covers every write that an earlier read has seen, and every
    /// tombstone that it has missed.
    pub(crate) fn stored_eventual_state(
        &self,
        namespace: NamespaceId,
    ) -> Result<EventualState, Error> {
        Ok(EventualState::load(self.home(), namespace, self.engine.as_ref())?)
    }

    /// Calls [`removals::removed_in`].
    ///
    /// # Errors
    /// A snapshot is replacing the region, or the row is unreadable or corrupt.
    pub fn removed_in(&self, global: &GlobalKey) -> Result<Option<(Epoch, Timestamp)>, Error> {
        let installs = self.begin_read()?;
        let state = self.cell.with(|summary| {
            let state = summary.namespaces.get(&global.namespace());
            state.cloned()
        });
        let Some(state) = state else { return Ok(None) };
        let removed = removals::removed_in(self.engine.as_ref(), self.home(), &state, global)?;
        self.end_read(installs)?;
        Ok(removed)
    }

    /// The timestamp at which the strong or eventual write with this request id was applied here. `None` if no such
    /// write is remembered.
    ///
    /// # Errors
    /// The row is unreadable or corrupt.
    pub fn applied_at(
        &self,
        namespace: NamespaceId,
        id: &[u8],
    ) -> Result<Option<Timestamp>, Error> {
        let (view, region) = (self.engine.as_ref(), self.home());
        let log_ids = self.cell.with(|summary| summary.ids);
        if let Some(timestamp) = log_ids.applied_at(view, region, namespace, id)? {
            return Ok(Some(timestamp));
        }
        let eventual_ids = load_ids(self.id(), view)?;
        Ok(eventual_ids.applied_at(view, eventual_layout::with_top_bit(region), namespace, id)?)
    }

    /// The response that the log gave to an earlier attempt of this write.
    pub(crate) fn logged_response(&self, op: &WriteOp) -> Result<Option<Applied>, Error> {
        let Some(id) = RequestId::new(op.request_id.clone()) else {
            return Ok(None);
        };
        let write = IdentifiedWrite {
            region: self.home(),
            namespace: NamespaceId(op.namespace_id),
            fingerprint: fingerprint(op),
            op: Some(op),
            id: &id,
            now: Timestamp::ZERO,
        };
        let installs = self.begin_read()?;
        let ids = self.cell.with(|summary| summary.ids);
        let known = ids.look_up(
            self.engine.as_ref(),
            &FreshIds::default(),
            write,
            (u64::MAX, self.clock.lead()),
        )??;
        self.end_read(installs)?;
        Ok(match known {
            Known::AlreadyApplied(applied) => Some(applied),
            Known::New => None,
        })
    }

    fn read(&self, global: &[u8]) -> Result<Option<Record>, Error> {
        let stored = self.engine.get(Family::Data, global);
        let stored = self.corruption.check(ReadKind::Record, stored)?;
        stored
            .map(Record::decode)
            .transpose()
            .map_err(|error| self.corruption.record(ReadKind::Record, &error))
    }

    /// Reads a record of a strong namespace.
    ///
    /// # Errors
    /// A snapshot is replacing the region, or the record is unreadable or corrupt.
    pub fn strong_record(&self, global: &[u8]) -> Result<Option<Record>, Error> {
        let installs = self.begin_read()?;
        let stored = self.read(global)?;
        self.end_read_of(global, installs)?;
        Ok(stored)
    }

    /// Begins a read of the region's rows. Pass the returned install counter to [`Peer::end_read`] afterwards.
    ///
    /// # Errors
    /// A snapshot is replacing the rows.
    pub fn begin_read(&self) -> Result<u64, Error> {
        let installs = self.cell.with(|summary| summary.installs);
        if installs.is_multiple_of(2) { Ok(installs) } else { Err(self.being_replaced_error()) }
    }

    /// Ends a read of the region's rows.
    ///
    /// # Errors
    /// A snapshot install overlapped the read, which may have seen a mix of old and new rows.
    pub fn end_read(&self, installs: u64) -> Result<(), Error> {
        if self.cell.with(|summary| summary.installs) == installs {
            Ok(())
        } else {
            Err(self.being_replaced_error())
        }
    }

    /// [`Peer::check_holds`] and [`Peer::end_read`] under one lock.
    fn end_read_of(&self, global: &[u8], installs: u64) -> Result<(), Error> {
        let namespace = NamespaceId(global.first_chunk().copied().map_or(0, u32::from_be_bytes));
        self.cell.with(|summary| match summary.installs == installs {
            _ if summary.is_closed || summary.splits.contains_key(&namespace) => {
                Err(Error::moved(self.home()))
            }
            true => Ok(()),
            false => Err(self.being_replaced_error()),
        })
    }

    fn being_replaced_error(&self) -> Error {
        Error::new(
            Reason::NotReady,
            format!(
                "region {} is being replaced by a snapshot here; ask another store or try again",
                self.id()
            ),
        )
        .with("region", self.id())
    }
}
