//! Restores one namespace of a backup: beside its target, or key by key into it.

use crate::args::Shared;
use crate::cmd::backup::contents::Summary;
use crate::cmd::export::source::record_of;
use crate::exit::Error;
use crate::migration::cluster::Cluster;
use crate::migration::importer::{Existing, Importer};
use crate::migration::libraries::clash;
use crate::migration::loads::{self, Load};
use crate::migration::progress::Status;
use crate::migration::side::Side;
use crate::migration::{keys, wait};
use crate::output::Item;
use crate::records::now_ms;
use rdb_client::Client;
use rdb_proto::backup::block::Kind;
use rdb_proto::backup::load_request::Step;
use rdb_proto::backup::{self, Begin, Gap, InspectResponse, LoadRequest, Refilled};
use rdb_proto::kv::Mode;
use rdb_status::text::mode;
use rdb_types::collection;
use rdb_types::deadlines::is_due;
use rdb_types::element::user_key;
use serde_json::json;

/// The size of a part of a collection that is merged.
const PART_BYTES: usize = 256 << 10;

pub(super) enum Way {
    Load {
        replace: bool,
        slot_shards: Option<u32>,
    },
    /// `lost` has the shards that a recovery has emptied.
    Merge {
        lost: Vec<Gap>,
        only_lost: bool,
    },
}

pub(super) struct Job<'c> {
    pub(super) summary: &'c Summary,
    /// The namespace's name in the cluster.
    name: String,
    way: Way,
    prefix: &'c [u8],
    load: Option<Load>,
    records: u64,
    expired: u64,
    conflicts: u64,
}

fn is_key(record: &backup::Record) -> bool {
    record.stored_kind() != collection::Kind::Row as u32
}

impl<'c> Job<'c> {
    pub(super) fn new(summary: &'c Summary, name: String, way: Way, prefix: &'c str) -> Job<'c> {
        Job {
            summary,
            name,
            way,
            prefix: prefix.as_bytes(),
            load: None,
            records: 0,
            expired: 0,
            conflicts: 0,
        }
    }

    /// Writes the namespace's blocks.
    pub(super) fn write(
        &mut self,
        (shared, client, cluster): (&Shared, &Client, &InspectResponse),
        blocks: impl Iterator<Item = Result<Kind, Error>>,
        status: &Status,
    ) -> Result<(), Error> {
        let Way::Load { replace, slot_shards } = self.way else {
            return self.merge((shared, client), blocks, status);
        };
        let settings = Some(self.settings(cluster.max_replicas, status));
        let begin = Begin {
            settings,
            replace,
            slot_shards,
            bytes: self.summary.bytes,
            has_lifetimes: false,
        };
        let mut load = loads::begin(client, &self.name, begin, cluster.max_request_bytes, status)?;
        for block in blocks {
            match block? {
                Kind::Records(backup::Records { mut records }) => {
                    status.lock().copied += records.iter().filter(|it| is_key(it)).count() as u64;
                    records.retain(|it| it.key.starts_with(self.prefix));
                    self.records += records.iter().filter(|it| is_key(it)).count() as u64;
                    wait(load.add_records(records))?;
                }
                Kind::Conflicts(backup::Conflicts { mut conflicts }) => {
                    conflicts.retain(|it| user_key(&it.key).starts_with(self.prefix));
                    self.conflicts += conflicts.len() as u64;
                    wait(load.add_conflicts(conflicts))?;
                }
                _ => {}
            }
        }
        (self.expired, self.records) = (load.expired(), self.records - load.expired());
        self.load = Some(load);
        Ok(())
    }

    /// The backup's settings, as far as this cluster can have them.
    fn settings(&self, max_replicas: u32, status: &Status) -> backup::Namespace {
        let (mut settings, name) = (self.summary.namespace.clone(), &self.name);
        // It is created strong, but must get the default of an eventual namespace: all stores.
        settings.replicas = settings.replicas.or((settings.mode() == Mode::Eventual).then_some(0));
        // With a smaller number, it would not gain replicas as the cluster grows again.
        if let Some(wanted) = settings.replicas.take_if(|it| *it > max_replicas) {
            settings.replicas = Some(0);
            status.lock().note(&format!(
                "{name} had {wanted} replicas, and gets one on every store, because the cluster has {max_replicas} voting stores; `flaredb ns update {name} --replicas {wanted}` changes that later"
            ));
        }
        let policies = settings.policies.as_mut().filter(|_| max_replicas == 1);
        if policies.and_then(|it| it.max_unreplicated_ms.take()).is_some_and(|ms| ms > 0) {
            status.lock().note(&format!(
                "{name} is restored without max_unreplicated, which needs a second store"
            ));
        }
        settings
    }

    fn merge(
        &mut self,
        (shared, client): (&Shared, &Client),
        blocks: impl Iterator<Item = Result<Kind, Error>>,
        status: &Status,
    ) -> Result<(), Error> {
        let (Way::Merge { lost, only_lost }, name) = (&self.way, &self.name) else { return Ok(()) };
        if *only_lost {
            status
                .lock()
                .note(&format!("restoring only the keys of {name} that were lost in its recovery"));
        }
        let mut cluster = Cluster::new(shared, status.clone(), false, false)?;
        let (pair, _) = cluster.pair(0, name.clone(), None)?;
        if pair.limits.quota.evicts() {
            status.lock().note(&format!(
                "warning: {name} is a cache, so the restored keys can evict those that it has now"
            ));
        }
        let mut importer = Importer::open(&mut cluster, &pair, Existing::Counted, false, status)?;
        let (mut decoder, mut parts) = (rdb_loader::records::Decoder::new(PART_BYTES), Vec::new());
        let (copied, mut number, mut has_lost_keys) = (status.lock().copied, 0, false);
        let mut add = |part| record_of(part, &mut number).and_then(|it| importer.add(it));
        let mut is_wanted = false;
        for block in blocks {
            let Kind::Records(batch) = block? else { continue };
            for record in batch.records {
                if is_key(&record) {
                    let is_lost = lost.iter().any(|it| it.contains(&record.key));
                    has_lost_keys |= is_lost;
                    is_wanted = record.key.starts_with(self.prefix) && (is_lost || !only_lost);
                    let kind = collection::Kind::from_number(record.kind).unwrap_or_default();
                    if is_wanted && is_due(record.expires_at_ms, now_ms()) {
                        (is_wanted, self.expired) = (false, self.expired + 1);
                    } else if is_wanted
                        && let Err(why) = pair.limits.kind_of(kind.as_str().as_bytes())
                    {
                        is_wanted = false;
                        status.lock().list(&record.key, &why);
                    }
                    status.lock().compared += u64::from(!is_wanted);
                }
                if is_wanted {
                    decoder.decode(record, &mut parts).map_err(Error::Io)?;
                    parts.drain(..).try_for_each(&mut add)?;
                }
            }
        }
        decoder.finish().map_or(Ok(()), add)?;
        let kept = importer.finish()?;
        self.records = status.lock().copied - copied;
        let saved = self
            .summary
            .namespace
            .libraries
            .iter()
            .filter(|_| self.prefix.is_empty() && !only_lost);
        let mut lacking = Vec::from_iter(saved.map(|it| it.source.clone()));
        if !lacking.is_empty() {
            let own = cluster.libraries(&pair)?;
            lacking.retain(|code| own.iter().all(|it| it != code && !clash(it, code)));
            cluster.load_libraries(&pair, &lacking, &[])?;
        }
        if kept > 0 {
            status.lock().note(&format!(
                "{name} already has {} of the backup, which stay as they are",
                keys(kept)
            ));
        }
        if has_lost_keys && self.prefix.is_empty() && status.lock().not_copied == 0 {
            let step = Some(Step::Refilled(Refilled {}));
            wait(client.load_step(LoadRequest { namespace: name.clone(), load_id: 0, step }))?;
        } else if *only_lost && !has_lost_keys {
            let why = "this backup has no key in them. If it was taken after the recovery, restore an earlier one";
            status.lock().list(format!("the lost shards of {name}").as_bytes(), why);
        }
        Ok(())
    }

    pub(super) fn publish(mut self, status: &Status) -> Result<Item, Error> {
        if let Some(load) = &mut self.load {
            loads::publish(load, &self.name, status)?;
        }
        let (name, mode) = (self.name, mode(self.summary.namespace.mode));
        let [records, expired, conflicts] =
            [self.records, self.expired, self.conflicts].map(|it| it.to_string());
        Ok(Item {
            json: json!({ "name": name, "mode": mode, "records": records, "expired": expired, "conflicts": conflicts }),
            raw: name.clone().into_bytes(),
            row: vec![name, mode.to_owned(), records, expired, conflicts],
        })
    }
}
