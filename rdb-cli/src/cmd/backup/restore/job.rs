//! Loads one namespace of a backup, and gives it the backup's settings.

use super::run::Run;
use crate::cmd::backup::contents::Summary;
use crate::cmd::backup::format;
use crate::cmd::import::write::now_ms;
use crate::exit::{self, Error};
use crate::output::Item;
use rdb_client::{Client, NamespaceOptions, PolicyChange};
use rdb_proto::backup::{self, block::Kind, restore_request::Step};
use rdb_proto::{convert, kv, raft};
use rdb_status::text::mode;
use rdb_types::{Mode, Reason, Sharding};
use serde_json::json;
use std::time::Duration;

/// The restore of one namespace.
pub(super) struct Job<'c> {
    pub(super) summary: &'c Summary,
    /// That of the restored namespace, if it is to be sharded.
    pub(super) sharding: Option<Sharding>,
    pub(super) source: u64,
    pub(super) run: Run,
}

impl Job<'_> {
    pub(super) fn holds_data(&self) -> bool {
        self.run.target.keys > 0 && !self.run.target.restoring
    }

    /// A flush keeps the record of a restore, so at least half of the keys must be there too.
    pub(super) fn was_restored(&self) -> bool {
        let Run { target, only_lost, .. } = &self.run;
        let has_keys = *only_lost || 2 * target.keys >= self.summary.unexpired;
        self.has_source() && has_keys
    }

    /// Whether the last restore of the namespace was from this backup, and has finished.
    pub(super) fn has_source(&self) -> bool {
        self.run.target.source == self.source && !self.run.target.restoring
    }

    pub(super) fn is_done(&self) -> bool {
        self.holds_data() && self.was_restored()
    }

    /// Whether the namespace holds exactly the keys of the backup, and its functions. Reads all of it, unless it has more keys.
    pub(super) async fn is_unchanged(&self, client: &Client) -> Result<bool, Error> {
        if self.run.target.keys > self.summary.records {
            return Ok(false);
        }
        let namespaces = vec![self.run.name.clone()];
        let request =
            backup::CreateRequest { namespaces, max_format: format::VERSION, ..Default::default() };
        let mut blocks = client.start_backup(request).await?;
        let mut digest = self.summary.digest.counterpart();
        while let Some(block) = blocks.next().await? {
            match block.kind {
                Some(Kind::Records(batch)) => batch.records.iter().for_each(|it| digest.add(it)),
                Some(Kind::Namespace(now)) => {
                    let is_kept = |saved: &raft::Library| {
                        now.libraries.iter().any(|it| it.source == saved.source)
                    };
                    if !self.summary.namespace.libraries.iter().all(is_kept) {
                        return Ok(false);
                    }
                }
                _ => {}
            }
        }
        Ok(digest.matches(&self.summary.digest, now_ms()))
    }

    /// The backup decides, unless the user does, or the namespace exists: neither kind of sharding converts to the other.
    pub(super) async fn choose_sharding(
        &mut self,
        client: &Client,
        asked: Option<u32>,
    ) -> Result<(), Error> {
        let (saved, name) = (&self.summary.namespace, &self.run.name);
        let wanted = asked.or(saved.sharded.then_some(saved.slot_shards));
        let existing = match convert::mode(self.run.target.mode) {
            Some(_) => Some(client.describe_namespace(name).await?.slot_shards),
            None => None,
        };
        let obstacle = match (wanted, existing) {
            (None, _) => return Ok(()),
            (Some(wanted), Some(existing)) if wanted != existing => {
                "it exists with another sharding, which it keeps"
            }
            (Some(wanted), _) => {
                self.sharding = Some(Sharding::of(wanted));
                return Ok(());
            }
        };
        let text = match wanted {
            Some(count) if asked.is_some() => {
                return Err(Error::Io(format!(
                    "nothing was restored: {name} cannot get {count} shards, because {obstacle}"
                )));
            }
            Some(0) => format!("is not sharded by key range as in the backup, because {obstacle}"),
            _ => format!(
                "does not get the {} shards of slots that it has in the backup, because {obstacle}",
                saved.slot_shards
            ),
        };
        exit::note(&format!("flaredb: {name} {text}"));
        Ok(())
    }

    /// Loads the shards that a recovery has emptied. The namespace keeps its settings, except for its mode.
    pub(super) async fn load_lost(
        &self,
        client: &Client,
        steps: impl Iterator<Item = Result<Step, Error>>,
    ) -> Result<Item, Error> {
        let (namespace, run, mut steps) = (&self.summary.namespace, &self.run, steps.peekable());
        exit::note(&format!(
            "flaredb: restoring only the key ranges of {} that were lost in its recovery",
            run.name
        ));
        run.begin(client, backup::Begin { source: self.source, revision: namespace.revision })
            .await?;
        let (expired, records) =
            run.load(client, std::iter::from_fn(|| steps.next_if(is_records))).await?;
        let (_, conflicts) = run.load(client, steps).await?;
        let abort = (records == self.summary.records).then(|| run.superseded());
        if let Some(abort) = &abort {
            exit::note(
                "flaredb: warning: this backup has no key in those ranges. If it was taken after the recovery, restore an earlier one",
            );
            abort.begin(client, backup::Begin::default()).await?;
        }
        run.switch_to(client, namespace.mode).await?;
        abort.as_ref().unwrap_or(run).finish(client).await?;
        Ok(self.item(expired, (records, conflicts)))
    }

    pub(super) async fn load(
        &self,
        client: &Client,
        max_replicas: u32,
        steps: impl Iterator<Item = Result<Step, Error>>,
    ) -> Result<Item, Error> {
        let (namespace, run) = (&self.summary.namespace, &self.run);
        let saved = convert::policies(namespace.policies.as_ref()).unwrap_or_default();
        let policies = PolicyChange::default()
            .with_durability(saved.durability)
            .with_max_lag(Duration::from_millis(saved.max_lag_ms))
            .with_ttl(Duration::from_millis(saved.ttl_ms))
            .with_conflict_log_bytes(saved.conflict_log_bytes)
            .with_atomics(convert::atomics(namespace.policies.as_ref()));
        let replicas = replicas_for(namespace, max_replicas);
        if let Some(wanted) = namespace.replicas.filter(|it| *it > max_replicas) {
            let name = &run.name;
            exit::note(&format!(
                "flaredb: {name} had {wanted} replicas, and gets one on every store, because the cluster has {max_replicas} voting stores; `flaredb ns update {name} --replicas {wanted}` changes that later"
            ));
        }
        let sharded = self.sharding == Some(Sharding::RANGES);
        let exists = convert::mode(run.target.mode).is_some();
        if !exists {
            let options = NamespaceOptions::new(Mode::Strong)
                .with_policies(policies.clone())
                .with_replicas(replicas)
                .with_sharding(self.sharding);
            client.create_namespace(&run.name, options).await?;
        } else if !run.target.restoring {
            let existing = client.describe_namespace(&run.name).await?;
            if (existing.mode, &existing.policies) != (namespace.mode, &namespace.policies) {
                exit::note(&format!(
                    "flaredb: {} exists with another mode or other policies, and gets those of the backup",
                    run.name
                ));
            }
        }
        let begin = backup::Begin { source: self.source, revision: namespace.revision };
        run.begin(client, begin).await?;
        // Before the records, so that few of them have to move.
        let replicas = replicas.filter(|_| exists && namespace.replicas.is_some());
        if let Some(replicas) = replicas.filter(|it| *it != run.target.replicas) {
            if replicas == 1 {
                client
                    .change_policies(
                        &run.name,
                        PolicyChange::default().with_max_unreplicated(Duration::ZERO),
                    )
                    .await?;
            }
            client.set_replicas(&run.name, replicas, false).await?;
        }
        if sharded && exists {
            client.shard_namespace(&run.name, false).await?;
        }
        // The other settings change after the records, so that an abort until then leaves them alone. They
        // change before the conflicts, whose log they bound.
        let mut steps = steps.peekable();

        let records = std::iter::from_fn(|| steps.next_if(is_records));
        let (expired, _) = run.load(client, records).await?;
        let bounds = rdb_proto::policies::Bounds::of(namespace.policies.as_ref());
        let policies = policies
            .with_reads(convert::reads(namespace.policies.as_ref()))
            .with_max_staleness(bounds.max_staleness.unwrap_or_default())
            .with_keyspace_events(namespace.keyspace_events.clone());
        client.change_policies(&run.name, policies).await?;
        match client
            .change_policies(
                &run.name,
                PolicyChange::default()
                    .with_max_unreplicated(bounds.max_unreplicated.unwrap_or_default()),
            )
            .await
        {
            // The namespace has only one replica here.
            Err(error) if error.reason == Some(Reason::InvalidArgument) => {
                exit::note(&format!(
                    "flaredb: {} is restored without max_unreplicated: {error}",
                    run.name
                ));
            }
            result => drop(result?),
        }
        if !namespace.libraries.is_empty() {
            add_libraries(client, &run.name, &namespace.libraries).await?;
        }
        if let Some(quota) = namespace.quota {
            let request = raft::SetQuota {
                namespace: run.name.clone(),
                max_bytes: Some(quota.max_bytes),
                max_keys: Some(quota.max_keys),
                max_rate: Some(quota.max_rate),
                evict: Some(quota.evict),
                evict_order: quota.evict_order,
            };
            // A cache that kept its own limits could evict the restored keys.
            let evicts =
                client.describe_namespace(&run.name).await?.quota.is_some_and(|it| it.evicts());
            match client.set_quota(request).await {
                Err(error) if error.is_protected() && !evicts => exit::note(&format!(
                    "flaredb: {} is restored without the backup's quota: {error}",
                    run.name
                )),
                result => drop(result?),
            }
        } else if let Some(quota) = client.describe_namespace(&run.name).await?.quota {
            // The restored data was no cache.
            if quota.evict != 0 {
                let (namespace, evict) = (run.name.clone(), Some(0));
                client.set_quota(raft::SetQuota { namespace, evict, ..Default::default() }).await?;
            }
            if [quota.max_bytes, quota.max_keys, quota.max_rate] != [0; 3] {
                exit::note(&format!(
                    "flaredb: {0} keeps its quota, although the backup has none; see `flaredb ns describe {0}`",
                    run.name
                ));
            }
        }
        // A restore never removes protection. It follows the quota, because a protected namespace cannot start to evict.
        if namespace.policies.as_ref().is_some_and(raft::Policies::protect) {
            client.change_policies(&run.name, PolicyChange::default().with_protect(true)).await?;
        }
        run.load(client, steps).await?;
        run.switch_to(client, namespace.mode).await?;
        run.finish(client).await?;
        Ok(self.item(expired, (0, 0)))
    }

    /// `left_out` counts the records and the conflicts of other shards.
    fn item(&self, expired: u64, left_out: (u64, u64)) -> Item {
        let (mode, conflicts) = (
            mode(self.summary.namespace.mode),
            self.summary.conflicts.saturating_sub(left_out.1).to_string(),
        );
        let (records, expired) = (
            self.summary.records.saturating_sub(expired + left_out.0).to_string(),
            expired.to_string(),
        );
        Item {
            json: json!({ "name": self.run.name, "mode": mode, "records": records, "expired": expired, "conflicts": conflicts }),
            raw: self.run.name.clone().into_bytes(),
            row: vec![self.run.name.clone(), mode.to_owned(), records, expired, conflicts],
        }
    }
}

/// The number of replicas to ask for, or `None` for the cluster's default.
fn replicas_for(namespace: &backup::Namespace, max_replicas: u32) -> Option<u32> {
    // It is created strong, but must get the default of an eventual namespace: all stores.
    let default = (namespace.mode() == kv::Mode::Eventual).then_some(0);
    // With a smaller number, it would not gain replicas as the cluster grows again.
    namespace.replicas.or(default).map(|it| if it > max_replicas { 0 } else { it })
}

/// Keeps the namespace's other libraries, unless the backup has one of their functions.
async fn add_libraries(
    client: &Client,
    namespace: &str,
    restored: &[raft::Library],
) -> Result<(), Error> {
    let mut all = restored.to_vec();
    for old in
        client.libraries(namespace).await?.iter().flat_map(|it| rdb_redis_server::library_of(it))
    {
        let has = |name: &str| old.functions.iter().any(|it| it.name.eq_ignore_ascii_case(name));
        match restored
            .iter()
            .find(|it| it.name == old.name || it.functions.iter().any(|it| has(&it.name)))
        {
            None => all.push(old),
            Some(new) if new.source == old.source => {}
            Some(_) => exit::note(&format!(
                "flaredb: the backup replaces library {} of {namespace}",
                old.name
            )),
        }
    }
    Ok(client.restore_libraries(namespace, all).await.map(drop)?)
}

fn is_records(step: &Result<Step, Error>) -> bool {
    !matches!(step, Ok(Step::Conflicts(_)))
}
