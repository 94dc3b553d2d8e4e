//! Applies a chain of points to a scratch database, and reads the blocks of a backup from the result.

use super::family;
use crate::layout::global_range;
use crate::live_records::{LiveRecords, decode};
use rdb_proto::archive::{self, Catalog, Point, Shard, part::Kind};
use rdb_proto::backup::{self, block};
use rdb_storage::{Engine, Family, KeyRange, StorageError, WriteBatch};
use rdb_types::collection::Kind as RecordKind;
use rdb_types::element::user_key;
use rdb_types::key::PREFIX_BYTES;
use rdb_types::{Digest, NamespaceId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The first backup format with collections.
const FORMAT: u32 = 2;

/// The reason why a part was not applied.
#[derive(Debug)]
pub enum Failure {
    /// It does not continue the chain.
    OutOfOrder,
    /// The scratch database has failed.
    Database(StorageError),
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Failure::OutOfOrder => f.write_str("its blocks do not continue those before them"),
            Failure::Database(error) => error.fmt(f),
        }
    }
}

/// The state of a cluster at the last point that was added. Errors are messages for the user.
pub struct Replay {
    engine: Arc<dyn Engine>,
    /// The shards whose rows are kept; `None`: all.
    wanted: Option<BTreeSet<u32>>,
    point: Point,
    is_complete: bool,
    catalog: Catalog,
    shards: BTreeMap<u32, Shard>,
    /// The shard of the next rows.
    current: Option<u32>,
    /// By namespace, as of the last full point. Each log is bounded.
    conflicts: BTreeMap<u32, Vec<backup::Conflicts>>,
}

impl Replay {
    /// `engine` is empty. With `wanted`, only those shards can be read afterwards.
    pub fn new(engine: Arc<dyn Engine>, wanted: Option<BTreeSet<u32>>) -> Replay {
        let (point, catalog, shards, conflicts) = Default::default();
        Replay {
            engine,
            wanted,
            point,
            is_complete: true,
            catalog,
            shards,
            current: None,
            conflicts,
        }
    }

    /// Applies the next part of the chain.
    ///
    /// # Errors
    /// It is out of order, or the database has failed.
    pub fn add(&mut self, part: Kind) -> Result<(), Failure> {
        match part {
            Kind::Point(point)
                if self.is_complete && [0, self.point.id].contains(&point.parent) =>
            {
                if point.parent == 0 {
                    self.conflicts.clear();
                }
                (self.point, self.is_complete, self.current) = (point, false, None);
            }
            Kind::Catalog(catalog) if !self.is_complete => self.catalog = catalog,
            Kind::Shard(shard) if !self.is_complete => {
                self.current = Some(shard.id);
                self.shards.insert(shard.id, shard);
            }
            Kind::Rows(rows) if !self.is_complete && self.current.is_some() => {
                if self.wanted.iter().all(|all| self.current.is_some_and(|it| all.contains(&it))) {
                    self.engine.write(&batch_of(&rows)).map_err(Failure::Database)?;
                }
            }
            Kind::Conflicts(it) if !self.is_complete => {
                self.conflicts.entry(it.namespace_id).or_default().extend(it.conflicts);
            }
            Kind::End(_) if !self.is_complete => self.is_complete = true,
            _ => return Err(Failure::OutOfOrder),
        }
        Ok(())
    }

    /// The records of a shard.
    ///
    /// # Errors
    /// No point has the shard.
    pub fn records(&self, shard: u32, keys: &KeyRange) -> Result<LiveRecords, String> {
        Ok(LiveRecords::new(self.engine.snapshot(), self.shard(shard)?.clone(), keys))
    }

    fn shard(&self, id: u32) -> Result<&Shard, String> {
        self.shards.get(&id).ok_or_else(|| format!("it lacks the shard with id {id}"))
    }

    /// Whether the rows of a shard have the digest that its source had. Only a strong shard has one.
    ///
    /// # Errors
    /// No point has the shard, or a row is unreadable.
    pub fn matches_digest(&self, shard: u32) -> Result<bool, String> {
        let shard = self.shard(shard)?;
        let Some(expected) = Digest::from_bytes(&shard.digest) else { return Ok(true) };
        let (range, mut digest) =
            (global_range(NamespaceId(shard.id), &KeyRange::all()), Digest::default());
        let added = self.engine.scan(Family::Data, &range, false).try_for_each(|row| {
            let (key, stored) = row?;
            let record = decode(stored)?;
            if record.is_counted(shard.expired_through_ms) {
                digest.add(&key[PREFIX_BYTES..], &record);
            }
            Ok::<_, StorageError>(())
        });
        added.map(|()| digest == expected).map_err(|error| error.to_string())
    }

    /// Passes on the blocks of a backup of these namespaces, with only the keys that begin with `prefix`.
    ///
    /// # Errors
    /// The chain lacks a part of them, a row is unreadable, or `write` has failed.
    pub fn back_up(
        &self,
        namespaces: &[&archive::Namespace],
        prefix: &[u8],
        mut write: impl FnMut(block::Kind) -> Result<(), String>,
    ) -> Result<(), String> {
        let to_wall_time = rdb_types::Shift(self.point.clock_lead_ms).back();
        let mut write = |kind| write(rdb_proto::Shifted::shifted(kind, to_wall_time));
        // A repeated restore recognizes its backup by this id.
        let selection = xxhash_rust::xxh3::xxh3_64(prefix);
        let is_selected = |name: &str| namespaces.iter().any(|it| it.name == name);
        let has_slots =
            self.catalog.namespaces.iter().any(|it| it.slot_shards != 0 && is_selected(&it.name));
        write(block::Kind::Header(backup::Header {
            backup_id: format!("{:016x}-{selection:016x}", self.point.id),
            cluster_id: self.point.cluster_id.clone(),
            created_at_ms: self.point.time_ms,
            tokens: self.catalog.tokens.clone(),
            databases: self.catalog.databases.clone(),
            skipped_namespaces: self.point.restoring.clone(),
            format: if has_slots { rdb_proto::SLOTS_FORMAT } else { FORMAT },
            ..backup::Header::default()
        }))?;
        let mut totals =
            backup::Trailer { namespaces: namespaces.len() as u64, ..Default::default() };
        for namespace in namespaces {
            let settings = self.catalog.namespaces.iter().find(|it| it.name == namespace.name);
            let mut settings = settings.ok_or("it lacks the settings of a namespace")?.clone();
            for position in &namespace.shards {
                settings.revision = settings.revision.max(self.shard(position.shard_id)?.revision);
            }
            write(block::Kind::Namespace(settings))?;
            for position in &namespace.shards {
                let pages = self.records(position.shard_id, &KeyRange::prefix(prefix))?;
                let mut pages = pages.with_clock_lead(to_wall_time.back());
                let mut is_last = false;
                while !is_last {
                    let records;
                    (records, is_last) = pages.next_page().map_err(|error| error.to_string())?;
                    let is_row = |it: &&backup::Record| it.stored_kind() == RecordKind::Row as u32;
                    let rows = records.iter().filter(is_row).count();
                    totals.rows += rows as u64;
                    totals.records += (records.len() - rows) as u64;
                    write(block::Kind::Records(backup::Records { records }))?;
                }
            }
            for mut page in self.conflicts.get(&namespace.id).cloned().unwrap_or_default() {
                page.conflicts.retain(|it| user_key(&it.key).starts_with(prefix));
                totals.conflicts += page.conflicts.len() as u64;
                write(block::Kind::Conflicts(page))?;
            }
        }
        write(block::Kind::Trailer(totals))
    }
}

fn batch_of(page: &archive::Rows) -> WriteBatch {
    let mut batch = WriteBatch::new();
    for range in &page.cleared {
        batch.delete_range(family(range.is_chunk), &range.start, &range.end);
    }
    for row in &page.rows {
        match &row.value {
            Some(value) => batch.put(family(row.is_chunk), &row.key, value),
            None => batch.delete(family(row.is_chunk), &row.key),
        }
    }
    batch
}
