//! Replica transitions in the GC model: writes, replication, reports, collection, anti-entropy syncs and resyncs.
//!
//! This is a reduced version of `rdb_server::peer::eventual` and `rdb_region::eventual::applier`. Production code
//! ([`Reports::causally_stable`], [`EventualState`]) decides what may be collected, which sync may be merged, how the GC
//! watermark advances and what survives a snapshot resync.

use super::world::{ReceivedReport, Replica, World, Write};
use crate::switch_model::rules::{Rule, Rules};
use crate::switch_model::world::{NAMESPACE, REPLICAS, Set, Vector, store};
use rdb_region::eventual::{Report, Reports};
use rdb_region::switching::{self, Change};
use rdb_types::{Dot, Epoch, VersionVector};
use std::sync::LazyLock;
use tokio::time::Instant;

/// A fixed instant. The model ignores time.
static NOW: LazyLock<Instant> = LazyLock::new(Instant::now);

impl World {
    /// The state that a replica sends to others, which is its synced state.
    pub fn leaves(&self, rules: Rules, me: u8) -> &Replica {
        match rules.keep(Rule::SyncBeforeSending) {
            true => &self.node(me).durable,
            false => &self.node(me).written,
        }
    }

    pub fn sync(&mut self, rules: Rules, me: u8) {
        let node = self.node_mut(me);
        let gc_watermark = node.durable.gc_watermark;
        node.durable = node.written;
        node.durable.stuck = false;
        if !rules.keep(Rule::WatermarkPersistedWithGc) {
            node.durable.gc_watermark = gc_watermark;
        }
    }

    /// Accepts a client write, and syncs it before acknowledging.
    pub fn write(&mut self, rules: Rules, me: u8, deletion: bool) {
        let mine = *self.written(me);
        let write = Write {
            time: self.time(&mine),
            origin: me,
            sequence: mine.vector.get(me).max(mine.given) + 1,
            // The next timestamp after all that it has seen, with the writer in the low bits.
            timestamp: (mine.last_timestamp / 4 + 1) * 4 + me,
            deletion,
        };
        let at = self.writes.binary_search(&write).unwrap_or_else(|at| at);
        self.writes.insert(at, write);
        let next = &mut self.node_mut(me).written;
        next.merge(write);
        next.vector.raise(me, write.sequence);
        next.given = write.sequence;
        self.sync(rules, me);
    }

    /// Whether `from` has entries of an origin that `to` lacks.
    pub fn passes(&self, rules: Rules, from: u8, to: u8, origin: u8) -> bool {
        let (theirs, mine) = (self.leaves(rules, from), self.written(to));
        let have = mine.vector.get(origin);
        self.open(from)
            && self.open(to)
            && self.epoch(theirs) == self.epoch(mine)
            && theirs.vector.get(origin) > have
    }

    pub fn pass(&mut self, rules: Rules, from: u8, to: u8, origin: u8) {
        let last = self.leaves(rules, from).vector.get(origin);
        let time = self.time(self.written(to));
        let have = self.written(to).vector.get(origin);
        let brought = |write: &Write| {
            let new = write.sequence > have && write.sequence <= last;
            write.origin == origin && write.time == time && new
        };
        let writes: Vec<Write> = self.writes.iter().copied().filter(brought).collect();
        let mine = &mut self.node_mut(to).written;
        writes.into_iter().for_each(|write| mine.merge(write));
        mine.vector.raise(origin, last);
    }

    /// A replica's report, or `None` if it is waiting or not eventual.
    pub fn report(&self, rules: Rules, me: u8) -> Option<ReceivedReport> {
        let mine = self.written(me);
        let seen = self.log.at(mine.applied).seen;
        if mine.waits() || seen.strong {
            return None;
        }
        // A replica that reads the index first may apply another entry before it reads the vector.
        let early = u8::from(!rules.keep(Rule::IndexAfterVector));
        Some(ReceivedReport {
            applied: mine.applied.saturating_sub(early),
            epoch: seen.epoch,
            vector: self.leaves(rules, me).vector,
        })
    }

    /// The causally stable vector, up to which this replica may collect tombstones.
    fn causally_stable(&self, rules: Rules, me: u8) -> Option<VersionVector> {
        let (node, mine) = (self.node(me), self.written(me));
        // A replica that reads the membership first may apply a new member's entry before it reads the index.
        let early = u8::from(!rules.keep(Rule::ReplicasOfIndex));
        let members = &self.log.at(mine.applied.saturating_sub(early)).members;
        let members = match rules.keep(Rule::LearnersReport) {
            true => &members.all,
            false => &members.voters,
        };
        let mut others = members.clone();
        others.remove(&store(me));
        let mut local = Report {
            epoch: Epoch(u64::from(self.epoch(mine))),
            vector: node.durable.vector.to_real(),
            ..Report::default()
        };
        let mut reports = Reports::default();
        for (from, received) in (0..REPLICAS).zip(node.received) {
            let Some(mut received) = received else { continue };
            if !rules.keep(Rule::ReportOfLog) {
                received.applied = 0;
            }
            let report = Report {
                epoch: Epoch(u64::from(received.epoch)),
                vector: received.vector.to_real(),
                ..Report::default()
            };
            if !rules.keep(Rule::OwnCoversReports) {
                local.vector.join(&report.vector);
            }
            let index = u64::from(received.applied);
            reports.record_report(NAMESPACE, store(from), report, index, *NOW);
        }
        reports.causally_stable(NAMESPACE, &local, u64::from(mine.applied), &others)
    }

    /// Whether the replica holds a causally stable tombstone.
    pub fn may_collect(&self, rules: Rules, me: u8) -> bool {
        let current = self.written(me).current;
        let Some(tombstone) = current.filter(|write| write.deletion) else {
            return false;
        };
        self.causally_stable(rules, me).is_some_and(|causally_stable| {
            causally_stable.has(Dot {
                origin: store(tombstone.origin),
                sequence: u64::from(tombstone.sequence),
            })
        })
    }

    /// Drops the tombstone and raises the GC watermark.
    pub fn collect_garbage(&mut self, rules: Rules, me: u8) {
        let causally_stable = self.causally_stable(rules, me).unwrap_or_default();
        let mine = &mut self.node_mut(me).written;
        mine.current = None;
        let mut real = mine.real(me);
        real.raise_gc_watermark(&causally_stable);
        mine.gc_watermark = Vector::from_real(&real.gc_watermark);
    }

    /// Whether a replica may merge the data of an anti-entropy sync or a range repair.
    pub fn may_merge(&self, rules: Rules, me: u8, source_state: &Replica) -> bool {
        let mine = self.written(me);
        let may = || mine.real(me).may_merge(&source_state.vector.to_real());
        self.open(me)
            && self.epoch(source_state) == self.epoch(mine)
            && (!rules.keep(Rule::WatermarkRejectsOldSync) || may())
    }

    pub fn merge_sync(&mut self, me: u8, source_state: &Replica) {
        let mine = &mut self.node_mut(me).written;
        if let Some(write) = source_state.current {
            mine.merge(write);
        }
        mine.vector.join(source_state.vector);
    }

    /// Whether a waiting replica may install this snapshot.
    pub fn may_take(&self, rules: Rules, me: u8, source_state: &Replica) -> bool {
        let mine = self.written(me);
        let named = self.named(me, source_state.applied) || !rules.keep(Rule::SnapshotAfterJoin);
        let later = mine.blank || source_state.applied > mine.applied;
        mine.waits() && named && later && self.log.at(source_state.applied).seen.open()
    }

    /// Replaces the replica's state with a snapshot.
    pub fn install_snapshot_from(&mut self, rules: Rules, me: u8, source_state: &Replica) {
        let mine = *self.written(me);
        let mut next = Replica {
            applied: source_state.applied,
            current: source_state.current,
            blank: false,
            stuck: false,
            ..mine
        };
        next.set(&mine.real(me).replaced_by(store(me), source_state.real(me), false));
        if !rules.keep(Rule::SnapshotCarriesWatermark) {
            next.gc_watermark = mine.gc_watermark;
        }
        if !rules.keep(Rule::SnapshotCarriesTimestamp) {
            next.last_timestamp = source_state.current.map_or(0, |write| write.timestamp);
        }
        self.node_mut(me).written = next;
        self.sync(rules, me);
    }

    /// Applies the next entry. A replica that a seal excluded stops at the seal.
    pub fn apply(&mut self, me: u8) {
        let mine = *self.written(me);
        let before = self.log.at(mine.applied);
        let position = self.log.at(mine.applied + 1);
        let left_out = before.seen.sealing.is_some_and(|participants| !participants.has(me));
        let mut next = Replica { applied: mine.applied + 1, ..mine };
        match &position.change {
            Some((Change::Sealed, _)) if left_out => {
                next = Replica { stuck: true, ..mine };
            }
            Some((Change::Opened, _)) => {
                // This entry removes a departed store's origin from all vectors, which frees its id.
                let gone = (0..REPLICAS).filter(|who| !position.members.all.contains(&store(*who)));
                let fence = gone.fold(position.seen.fence, Vector::without);
                (next.vector, next.gc_watermark) = (fence, fence);
            }
            _ => {}
        }
        self.node_mut(me).written = next;
    }

    /// Whether a seal without `missing` could end the period now: all other members hold the same synced data.
    pub fn can_seal(&self, missing: Set) -> bool {
        let end = self.log.end();
        let members = &self.log.last().members;
        let takes_part = |who: &u8| members.all.contains(&store(*who)) && !missing.has(*who);
        let participants: Vec<u8> = (0..REPLICAS).filter(takes_part).collect();
        let Some(first) = participants.first() else {
            return false;
        };
        let stores = participants.iter().map(|who| store(*who)).collect();
        let visible = |who: u8| self.written(who).current.filter(|write| !write.deletion);
        members.is_quorum(&stores)
            && participants.iter().all(|who| {
                let mine = self.written(*who);
                self.open(*who)
                    && mine.applied == end
                    && mine.vector == self.written(*first).vector
                    && visible(*who) == visible(*first)
                    && self.node(*who).durable == *mine
            })
    }

    /// Whether two replicas are in the same eventual period, according to production code.
    pub fn same_period(&self, one: &Replica, other: &Replica) -> bool {
        let state = |replica: &Replica| &self.log.at(replica.applied).state;
        switching::same_period(state(one), state(other))
    }
}
