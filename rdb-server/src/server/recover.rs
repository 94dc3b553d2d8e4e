//! The steps of `rdb-server --recover`: what each checks, and what it tells the operator.
//!
//! With several survivors, the operator runs it on each to add a report to the file, and then on each with `--yes`.
//!
//! Invariant: a step that is refused changes no data directory.

use super::StartError;
use super::offline::StoppedStore;
use super::survivors::Survivors;
use crate::store::recovery::Recovery;
use rdb_diagnostics::events::store_list;
use rdb_proto::raft::recover_cluster::Held;
use rdb_proto::raft::{NamespaceRow, SurvivorReport};
use rdb_region::meta::shards;
use rdb_region::recovery::shape;
use rdb_runtime::clock::{PhysicalClock, SystemClock};
use rdb_storage::DataDir;
use rdb_types::RegionId;
use std::fmt::Write;
use std::ops::Bound;
use std::path::Path;

impl StoppedStore {
    /// Makes the store the only member of a new cluster, and returns that cluster's id. Fails if a namespace has no replica here.
    pub async fn recover(&self) -> Result<String, StartError> {
        self.recover_alone(false).await
    }

    /// Like [`StoppedStore::recover`]. With `accept_lost`, it empties the namespaces that have no replica here.
    pub async fn recover_alone(&self, accept_lost: bool) -> Result<String, StartError> {
        self.check_resumes(ALONE_INTERRUPTED)?;
        let recovery = self.disk.plan(vec![self.disk.describe().await?])?;
        check_lost(&recovery, accept_lost)?;
        let id = uuid::Uuid::new_v4();
        self.carry_out(&recovery, id, SystemClock::new().unix_ms(), ALONE_INTERRUPTED).await?;
        Ok(id.to_string())
    }

    /// Adds this store's report to the file of survivors. Returns a description of the recovery that the file now stands for.
    pub async fn add_to_survivors(&self, path: &Path) -> Result<String, StartError> {
        let mut file = Survivors::open(path)?;
        let (report, me) = (self.disk.describe().await?, self.disk.me);
        if report.cluster_id == file.cluster_id().to_string() {
            return Ok(recovered(&file, me.get().into()));
        }
        check_belongs(&file, &report)?;
        if !file.contents.is_final {
            self.check_resumes(&interrupted_with(&file))?;
            file.add(report, SystemClock::new().unix_ms())?;
        }
        let recovery = self.disk.plan(file.contents.reports.clone())?;
        let next = match file.contents.is_final {
            true => {
                "The recovery has begun. Run this command with --yes on each survivor that is not recovered yet."
            }
            false => {
                "No data was changed. Take the file to each other survivor and run the same command there. When it lists them all, take that last copy to each again and add --yes."
            }
        };
        Ok(format!("{}{next}\n", describe(&recovery)))
    }

    /// Carries out this store's part of the recovery that the file stands for. Returns what to do next.
    pub async fn recover_with_survivors(
        &self,
        path: &Path,
        accept_lost: bool,
    ) -> Result<String, StartError> {
        let mut file = Survivors::open(path)?;
        let (report, id) = (self.disk.describe().await?, file.cluster_id());
        let me = report.store_id;
        if report.cluster_id == id.to_string() {
            return Ok(recovered(&file, me));
        }
        check_belongs(&file, &report)?;
        let Some(reported) = file.report_of(me).filter(|_| file.contents.reports.len() > 1) else {
            return Err(refused(
                "the file must list this store and the other survivors first: run the command without --yes on each. For a single survivor, leave --survivors out".to_owned(),
            ));
        };
        let recovery = self.disk.plan(file.contents.reports.clone())?;
        let interrupted = interrupted_with(&file);
        self.check_resumes(&interrupted)?;
        if self.disk.rejection()? != interrupted {
            check_unchanged(&file, &recovery, reported, &report, accept_lost)?;
            check_lost(&recovery, accept_lost)?;
        }
        file.finalize()?;
        self.carry_out(&recovery, id, file.contents.begun_unix_ms, &interrupted).await?;
        Ok(describe(&recovery) + &recovered(&file, me) + &self.how_to_undo())
    }

    /// The mark of a recovery that did not finish. Releases store it only as text.
    pub(super) fn interruption(&self) -> Result<Option<String>, StartError> {
        let mark = self.disk.rejection()?;
        Ok((mark == ALONE_INTERRUPTED || mark.starts_with(INTERRUPTED_AS)).then_some(mark))
    }

    /// Refuses to begin a recovery in the middle of another, whose new terms would make stale replicas the sources. Without a
    /// checkpoint, that may be the only way left.
    fn check_resumes(&self, own_mark: &str) -> Result<(), StartError> {
        let can_undo = DataDir::last_checkpoint(self.data_dir.path()).is_some();
        match self.interruption()? {
            Some(mark) if mark != own_mark && can_undo => Err(refused(format!(
                "{mark}. To begin another recovery, first run `rdb-server --recover --undo`"
            ))),
            _ => Ok(()),
        }
    }
}

const INTERRUPTED_AS: &str = "the recovery of this data directory as cluster";

fn interrupted_with(file: &Survivors) -> String {
    format!(
        "{INTERRUPTED_AS} {} was interrupted: run `rdb-server --recover --survivors FILE --yes` again, with the same file",
        file.cluster_id()
    )
}

const ALONE_INTERRUPTED: &str =
    "a recovery of this data directory was interrupted: run `rdb-server --recover` again";

pub(super) fn refused(why: String) -> StartError {
    StartError::Disk(format!("nothing was changed: {why}"))
}

fn check_belongs(file: &Survivors, report: &SurvivorReport) -> Result<(), StartError> {
    let (me, cluster) = (report.store_id, &report.cluster_id);
    match file.contents.reports.first() {
        Some(first) if first.cluster_id != *cluster => Err(refused(format!(
            "the file is about cluster {}, and store {me} belongs to cluster {cluster}. If a store was recovered by mistake, run `rdb-server --recover --undo` on it first",
            first.cluster_id
        ))),
        _ if file.contents.is_final && file.report_of(me).is_none() => Err(refused(format!(
            "the recovery has begun without store {me}. Keep it stopped: `flaredb member unreplicated` lists the eventual writes that only it may hold. To read its other data, recover it alone and start it with --separate-from {cluster}. If another copy of the file lists it, a store was recovered with an outdated one: run `rdb-server --recover --undo` there, and use the complete file everywhere"
        ))),
        _ => Ok(()),
    }
}

/// Checks that the plan still fits a store that may have run since its report.
fn check_unchanged(
    file: &Survivors,
    recovery: &Recovery,
    reported: &SurvivorReport,
    now: &SurvivorReport,
    accept_lost: bool,
) -> Result<(), StartError> {
    let me = now.store_id;
    let overtaken = now.replicas.iter().filter_map(|replica| {
        let id = RegionId(replica.descriptor.as_ref()?.id);
        let (region, end) =
            (recovery.plan.regions.get(&id)?, (replica.last_term, replica.last_index));
        // The meta region is rebuilt from the report, even on its source.
        let keeps_log = id != RegionId::META && u32::from(region.source().get()) == me;
        (!keeps_log && end > region.log_end).then_some(id)
    });
    let (overtaken, has_same_shape) = (overtaken.count() > 0, shape(reported) == shape(now));
    let why = match (file.contents.is_final, has_same_shape) {
        (_, true) if !overtaken => return Ok(()),
        (false, _) => "Run the command without --yes to update the file, and use only that copy",
        (true, true) if accept_lost => return Ok(()),
        (true, true) => {
            "It has newer strong writes than the recovery keeps. Pass --accept-lost to discard them"
        }
        (true, false) => {
            "Its regions or namespaces have changed, so it cannot take part. Recover it alone, start it with --separate-from and its present cluster id, and back that up"
        }
    };
    Err(refused(format!("store {me} has run since its report. {why}")))
}

fn check_lost(recovery: &Recovery, accept_lost: bool) -> Result<(), StartError> {
    if accept_lost || recovery.plan.lost.is_empty() {
        return Ok(());
    }
    Err(refused(format!(
        "these namespaces have no surviving replica: {}. Add a store that holds them with --survivors, or pass --accept-lost to empty them",
        lost_names(recovery)
    )))
}

pub(super) fn lost_names(recovery: &Recovery) -> String {
    Vec::from_iter(recovery.plan.lost.iter().map(name_with_range)).join(", ")
}

fn name_with_range(row: &NamespaceRow) -> String {
    let range = row.shard.as_ref().map(|it| match it.slots() {
        Some(slots) => format!(" slots {}-{}", slots.start(), slots.end()),
        None => format!(" [{}..{})", it.start.escape_ascii(), it.end.escape_ascii()),
    });
    format!("{}{}", row.name, range.unwrap_or_default())
}

fn describe(recovery: &Recovery) -> String {
    let Recovery { reports, tables, plan } = recovery;
    let survivors = Vec::from_iter(reports.iter().map(|report| report.store_id));
    let mut text = format!("The file lists {}. The recovery takes:\n", store_list(&survivors));
    let held = plan.held(tables);
    for row in tables.namespaces.values().filter(|row| !row.deleted) {
        let mut regions = match held.get(&row.id).filter(|held| held.region_id != 0) {
            Some(held) => vec![RegionId(held.region_id)],
            None => vec![rdb_region::placement::own_region(row)],
        };
        let is_further = |it: &&Held| {
            it.id != row.id && it.shard.as_ref().is_some_and(|it| it.root_id == row.id)
        };
        regions.extend(held.values().filter(is_further).map(|it| RegionId(it.region_id)));
        for (id, region) in regions.iter().filter_map(|id| plan.regions.get_key_value(id)) {
            let mut shards =
                held.values().filter(|it| it.region_id == id.0).flat_map(|it| &it.shard);
            let shard = shards.find(|it| it.root_id == row.id).cloned();
            let name = name_with_range(&NamespaceRow { shard, ..row.clone() });
            let (source, left) = (region.source(), region.stores.len());
            let _ = writeln!(text, "  {name} from store {source} (surviving replicas: {left})");
        }
    }
    for row in &plan.lost {
        let old = tables.last_shard(row.id, Bound::Included(shards::position(row)), |it| {
            !shards::is_pending(it)
        });
        let stores = tables.holders(rdb_region::placement::own_region(old.unwrap_or(row)));
        let _ =
            writeln!(text, "  {} is LOST: it was on {}", name_with_range(row), store_list(stores));
    }
    let members = tables.stores.keys().map(|store| u32::from(store.get()));
    let others = Vec::from_iter(members.filter(|store| !survivors.contains(store)));
    if !others.is_empty() {
        let _ = writeln!(
            text,
            "It removes {} for good, with the writes that no survivor has. The survivors' eventual writes are merged.",
            store_list(others)
        );
    }
    text
}

fn recovered(file: &Survivors, me: u32) -> String {
    let others = file.contents.reports.iter().map(|it| it.store_id).filter(|id| *id != me);
    format!(
        "Store {me} is now a member of cluster {}. Unless that is done, run the same command with this file on {}. Then start them all as before, and restart their clients.\n",
        file.cluster_id(),
        store_list(others)
    )
}
