//! A snapshot of a namespace that checks the caller's grants on every access.

mod redis;

use super::KeyService;
use super::validate::check_key;
use crate::config::LARGEST_KEY;
use crate::region::{self, KeyMark};
use crate::telemetry::metrics::Timed;
use bytes::Bytes;
use parking_lot::Mutex;
use rdb_proto::kv::Consistency;
use rdb_redis::changes::Needs;
use rdb_redis_server::store::Snapshot as _;
use rdb_region::sharding::{cross_group, crossing_range};
use rdb_region::txn::{Entries, Records};
use rdb_request::access::{Authorize, Principal};
use rdb_request::admitted::{Admitted, Demand};
use rdb_request::context::RequestContext;
use rdb_request::locate::{in_other_shard, is_moved};
use rdb_request::operation::Operation;
use rdb_request::read_budget::ReadBudget;
use rdb_request::retry::Policy;
use rdb_request::shard::ShardRef;
use rdb_request::write::Write;
use rdb_runtime::error::{Error, Kind};
use rdb_storage::KeyRange;

use rdb_types::key::prefix_end;
use rdb_types::{Mode, Reason, Record, Sharding};
use std::ops::Range;
use std::sync::Arc;
use tokio::time::Instant;

pub(crate) struct Snapshot {
    service: Arc<KeyService>,
    context: RequestContext,
    caller: Principal,
    shard: ShardRef,
    /// `None` if the namespace does not exist.
    records: Option<region::Snapshot>,
    group: Mutex<Option<Group>>,
    /// Stands in for the budget of `records`.
    absent_budget: ReadBudget,
}

impl AsRef<ReadBudget> for Snapshot {
    fn as_ref(&self) -> &ReadBudget {
        self.records.as_ref().map_or(&self.absent_budget, AsRef::as_ref)
    }
}

/// The key group or slot that the running job should stay in.
struct Group {
    /// The first key that the job names, or has [adopted](Snapshot::adopt).
    key: Option<Bytes>,
    sharding: Sharding,
    /// Whether leaving the group is an error, and whether the job has left it.
    is_binding: bool,
    is_left: bool,
}

impl KeyService {
    /// Takes a snapshot, waiting out transient errors. With `needs_strong`, an eventual namespace is `WRONG_MODE`.
    /// Without a replica on this store, the error is `Kind::Moved`.
    pub(crate) async fn snapshot(
        self: &Arc<Self>,
        context: &RequestContext,
        shard: &ShardRef,
        needs_strong: bool,
    ) -> Result<Snapshot, Error> {
        let timed = Timed::start(&self.metrics, Operation::Get.name(), shard.name());
        let taken = async {
            let demand = Demand::command(shard.name()).counted();
            let admitted = self.gate.admit_keys(context, demand).await?;
            let consistency =
                if needs_strong { Consistency::Linearizable } else { Consistency::default() };
            let take = || self.router.snapshot_with(shard, consistency, &admitted);
            let records = match admitted.policy.here_only().retry(take).await {
                Err(error) if error.reason == Reason::NamespaceNotFound => None,
                taken => Some(taken?),
            };
            self.access.recheck(context, Operation::Get, &admitted.caller)?;
            Ok(Snapshot {
                service: self.clone(),
                context: context.clone(),
                caller: admitted.caller,
                shard: shard.clone(),
                records,
                group: Mutex::default(),
                absent_budget: ReadBudget::default(),
            })
        };
        let taken = taken.await;
        if !context.is_forwarded && !taken.as_ref().is_err_and(is_moved) {
            timed.done(taken.as_ref().err());
        }
        taken
    }

    /// Takes a snapshot for the leader's own use, which is not admitted, counted or audited. Without `needs_barrier`, it
    /// may be stale.
    pub(in crate::api) async fn leader_snapshot(
        self: &Arc<Self>,
        shard: &ShardRef,
        needs_barrier: bool,
        deadline: Instant,
    ) -> Result<Snapshot, Error> {
        let consistency = if needs_barrier { Consistency::default() } else { Consistency::Stale };
        #[expect(
            clippy::disallowed_methods,
            reason = "each job was admitted, and reads with its caller's grants"
        )]
        let admitted = Admitted::unchecked(Principal::Unrestricted, Policy::until(deadline));
        let taken = self.router.snapshot_with(shard, consistency, &admitted);
        let records = match taken.await {
            Err(error) if error.reason == Reason::NamespaceNotFound => None,
            taken => Some(taken?),
        };
        Ok(Snapshot {
            service: self.clone(),
            context: RequestContext::forwarded(deadline),
            caller: Principal::Unrestricted,
            shard: shard.clone(),
            records,
            group: Mutex::default(),
            absent_budget: ReadBudget::default(),
        })
    }
}

impl Snapshot {
    /// Whether this is a shard.
    pub(in crate::api) fn is_sharded(&self) -> bool {
        !self.shard.is_whole() || self.records.as_ref().is_some_and(|it| it.bounds().is_partial())
    }

    /// The metadata decides only for a shard that its region has not installed yet.
    fn sharding(&self) -> Sharding {
        let installed = self.records.as_ref().map(|it| it.bounds().sharding).unwrap_or_default();
        if self.shard.is_whole() || installed != Sharding::default() {
            return installed;
        }
        self.shard
            .row(&self.service.namespaces.tables())
            .map(|row| row.sharding())
            .unwrap_or_default()
    }

    /// Checks that a key, or the keys with a prefix, are in the job's group and in this shard.
    fn check_place(&self, key: &[u8], is_prefix: bool) -> Result<(), Error> {
        if let Some(group) = &mut *self.group.lock() {
            let (sharding, unit) = (group.sharding, group.sharding.unit());
            if group.key.is_none()
                && !sharding.can_split()
                && (!is_prefix || sharding.number_of_prefix(key).is_some())
            {
                self.adopt(group, key)?;
            }
            let is_inside = |first: &Bytes| {
                sharding.together(first, key)
                    && (!is_prefix || sharding.holds_range(key, prefix_end(key).as_deref()))
            };
            group.is_left |= !group.key.as_ref().is_some_and(is_inside);
            if group.is_left && group.is_binding {
                if is_prefix && key.is_empty() {
                    let text = format!(
                        "in a sharded namespace, a script or MULTI must stay in one {unit}, but a command such as DBSIZE, FLUSHDB or KEYS * uses all keys: send that command by itself"
                    );
                    return Err(Error::invalid("key", text).kind(Kind::CrossGroup));
                }
                let Some(first) = &group.key else {
                    let text = format!(
                        "in a sharded namespace, a script or MULTI must stay in one {unit}: name one of its keys, as in KEYS[1], and begin a pattern with that key's hash tag"
                    );
                    return Err(Error::invalid("key", text).kind(Kind::CrossGroup));
                };
                let keys =
                    crossing_range(sharding, first, &KeyRange::prefix(key)).filter(|_| is_prefix);
                let (one, other) =
                    keys.unwrap_or_else(|| (first.clone(), Bytes::copy_from_slice(key)));
                return Err(cross_group(sharding, "a script or MULTI", &one, &other));
            }
        }
        let Some(bounds) = self.records.as_ref().map(|it| it.bounds()) else { return Ok(()) };
        let is_spread = is_prefix && bounds.sharding.number_of_prefix(key).is_none();
        if is_spread { Ok(()) } else { bounds.check_key(key) }
    }

    /// Gives a job without keys the group of the first key that it uses. If another shard has that, the job must run there.
    fn adopt(&self, group: &mut Group, key: &[u8]) -> Result<(), Error> {
        let number = group.sharding.shard_number(key);
        if self.records.as_ref().is_some_and(|it| it.bounds().number != number) {
            return Err(in_other_shard(number));
        }
        group.key = Some(Bytes::copy_from_slice(key));
        Ok(())
    }

    /// For a namespace that does not exist, whether a first write would create it as strong.
    pub(crate) fn is_strong(&self) -> bool {
        match &self.records {
            Some(records) => records.is_strong(),
            None => self.service.namespaces.tables().mode_of_new(self.shard.name()) == Mode::Strong,
        }
    }

    /// Fails with `WRONG_MODE` unless the namespace offers this level. The error has `needs_strong`
    /// if no policy would help.
    pub(crate) fn require(&self, needs: Needs) -> Result<(), Error> {
        if self.offers(needs) {
            return Ok(());
        }
        let error = Error::new(Reason::WrongMode, "").with("namespace", self.shard.name());
        Err(if needs == Needs::Strong { error.with("needs_strong", true) } else { error })
    }

    /// The namespace's default time to live.
    pub(crate) fn default_ttl_ms(&self) -> Option<i64> {
        let tables = self.service.namespaces.tables();
        let ttl_ms = self.shard.row(&tables)?.policies.as_ref()?.ttl_ms;
        (ttl_ms > 0).then_some(ttl_ms)
    }

    fn check(
        &self,
        operation: Operation,
        prefix: &[u8],
    ) -> Result<Option<&region::Snapshot>, Error> {
        let call = operation.on(self.shard.name()).prefix(prefix);
        self.service.access.check(&self.context, &self.caller, &call)?;
        self.check_place(prefix, operation == Operation::Scan)?;
        Ok(self.records.as_ref())
    }

    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<Record>, Error> {
        check_key(key, LARGEST_KEY.as_bytes())?;
        let records = self.check(Operation::Get, key)?;
        let found = records.map_or(Ok(None), |records| records.get(key))?;
        Ok(found.inspect(|_| self.service.note_reads(self.shard.name(), [key])))
    }

    /// Checks the grant to read a key.
    pub(crate) fn check_read(&self, key: &[u8]) -> Result<(), Error> {
        self.check(Operation::Get, key).map(drop)
    }

    /// A row of a collection. The caller's grant was checked when it read the header.
    pub(crate) fn row(&self, owner: &[u8], subkey: &[u8]) -> Result<Option<Record>, Error> {
        self.records.as_ref().map_or(Ok(None), |records| records.row(owner, subkey))
    }

    /// Like [`Snapshot::row`], for the subkeys and values in a range.
    pub(crate) fn rows(
        &self,
        owner: &[u8],
        subkeys: &Range<Bytes>,
        is_reverse: bool,
    ) -> Entries<'_, Error> {
        let rows = self.records.as_ref().map(|it| it.visible_rows(owner, subkeys, is_reverse));
        Box::new(rows.into_iter().flatten())
    }

    /// The records whose keys start with `prefix`, from a key that has it too.
    pub(crate) fn scan(&self, prefix: &[u8], from: &Bytes) -> Result<Entries<'_, Error>, Error> {
        Ok(match self.check(Operation::Scan, prefix)? {
            Some(records) => {
                records.scan(&KeyRange { start: from.clone(), ..KeyRange::prefix(prefix) })
            }
            None => Box::new(std::iter::empty()),
        })
    }

    /// The first key that is at least `from`.
    pub(crate) fn seek(&self, from: &[u8]) -> Result<Option<Bytes>, Error> {
        let keys = KeyRange::from(Bytes::copy_from_slice(from));
        let first = self.check(Operation::Scan, &[])?.and_then(|it| it.scan(&keys).next());
        Ok(first.transpose()?.map(|(key, _)| key))
    }

    /// The number of keys. In a strong namespace, it includes expired ones that are about to be removed.
    pub(crate) fn count(&self) -> Result<u64, Error> {
        self.check(Operation::Scan, &[])?.map_or(Ok(0), region::Snapshot::count)
    }

    /// Records the state of a key for `WATCH`. `None` if the namespace does not exist.
    pub(crate) fn mark(&self, key: &[u8]) -> Result<Option<KeyMark>, Error> {
        check_key(key, LARGEST_KEY.as_bytes())?;
        self.check(Operation::Get, key)?.map(|records| records.mark(key)).transpose()
    }

    /// Checks the grant, the sizes and the key of a put or delete without making it.
    pub(crate) fn check_write(&self, write: Write) -> Result<(), Error> {
        let op =
            self.service.checked_write(&self.context, &self.caller, self.shard.name(), write)?;
        self.check_place(&op.key, false)?;
        let checked = self.records.as_ref().map_or(Ok(()), |records| records.check_write(&op));
        checked.map_err(|error| error.with("namespace", self.shard.name()))
    }
}
