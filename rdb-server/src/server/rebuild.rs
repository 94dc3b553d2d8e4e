//! Rebuilds a corrupt store from the other replicas. Only `rdb-server` does this, because it restarts the process.
//!
//! ```text
//! corruption ──> restart ──> hand over the store's writes ──> move its files away ──> join with --store-id auto --replace
//! ```
//!
//! # Invariants
//!
//! - The rebuilt store has a new id, so it never votes on what it has forgotten, and reuses no sequence number.
//! - No file moves before [`Salvager::hand_over`] has succeeded, and none is deleted.
//! - Once `REBUILT` names a store, every later start completes its replacement.
//! - A store that can still run stops only while the cluster can do without it, and resumes if the rebuild is impossible.

use super::{Progress, StartError, Store, listen};
use crate::cluster::roster::is_wildcard;
use crate::config::{AUTO_STORE_ID, Config, Rebuild};
use crate::frontend::{candidate, grpc::join_client, http};
use crate::side_files::{former_ids, known_corruption, load, save, update_corruption};
use crate::store::joining::SendJoin;
use crate::store::salvage::{HandedOver, Obstacle, Salvager};
use arc_swap::ArcSwap;
use futures::future::BoxFuture;
use rdb_proto::raft::salvage::Stage;
use rdb_proto::raft::{Inventory, Member, Rebuilt};
use rdb_raft::transport::tcp::{Dial, Tcp, TcpWithTls};
use rdb_region::inventory::{self, Remains, store_of};
use rdb_runtime::disk_space::{held_bytes, kept_bytes};
use rdb_runtime::tasks::in_place;
use rdb_storage::{
    CandidateDir, DataDir, DataDirError, Family, JournalMark, ReadOnlyDatabase, Reserve,
    ReserveFile, SideFile, StorageError, View,
};
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// How often a running store asks whether it may stop for a rebuild.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// A store that can still run resumes after trying for this long, because a quorum may need it.
const RESUME_AFTER: Duration = Duration::from_secs(10);
/// How long it then runs before it tries again.
const BACKOFF: Duration = Duration::from_secs(10 * 60);
/// With the files of this many former stores, the disk is taken to be failing.
const MAX_KEPT: usize = 3;

/// The reason for a rebuild.
pub struct Cause {
    /// The error that reported the corruption.
    pub error: String,
    /// Whether the store can never run with it.
    pub is_fatal: bool,
}

impl Cause {
    /// The cause, if a store has stopped because of corruption. Raft keeps only the text of a storage error.
    pub fn of_failure(why: &str) -> Option<Cause> {
        why.contains("stored data is corrupt")
            .then(|| Cause { error: why.to_owned(), is_fatal: true })
    }

    /// The cause, if a store cannot start because of corruption.
    pub fn of_start(error: &StartError) -> Option<Cause> {
        let is_corrupt = match error {
            StartError::Storage(StorageError::Io { detail, .. })
                if detail.contains("No such file") =>
            {
                true
            }
            StartError::Storage(error) => error.is_bad_read(),
            StartError::DataDir(error) => matches!(error, DataDirError::Damaged { .. }),
            StartError::Listen { .. } | StartError::Disk(_) => false,
        };
        is_corrupt.then(|| Cause { error: error.to_string(), is_fatal: true })
    }

    /// Leaves the cause for the next process. Returns whether that will try a rebuild.
    pub fn save(&self, config: &Config) -> bool {
        let record = |known: &mut rdb_proto::raft::KnownCorruption| {
            (known.restarted_for, known.is_fatal) = (self.error.clone(), self.is_fatal)
        };
        config.storage.rebuild != Rebuild::Off
            && update_corruption(&config.store.data_dir, record).is_ok()
    }

    /// The error without its advice, which is for an operator who has to act.
    fn summary(&self) -> &str {
        self.error.split("; rdb-server rebuilds").next().unwrap_or_default()
    }
}

/// Lets the configuration of a former store start its successor.
pub fn follow_id(config: &mut Config) {
    if former_ids(&config.store.data_dir).contains(&config.store.id) {
        // It may come from the former id's entry in `--peer`.
        let address = config.advertised_addr();
        if address != config.store.addr.to_string() {
            config.store.advertise_addr = Some(address);
        }
        config.store.id = AUTO_STORE_ID;
    }
}

/// The configuration and the address with which an empty directory joins, if it replaces a corrupt store.
pub(super) fn as_successor(mut config: Config, mut address: String) -> (Config, String) {
    if let Some(Rebuilt { join, replaced: Some(row), .. }) =
        load(SideFile::REBUILT, &config.store.data_dir)
    {
        let (cluster, member) = (&mut config.cluster, row.member.unwrap_or_default());
        cluster.join.extend(join);
        (cluster.bootstrap_expect, cluster.replace, cluster.non_voting) =
            (None, Some(member.store_id as u16), row.non_voting);
        config.store.zone.get_or_insert(row.zone);
        if is_wildcard(&address) {
            address = member.address;
        }
    }
    (config, address)
}

/// Continues from the previous process. Returns the cause, if that has restarted for a rebuild.
pub fn resume(config: &Config) -> Result<Option<Cause>, StartError> {
    let path = &config.store.data_dir;
    let interrupted = || load::<Rebuilt>(SideFile::REBUILT, path).filter(|it| it.is_moving);
    if interrupted().is_some() {
        let _lock = CandidateDir::open(path)?;
        interrupted().map(|rebuilt| move_files(path, rebuilt)).transpose()?;
    }
    let known = known_corruption(path);
    if known.restarted_for.is_empty() {
        return Ok(None);
    }
    let _lock = CandidateDir::open(path)?;
    update_corruption(path, |it| it.restarted_for.clear())?;
    Ok(Some(Cause { error: known.restarted_for, is_fatal: known.is_fatal }))
}

fn move_files(path: &Path, rebuilt: Rebuilt) -> Result<(), DataDirError> {
    DataDir::keep_corrupt_files(path, rebuilt.former_ids.last().copied().unwrap_or(0))?;
    save(SideFile::REBUILT, path, &Rebuilt { is_moving: false, ..rebuilt })
}

/// Empties the data directory of a stopped store, so that its next start replaces it. Serves the HTTP probes meanwhile.
///
/// # Errors
/// The store cannot be rebuilt. The text gives the reason and the choices.
pub fn prepare<'a>(
    config: &'a Config,
    cause: &'a Cause,
    progress: &'a watch::Sender<Progress>,
) -> BoxFuture<'a, Result<(), StartError>> {
    Box::pin(async move {
        let path = &config.store.data_dir;
        let _lock = CandidateDir::open(path)?;
        let Some(remains) =
            (config.storage.rebuild != Rebuild::Off).then(|| read_remains(config)).flatten()
        else {
            return Err(StartError::Disk(cause.error.clone()));
        };
        let (me, mut config) = (store_of(&remains.inventory), config.clone());
        config.store.id = me as u16;
        let (tls, stop) =
            (crate::security::load(&config).map_err(StartError::Disk)?, CancellationToken::new());
        let send = sender(tls.clone());
        let listener = listen(config.store.http_addr, "store.http_addr", "http-addr").await?;
        let (live, routes) = (
            Arc::new(ArcSwap::from_pointee(config.clone())),
            candidate::http_routes(progress.subscribe(), config.auth.insecure),
        );
        let mut salvager = Salvager {
            send: &send,
            addresses: addresses(&config, &remains.inventory),
            remains: &remains,
        };
        let ((), result) =
            tokio::join!(http::serve(listener, live, tls, routes, stop.clone()), async {
                let _stop = stop.drop_guard();
                hand_over(&config, cause, &mut salvager, progress).await
            });
        let HandedOver { store, entries, lost } = match result {
            Ok(handed_over) => handed_over,
            Err(why) => {
                let text = format!(
                    "store {me} cannot rebuild itself: {why}. The cause: {}",
                    cause.summary()
                );
                let _ = salvager.ask(Stage::GivenUp, &text, Vec::new()).await;
                return Err(StartError::Disk(text));
            }
        };
        // An earlier forced attempt may have skipped writes.
        let loss = if lost.is_empty() && config.storage.rebuild != Rebuild::Force {
            "no write is lost"
        } else {
            "eventual writes that only it held may be lost"
        };
        let kept = DataDir::corrupt_path(path, me);
        let text = format!(
            "store {me} rebuilds itself under a new id, and {loss}. Its old files stay in {}. The cause: {}",
            kept.display(),
            cause.summary()
        );
        tracing::warn!(salvaged_writes = entries, lost_in = ?lost, "{text}");
        let _ = salvager.ask(Stage::Rebuilding, &text, Vec::new()).await;

        let mut former_ids =
            load::<Rebuilt>(SideFile::REBUILT, path).unwrap_or_default().former_ids;
        former_ids.push(me);
        let rebuilt = Rebuilt {
            former_ids,
            join: salvager.addresses,
            replaced: Some(store),
            is_moving: true,
        };
        drop(remains);
        save(SideFile::REBUILT, path, &rebuilt)?;
        Ok(move_files(path, rebuilt)?)
    })
}

async fn hand_over(
    config: &Config,
    cause: &Cause,
    salvager: &mut Salvager<'_>,
    progress: &watch::Sender<Progress>,
) -> Result<HandedOver, String> {
    let (began, mut logged_at) = (Instant::now(), None::<Instant>);
    if !salvager.addresses.is_empty() {
        progress
            .send_modify(|it| it.why = "it is corrupt, and is handing over its writes".to_owned());
    }
    loop {
        match salvager.hand_over(cause.summary(), config.storage.rebuild == Rebuild::Force).await {
            Ok(handed_over) => return check_machine(config).map(|()| handed_over),
            Err(Obstacle::Temporary(why)) if cause.is_fatal || began.elapsed() < RESUME_AFTER => {
                if logged_at.is_none_or(|at| at.elapsed() > RESUME_AFTER) {
                    logged_at = Some(Instant::now());
                    tracing::warn!(
                        why,
                        error = cause.summary(),
                        "this store is corrupt, and waits to rebuild itself. Start any stopped stores. If most voters are corrupt, they wait for each other: stop all stores, then run `rdb-server --recover` on an intact one, or restore a backup"
                    );
                }
                progress.send_modify(|it| {
                    it.why = format!("it is corrupt, and waits to rebuild itself: {why}")
                });
                sleep(RETRY_INTERVAL).await;
            }
            Err(Obstacle::Temporary(why) | Obstacle::Permanent(why)) => return Err(why),
        }
    }
}

/// The checks of a running store that need no other. Returns its inventory.
fn check_running_store(config: &Config, is_backing_off: bool) -> Result<Inventory, String> {
    if config.storage.rebuild == Rebuild::Off {
        return Err("storage.rebuild is off".to_owned());
    }
    check_machine(config)?;
    if is_backing_off {
        return Err("its last attempt has failed, and its log says why".to_owned());
    }
    let inventory = load(SideFile::INVENTORY, &config.store.data_dir);
    inventory.ok_or_else(|| "its data directory has no journal yet".to_owned())
}

/// Checks that a successor could start here.
fn check_machine(config: &Config) -> Result<(), String> {
    let path = &config.store.data_dir;
    if config.storage.rebuild == Rebuild::Force {
        return Ok(());
    }
    if former_ids(path)
        .into_iter()
        .filter(|id| DataDir::corrupt_path(path, (*id).into()).exists())
        .count()
        >= MAX_KEPT
    {
        return Err(format!(
            "it has done so {MAX_KEPT} times, so the disk may be failing. Replace the disk, or delete the corrupt-* directories"
        ));
    }
    if rdb_storage::io_watch::fails_new_reads(path) {
        return Err("its disk cannot read a new file either. Repair or replace the disk".to_owned());
    }
    let reserve = ReserveFile::new(path);
    let Some(space) = reserve.space() else { return Ok(()) };
    // A replica holds its snapshot and the installed data at once, and fetches none while its disk counts as full.
    let kept = kept_bytes(config.storage.reserve.as_bytes(), space.total_bytes);
    let needed = 2 * DataDir::database_bytes(path) + kept + held_bytes(kept);
    match space.free_bytes + reserve.held_bytes() {
        free if free >= needed => Ok(()),
        free => Err(format!(
            "it needs {} MiB beside its old files, and {} MiB are free. Free disk space, or start it once with --rebuild force and delete the corrupt-* directory",
            needed.div_ceil(1 << 20),
            free >> 20
        )),
    }
}

/// Reads the newer of the saved inventory and RocksDB's files, and then the journal.
fn read_remains(config: &Config) -> Option<Remains> {
    let path = &config.store.data_dir;
    let saved = load::<Inventory>(SideFile::INVENTORY, path);
    let member = saved.as_ref().and_then(|it| it.member.clone()).or_else(|| {
        let identity = DataDir::read_identity(path)?;
        Some(Member {
            store_id: identity.store_id,
            store_uuid: identity.store_uuid.to_string(),
            address: String::new(),
        })
    });
    let member = member
        .filter(|it| [AUTO_STORE_ID.into(), it.store_id].contains(&config.store.id.into()))?;
    let base =
        ReadOnlyDatabase::open(path, &[Family::Region, Family::Conflicts, Family::OriginLog]).ok();
    let flushed =
        base.as_ref().and_then(|base| inventory::take(base, member, base.journal_mark()?).ok());
    let inventory = flushed.into_iter().chain(saved).max_by_key(|it| it.journal_record)?;
    let mark = JournalMark { salt: inventory.journal_salt, record: inventory.journal_record };
    // Tables without their manifest cannot show which writes there were, but can supply their entries.
    let base = base.or_else(|| ReadOnlyDatabase::open_tables(path, &[Family::OriginLog]).ok());
    let mut remains = Remains::new(inventory, base.map(|it| Arc::new(it) as Arc<dyn View>));
    DataDir::salvage_journal(path, mark, &mut |part| remains.add(part));
    Some(remains)
}

fn sender(tls: Option<Arc<rdb_tls::Tls>>) -> SendJoin {
    join_client(tls.map_or(Arc::new(Tcp) as Arc<dyn Dial>, |tls| Arc::new(TcpWithTls(tls))))
}

/// Where the other members may be. Empty if there are none.
fn addresses(config: &Config, inventory: &Inventory) -> Vec<String> {
    let mut addresses = BTreeSet::new();
    for member in inventory.members.iter().filter(|it| it.store_id != store_of(inventory)) {
        addresses.extend(config.cluster.peers.get(&(member.store_id as u16)));
        addresses.extend(config.cluster.join.iter().chain([&member.address]));
    }
    addresses.into_iter().cloned().collect()
}

impl Store {
    /// Resolves when this store is corrupt, and the cluster can do without it. `has_tried` delays that.
    #[doc(hidden)]
    pub fn rebuild_due(&self, has_tried: bool) -> BoxFuture<'_, Cause> {
        Box::pin(async move {
            let (core, mut logged) = (self.front_ends.core(), String::new());
            let (obstacle, began) = (&core.manager().context().rebuild_obstacle, Instant::now());
            loop {
                sleep(POLL_INTERVAL).await;
                let lasting =
                    core.manager().peers().iter().find_map(|it| it.corruption().lasting());
                let Some(error) = lasting else {
                    obstacle.lock().clear();
                    continue;
                };
                let config = core.config().load_full();
                let is_backing_off = has_tried && began.elapsed() < BACKOFF;
                let inventory = in_place(true, || check_running_store(&config, is_backing_off));
                *obstacle.lock() = inventory.as_ref().err().cloned().unwrap_or_default();
                match async { self.ask_to_stop(&config, inventory?).await }.await {
                    Ok(()) => return Cause { error, is_fatal: false },
                    Err(why) if why != logged => {
                        tracing::warn!(why, "this store is corrupt, and cannot rebuild itself now");
                        logged = why;
                    }
                    Err(_) => {}
                }
            }
        })
    }

    async fn ask_to_stop(&self, config: &Config, inventory: Inventory) -> Result<(), String> {
        let (send, addresses) = (sender(self.front_ends.tls()), addresses(config, &inventory));
        let mut salvager =
            Salvager { send: &send, addresses, remains: &Remains::new(inventory, None) };
        match salvager.ask(Stage::Running, "", Vec::new()).await {
            Ok(_) => Ok(()),
            Err(Obstacle::Temporary(why)) => Err(why),
            Err(Obstacle::Permanent(why)) => {
                self.front_ends.core().manager().context().rebuild_obstacle.lock().clone_from(&why);
                Err(why)
            }
        }
    }
}
