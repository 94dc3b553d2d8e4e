//! Moves the [dates](crate::dates) of an eventual namespace, with writes of this store.

use super::EventualApplier;
use super::accepting::{Moment, entry};
use super::sweeps::is_provisional;
use crate::txn::Failure;
use crate::{layout, notices};
use bytes::Bytes;
use rdb_proto::raft::OriginEntry;
use rdb_proto::raft::origin_entry::Element;
use rdb_storage::{Family, StorageError};
use rdb_types::collection::{Kind, parse_row_key};
use rdb_types::merge::WriteId;
use rdb_types::{Deadline, Epoch, GlobalKey, Record, Shift, Timestamp};

impl EventualApplier<'_> {
    /// Reports a date that has just taken effect, if its clock lead is too small.
    pub(super) fn note_date(&mut self, global: &GlobalKey, deadline: Deadline) {
        if deadline.date_lead.is_some_and(|lead| lead.0 < self.clock_lead.0) {
            let row =
                layout::date_row(self.region, global, &Record::default().with_deadline(deadline));
            self.stale_dates.extend(row.map(|row| (global.namespace(), row)));
        }
    }

    /// A record with its date. A collection does not show one that has passed before its newest element was added.
    fn dated_record(&self, global: &GlobalKey) -> Result<Option<Record>, StorageError> {
        let Some(record) = self.record(global)? else { return Ok(None) };
        if !record.kind.is_collection() || record.expires_at_ms != 0 {
            return Ok(Some(record));
        }
        let state = self.merge_state_of(global.namespace(), Some(&record))?;
        Ok(is_provisional(&state).then(|| record.with_deadline(state.expiry().1)))
    }

    /// Handles a row of the index of dates, and returns whether it is gone. The rules for `timestamp` are those of
    /// [`EventualApplier::accept`]. A date that [is due](crate::dates::Due) counts as not passed, whatever the time.
    ///
    /// # Errors
    /// A read failed or returned corrupt data.
    pub fn move_date(
        &mut self,
        row: &Bytes,
        (lead, is_due): (Option<Shift>, bool),
        (epoch, timestamp): (Epoch, Timestamp),
    ) -> Result<bool, StorageError> {
        let Some((global, _, at_ms)) = layout::parse_date(row) else { return Ok(false) };
        // A sync may have delivered a field, but not yet its header. A date that is due cannot wait, and the source moves such a field.
        let Some(state) =
            self.state(global.namespace()).filter(|it| is_due || it.partial.is_empty())
        else {
            return Ok(false);
        };
        let mut moment = Moment::new(state, epoch, timestamp, 0);
        if is_due {
            moment.ttl_start_ms = state.expired_through_ms.min(at_ms.saturating_sub(1));
            moment.time = Timestamp::ZERO.at_unix_ms_or_later(moment.ttl_start_ms);
        }
        let is_listed =
            |it: &Record| layout::date_row(self.region, &global, it).as_ref() == Some(row);
        if let Some(record) =
            self.dated_record(&global)?.filter(is_listed).filter(|it| moment.sees(it))
        {
            let Some(lead) = lead.filter(|lead| record.date_lead != Some(*lead)) else {
                return Ok(false);
            };
            match self.write_move(&global, &record, lead, moment) {
                // The namespace cannot have merge states, so the deadline stays.
                Ok(()) | Err(Failure::Rejected(_)) => {}
                Err(Failure::Storage(error)) => return Err(error),
            }
        }
        self.batch.delete(Family::Expiry, row);
        Ok(true)
    }

    fn write_move(
        &mut self,
        global: &GlobalKey,
        record: &Record,
        lead: Shift,
        moment: Moment,
    ) -> Result<(), Failure> {
        let namespace = global.namespace();
        let field = parse_row_key(&global.user_key()).filter(|_| record.kind == Kind::Row);
        let key =
            field.as_ref().map_or(global.clone(), |(hash, _)| GlobalKey::new(namespace, hash));
        let current = self.record(&key)?.filter(|it| moment.sees(it));
        let moved = record.deadline().moved(lead, moment.ttl_start_ms);
        let Some(moved) = moved.filter(|_| current.is_some()) else { return Ok(()) };
        self.check_prefix(namespace, moment)?;
        let write =
            WriteId { timestamp: moment.timestamp, sequence: self.next_sequence(namespace) };
        // An update would hide for good what the date has hidden provisionally.
        let mut state = self.merge_state_of(namespace, current.as_ref())?;
        if field.is_some() || !is_provisional(&state) {
            state = self.state_to_update(namespace, current.as_ref(), moment)?;
        }
        let mut elements = Vec::new();
        if let Some((_, subkey)) = field {
            let mut element = self.merge_state_of(namespace, Some(record))?;
            element.clear(state.hidden_through());
            // The row waits for a sweep.
            if element.element_deadline() != record.deadline() {
                return Ok(());
            }
            element.move_date(write, moved);
            state.note(write);
            state.deadline_set_at = write.timestamp;
            elements.push(Element {
                subkey,
                merge_state: element.encode(None),
                ..Element::default()
            });
        } else {
            state.move_date(write, moved);
        }
        let entry = OriginEntry {
            merge_state: state.encode(None),
            elements,
            notice: Some(notices::named(&[])),
            ..entry(key.user_key(), write, moment.epoch)
        };
        Ok(self.append(key, current, entry)?)
    }
}
