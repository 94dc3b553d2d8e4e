//! The commands that create and delete namespaces, and the settings that a new one gets.

use super::map::ALL;
use super::{MetaState, Rows, WriteRules, modes, not_found, not_initialised, shards};
use rdb_proto::policies::Bounds;
use rdb_proto::{convert, raft};
use rdb_runtime::error::{Error, Outcome};
use rdb_types::sharding::SLOT_SHARDS;
use rdb_types::{NamespaceId, NamespaceName, Reason};

impl MetaState {
    /// Creates a namespace. If it exists, a first write (`from_default`) gets the existing one, and an explicit request
    /// fails unless its settings match. A request that does not name `atomics`, `reads`, `protect` or a bound matches any value.
    pub fn create_namespace(
        &mut self,
        command: &raft::CreateNamespaceCommand,
    ) -> Result<(raft::NamespaceRow, Rows), Error> {
        if rdb_proto::is_hidden_name(&command.name) {
            let text = format!("the name {} is reserved for a load", command.name);
            return Err(Error::invalid("namespace", text).outcome(Outcome::NotApplied));
        }
        self.create_any_namespace(command)
    }

    pub(super) fn create_any_namespace(
        &mut self,
        command: &raft::CreateNamespaceCommand,
    ) -> Result<(raft::NamespaceRow, Rows), Error> {
        let Some(cluster) = self.cluster.clone() else {
            return Err(not_initialised());
        };
        let name = NamespaceName::parse(&command.name).map_err(|error| {
            Error::invalid("namespace", error.to_string()).outcome(Outcome::NotApplied)
        })?;
        check_sharding(command)?;
        let known = self.by_name.get(name.as_str()).and_then(|id| self.namespaces.get(id));
        let mode = match convert::mode(command.mode) {
            Some(mode) => mode,
            None => convert::mode(cluster.default_mode).unwrap_or_default(),
        };
        let applied_to = |old: Option<raft::Policies>| {
            let new = command.policies.as_ref()?;
            convert::merge_policies(old.unwrap_or_default(), new, &[]).ok()
        };
        match known {
            Some(row) if !row.deleted => {
                if command.from_default
                    || row.mode == convert::mode_to_wire(mode)
                        && same_policies(row.policies.as_ref(), command.policies.as_ref())
                        && applied_to(row.policies.clone()).is_none_or(|it| is_unchanged(row, &it))
                        && command.replicas.is_none_or(|replicas| replicas == row.replicas)
                        && (!command.sharded || row.shard.is_some())
                        && (command.slot_shards == row.sharding().slot_shards()
                            || (command.slot_shards == 0 && !command.sharded))
                {
                    return Ok((row.clone(), Rows::new()));
                }
                return Err(Error::new(
                    Reason::AlreadyExists,
                    format!("namespace {name} already exists with other settings; describe it to see them"),
                )
                .with("namespace", &name)
                .outcome(Outcome::NotApplied));
            }
            Some(_) if command.from_default => return Err(not_found(name.as_str())),
            Some(row) if row.last_epoch == 0 => {
                return Err(Error::new(
                    Reason::NotReady,
                    format!("namespace {name} was deleted, but some regions have not dropped it yet; try again"),
                )
                .with("namespace", &name)
                .outcome(Outcome::NotApplied));
            }
            _ => {}
        }
        let first_epoch = known.map_or(0, |deleted| deleted.last_epoch + 1);
        // Otherwise its admin could escape the quota by recreating it. Its new data may be no cache.
        let quota = known
            .and_then(|deleted| Some(raft::Quota { evict: 0, evict_order: 0, ..deleted.quota? }));
        let (quota, mut rows) = (quota.filter(|it| *it != raft::Quota::default()), Rows::new());
        let (replicas, region_id) = self.place(&mut rows, command, mode)?;
        let cluster = self.cluster.clone().unwrap_or(cluster);
        let row = raft::NamespaceRow {
            id: cluster.next_namespace_id,
            replicas,
            region_id,
            name: name.as_str().to_owned(),
            mode: convert::mode_to_wire(mode),
            target: convert::mode_to_wire(mode),
            policies: applied_to(None),
            from_default: convert::mode(command.mode).is_none(),
            first_epoch,
            quota,
            keyspace_events: self.declared_events(name.as_str()),
            ..raft::NamespaceRow::default()
        };
        self.put_namespace(&mut rows, row.clone());
        self.put_cluster(
            &mut rows,
            raft::ClusterRow { next_namespace_id: cluster.next_namespace_id + 1, ..cluster },
        );
        if command.sharded || command.slot_shards != 0 {
            self.require_map()?;
            match command.sharded {
                true => self.make_sharded(&mut rows, &row.name)?,
                false => self.create_slot_shards(&mut rows, row.clone(), command),
            }
        }
        Ok((self.namespaces[&NamespaceId(row.id)].clone(), rows))
    }

    /// Records the replicas' totals of dropped conflicts. A replica that has not reported keeps its earlier one.
    pub(crate) fn acknowledge_dropped(&mut self, command: &raft::AcknowledgeDropped) -> Rows {
        let mut rows = Rows::new();
        let row = self.row(NamespaceId(command.namespace_id)).filter(|it| !it.deleted);
        if let Some(mut row) = row.cloned() {
            row.acknowledged_dropped.retain(|old| {
                let holders = self.holders(rdb_types::RegionId(old.region_id));
                holders.iter().any(|it| u32::from(it.get()) == old.store_id)
                    && !command.totals.iter().any(|it| it.is_of_replica(old))
            });
            row.acknowledged_dropped.extend(&command.totals);
            self.put_namespace(&mut rows, row);
        }
        rows
    }

    /// The mode that every member's configuration declares for a name, with the policies if those agree too.
    pub fn declared_by_all(&self, name: &str) -> Option<(i32, Option<raft::Policies>)> {
        let declaration_in =
            |row: &'_ raft::StoreRow| row.declared.iter().find(|it| it.name == name).cloned();
        let all: Vec<_> = self.stores.values().map(declaration_in).collect::<Option<_>>()?;
        let first = all.first()?;
        let policies = first.policies.clone();
        let policies = policies.filter(|_| all.iter().all(|it| it.policies == first.policies));
        let agree = all.iter().all(|it| it.mode == first.mode);
        agree.then_some((first.mode, policies))
    }

    /// The keyspace notifications of a new namespace: none, unless every member declares the same.
    fn declared_events(&self, name: &str) -> u32 {
        let events_in = |row: &raft::StoreRow| {
            row.declared.iter().find(|it| it.name == name).map_or(0, |it| it.keyspace_events)
        };
        self.stores
            .values()
            .map(events_in)
            .reduce(|one, other| if one == other { one } else { 0 })
            .unwrap_or(0)
    }

    /// Checks that a namespace with `max_unreplicated` has a second replica.
    pub(super) fn check_unreplicated(
        &self,
        policies: Option<&raft::Policies>,
        replicas: u32,
    ) -> Result<(), Error> {
        let copies = if replicas == ALL { self.stores.len() } else { replicas as usize };
        if copies > 1 || Bounds::of(policies).max_unreplicated.is_none() {
            return Ok(());
        }
        let text = "a namespace with one replica has no other store to sync its writes: give it more replicas, or leave max_unreplicated off";
        Err(Error::invalid("policies.max_unreplicated_ms", text).outcome(Outcome::NotApplied))
    }

    /// Deletes a namespace. Its name stops resolving, and the regions then drop its data.
    pub fn delete_namespace(
        &mut self,
        command: &raft::DeleteNamespaceCommand,
    ) -> Result<(raft::NamespaceRow, Rows), Error> {
        let known = self.namespace(&command.name).cloned();
        let known = known.ok_or_else(|| not_found(&command.name))?;
        if known.name == NamespaceName::DEFAULT {
            return Err(Error::invalid(
                "name",
                "namespace \"default\" serves requests that name no namespace: it cannot be deleted"
                    .to_owned(),
            )
            .outcome(Outcome::NotApplied));
        }
        self.check_unprotected(&known.name)?;
        if modes::is_switching(&known) {
            let mut error = modes::in_progress(&known);
            error.message.push_str("; then delete it");
            return Err(error);
        }
        let row = raft::NamespaceRow { deleted: true, votes: Vec::new(), ..known };
        let mut rows = Rows::new();
        self.put_namespace(&mut rows, row.clone());
        Ok((row, rows))
    }

    /// The mode that a namespace would get from its first write.
    pub fn mode_of_new(&self, name: &str) -> rdb_types::Mode {
        let declared = self.declared_by_all(name).map(|(mode, _)| mode);
        let mode = declared.or(self.cluster.as_ref().map(|cluster| cluster.default_mode));
        mode.and_then(convert::mode).unwrap_or_default()
    }

    /// The rules that a namespace would get from its first write.
    pub fn rules_of_new(&self, name: &str) -> WriteRules {
        let policies = self.declared_by_all(name).and_then(|(_, policies)| policies);
        WriteRules { mode: self.mode_of_new(name), atomics: convert::atomics(policies.as_ref()) }
    }

    /// Records that all regions have dropped a deleted namespace, so that its name can be reused.
    pub(crate) fn settle_deletion(
        &mut self,
        settle: &raft::SettleDeletion,
    ) -> Result<(raft::NamespaceRow, Rows), Error> {
        let known = self.row(NamespaceId(settle.namespace_id));
        let Some(known) = known.filter(|row| row.deleted).cloned() else {
            let why = format!("namespace {} is not deleted", settle.namespace_id);
            return Err(Error::invalid("namespace_id", why).outcome(Outcome::NotApplied));
        };
        if known.last_epoch != 0 {
            return Ok((known, Rows::new()));
        }
        let (mut rows, mut last_epoch) = (Rows::new(), settle.last_epoch.max(1));
        if shards::root_id(&known) == known.id {
            last_epoch = last_epoch.max(self.remove_shards(&mut rows, &known)?);
            self.delete_region_of(&mut rows, known.id);
        }
        let row = raft::NamespaceRow { last_epoch, ..known };
        self.put_namespace(&mut rows, row.clone());
        Ok((row, rows))
    }
}

/// Checks the kind of sharding that a new namespace is to get.
pub fn check_sharding(command: &raft::CreateNamespaceCommand) -> Result<(), Error> {
    let text = match command.slot_shards {
        0 => return Ok(()),
        _ if command.sharded => "a namespace is sharded either by key range or by slot".to_owned(),
        count if SLOT_SHARDS.contains(&count) => return Ok(()),
        count => format!(
            "a namespace can have {} to {} shards of slots, not {count}",
            SLOT_SHARDS.start(),
            SLOT_SHARDS.end()
        ),
    };
    Err(Error::invalid("slot_shards", text).outcome(Outcome::NotApplied))
}

/// Whether `policies` are equivalent to those of a namespace.
pub(super) fn is_unchanged(row: &raft::NamespaceRow, policies: &raft::Policies) -> bool {
    let policies = Some(policies);
    same_policies(row.policies.as_ref(), policies)
        && row.atomics() == convert::atomics(policies)
        && row.reads() == convert::reads(policies)
        && row.bounds() == Bounds::of(policies)
        && row.is_protected() == policies.is_some_and(raft::Policies::protect)
}

/// Whether two sets of policies are equivalent, apart from those that a request may leave unnamed. `None` means the defaults.
fn same_policies(a: Option<&raft::Policies>, b: Option<&raft::Policies>) -> bool {
    match (convert::policies(a), convert::policies(b)) {
        (Ok(a), Ok(b)) => a == b,
        _ => false,
    }
}
