//! Routes key requests to their regions and combines the results and receipts.
//!
//! A request uses one barrier for all its reads, and one queue entry for all its writes to a region. [`route`]
//! checks the mode and epoch, [`scan`] and [`pages`] serve scans, [`snapshot`] reads of several keys, [`watch`] watches,
//! and [`mod@write`] writes. [`absent`] answers writes that need no namespace.
//! The router is protocol-neutral and expects decoded, validated requests.

mod absent;
mod pages;
mod route;
mod scan;
mod snapshot;
pub(crate) mod watch;
mod write;

pub(crate) use pages::{PageTimeout, Pages};
pub(crate) use snapshot::{KeyMark, Snapshot};

use crate::namespace::Namespaces;
use crate::peer::Peer;
use crate::peer::admission::AdmissionLimiter;
use crate::peer_manager::PeerManager;
use bytes::Bytes;
use rdb_proto::convert;
use rdb_proto::kv::{self, Consistency, Receipt};
use rdb_proto::raft::{NamespaceRow, write_result::Applied};
use rdb_region::session::{self, LocalState, SessionToken, Verdict};
use rdb_region::state::Summary;
use rdb_runtime::error::{Error, Outcome};
use rdb_runtime::prefetch::{Readers, prefetch};
use rdb_types::{GlobalKey, Mode, NamespaceId, Reason, Record, RegionId, StoreId, VersionVector};
use route::{EPOCH_WAIT, Route, look, not_strong, placed, reach, resolve_route, time_of};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

/// The staleness bound when it is unknown: no leader has been heard from since startup.
pub(crate) const STALENESS_UNKNOWN_MS: u64 = u64::MAX;

/// One read.
#[derive(Clone, Debug)]
pub struct Read {
    /// The user's key.
    pub key: Bytes,
    /// Consistency and session options.
    pub options: kv::ReadOptions,
}

/// The result of a read.
#[derive(Clone, Debug)]
pub struct Found {
    /// The record, unless absent or expired.
    pub record: Option<Record>,
    /// The response metadata.
    pub receipt: Receipt,
}

/// The result of a write.
#[derive(Clone, Debug)]
pub struct Written {
    /// The result from the state machine.
    pub applied: Applied,
    /// The response metadata.
    pub receipt: Receipt,
}

/// The parameters of a scan. Bounds are user keys.
#[derive(Clone, Debug, Default)]
pub struct ScanSpec {
    /// Inclusive.
    pub start: Bytes,
    /// Exclusive; `None`: the end of the namespace.
    pub end: Option<Bytes>,
    /// Maximum number of entries, or 0 for no limit.
    pub limit: usize,
    /// Scan in descending key order.
    pub reverse: bool,
    /// Omit the values.
    pub keys_only: bool,
    /// Consistency and session options.
    pub options: kv::ReadOptions,
    /// The longest time that the reader may go without taking a page.
    pub reader_timeout: PageTimeout,
}

/// Routes requests to regions.
#[derive(Clone)]
pub struct Router {
    me: StoreId,
    manager: Arc<PeerManager>,
    namespaces: Namespaces,
    scans: Arc<Semaphore>,
    reads: AdmissionLimiter,
}

/// Maximum attempts of a read whose namespace switches mode while it waits.
const MAX_SWITCHES_PER_READ: usize = 8;
/// Maximum re-reads of a record when other writes become visible during the read.
const MAX_REREADS: usize = 3;
/// The longest that a read waits for this replica to catch up with its session.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// Limit on the value bytes in one response, exceeded by at most one value. A 1 MB request can name keys that hold 100
/// GB.
const MAX_RESPONSE_VALUE_BYTES: usize = 32 << 20;

/// Whether the error says that a region has dropped the namespace.
fn is_gone(error: &Error) -> bool {
    error.reason == Reason::NamespaceNotFound
}

fn response_too_large() -> Error {
    Error::new(
        Reason::Overloaded,
        format!(
            "the requested values exceed {} MiB in total: request the rest separately",
            MAX_RESPONSE_VALUE_BYTES >> 20
        ),
    )
    .with("limit", MAX_RESPONSE_VALUE_BYTES)
}

impl Router {
    /// Creates a router over this store's peers.
    pub fn new(me: StoreId, manager: Arc<PeerManager>, namespaces: Namespaces) -> Router {
        Router {
            me,
            reads: AdmissionLimiter::new(manager.context().max_inflight),
            manager,
            namespaces,
            scans: Arc::new(Semaphore::new(scan::MAX_SCANS)),
        }
    }

    /// The namespace catalog.
    pub fn namespaces(&self) -> &Namespaces {
        &self.namespaces
    }

    /// The current time by this store's clock.
    pub fn unix_ms(&self) -> u64 {
        self.manager.context().clock.unix_ms()
    }

    /// This store's replica of a region.
    ///
    /// # Errors
    /// The region is not open here yet.
    pub fn peer(&self, region: RegionId) -> Result<Arc<Peer>, Error> {
        self.manager.peer(region).ok_or_else(|| {
            Error::new(Reason::NotReady, format!("region {region} is not open here yet; try again"))
        })
    }

    fn peer_of(&self, row: &NamespaceRow, key: &[u8]) -> Result<Arc<Peer>, Error> {
        let global = GlobalKey::new(NamespaceId(row.id), key);
        let peer = self.manager.peer_of_key(global.as_bytes());
        peer.ok_or_else(|| Error::joining().outcome(Outcome::NotApplied))
    }

    fn receipt(&self, place: &Route, token: &SessionToken, staleness_bound_ms: u64) -> Receipt {
        let revision = match place.mode {
            Mode::Strong => token.revision(),
            Mode::Eventual => 0,
        };
        Receipt {
            mode: convert::mode_to_wire(place.mode),
            epoch: place.epoch,
            store_id: u32::from(self.me.get()),
            region_id: place.peer.id().0,
            revision,
            staleness_bound_ms,
            session: token.encode(),
            hidden_version: 0,
        }
    }

    /// Reads keys of one namespace, with one barrier per region. Results are in request order.
    pub async fn read(
        &self,
        namespace: &str,
        reads: Vec<Read>,
        deadline: Instant,
    ) -> Vec<Result<Found, Error>> {
        let key_bytes = reads.iter().map(|read| read.key.len()).sum();
        let _read_permit = match self.reads.take_reads(reads.len(), key_bytes) {
            Ok(slots) => slots,
            Err(error) => return reads.iter().map(|_| Err(error.clone())).collect(),
        };
        let local_only = reads.iter().all(|read| is_stale(&read.options));
        let row = if local_only {
            self.namespaces.find_local(namespace)
        } else {
            self.namespaces.find(namespace, deadline).await
        };
        let row = match row {
            Ok(row) => row,
            Err(error) => {
                let error = Error::without_outcome(error);
                return reads.iter().map(|_| Err(error.clone())).collect();
            }
        };
        let key = |read: &Read| GlobalKey::new(NamespaceId(row.id), &read.key);
        let loaded =
            prefetch(&self.manager.context().engine, &mut reads.iter().map(key), Readers::One);
        loaded.await;
        let mut waits = Waits::until(deadline);
        let (mut answers, mut bytes) = (Vec::with_capacity(reads.len()), 0);
        for read in reads {
            let answer = match bytes < MAX_RESPONSE_VALUE_BYTES {
                true => self.read_one(&row, read, &mut waits).await,
                false => Err(response_too_large()),
            };
            if let Ok(Found { record: Some(record), .. }) = &answer {
                bytes += record.value.len();
            }
            answers.push(answer);
        }
        self.map_recreated_errors(&row, answers, Error::without_outcome, deadline).await
    }

    /// The retryable error that replaces "namespace deleted" if the namespace was recreated without this store's
    /// knowledge. Refreshes the catalog, so a retry finds the new namespace.
    async fn recreated_error(
        &self,
        row: &NamespaceRow,
        gone: bool,
        deadline: Instant,
    ) -> Option<Error> {
        if !gone {
            return None;
        }
        let tables = self.namespaces.refresh(deadline).await.ok()?;
        let now = tables.namespace(&row.name)?;
        (now.id != row.id).then(|| {
            Error::new(
                Reason::NotReady,
                format!(
                    "namespace {:?} was deleted and created again, and this store had not heard of it yet; try again",
                    row.name
                ),
            )
            .with("namespace", &row.name)
            .outcome(Outcome::NotApplied)
        })
    }

    async fn read_one(
        &self,
        row: &NamespaceRow,
        read: Read,
        waits: &mut Waits,
    ) -> Result<Found, Error> {
        let namespace = NamespaceId(row.id);
        let peer = self.peer_of(row, &read.key).map_err(Error::without_outcome)?;
        let (place, settled) = self.settled(peer, row, &read.options, waits).await?;
        let global = GlobalKey::new(namespace, &read.key);
        let peer = &place.peer;
        let now = time_of(&place, namespace);
        let seen = || look(&place, namespace, settled.token.as_ref());
        let mut before = seen();
        let mut again = MAX_REREADS;
        let (stored, mut look) = loop {
            let stored = match place.mode {
                Mode::Strong => peer.stored(global.as_bytes())?,
                Mode::Eventual => peer.own(namespace, global.as_bytes())?,
            };
            // The token and the record must be from the same moment. The token must cover a deletion that was observed,
            // but no later write, which a watch from this token has to deliver.
            let after = seen();
            if after.token == before.token || again == 0 {
                break (stored, after);
            }
            (before, again) = (after, again - 1);
        };
        // The region's summary lags its data, so the record may be newer than the token.
        if let Some(record) = &stored {
            look.token.saw(record, look.since);
        }
        let mut record = stored;
        let hidden = record.take_if(|record| record.tombstone || record.is_expired(now));
        let receipt = Receipt {
            hidden_version: hidden.map_or(0, |hidden| hidden.stamp.0),
            ..self.receipt(&place, &look.token, settled.staleness_ms)
        };
        Ok(Found { record, receipt })
    }

    /// Replaces "namespace deleted" errors with that of [`Self::recreated_error`], if there is one.
    async fn map_recreated_errors<T>(
        &self,
        row: &NamespaceRow,
        mut answers: Vec<Result<T, Error>>,
        said: fn(Error) -> Error,
        deadline: Instant,
    ) -> Vec<Result<T, Error>> {
        let mut refusals = answers.iter().filter_map(|answer| answer.as_ref().err());
        let gone = refusals.any(is_gone);
        if let Some(again) = self.recreated_error(row, gone, deadline).await {
            let refusals = answers.iter_mut().filter_map(|answer| answer.as_mut().err());
            refusals.filter(|error| is_gone(error)).for_each(|error| *error = said(again.clone()));
        }
        answers
    }

    /// Returns the error of [`Self::recreated_error`] if there is one, and otherwise the read's own.
    async fn map_recreated_error(
        &self,
        row: &NamespaceRow,
        error: Error,
        deadline: Instant,
    ) -> Error {
        let again = self.recreated_error(row, is_gone(&error), deadline).await;
        again.map_or(error, Error::without_outcome)
    }

    /// Waits until the region can serve the read locally. Starts over if the mode changes meanwhile.
    async fn settled(
        &self,
        peer: Arc<Peer>,
        row: &NamespaceRow,
        options: &kv::ReadOptions,
        waits: &mut Waits,
    ) -> Result<(Route, ReadBarrier), Error> {
        reach(&peer, NamespaceId(row.id), options.seen_epoch, waits.reach).await;
        let placed = placed(peer, row, options.seen_epoch, waits.deadline).await;
        let mut place = placed.map_err(Error::without_outcome)?;
        for _ in 0..MAX_SWITCHES_PER_READ {
            let settled = self.settle(&place, row, options, waits).await;
            let now = resolve_route(place.peer.clone(), row, options.seen_epoch)
                .map_err(Error::without_outcome)?;
            if (now.mode, now.epoch) == (place.mode, place.epoch) {
                return Ok((now, settled?));
            }
            // The namespace switched mode during the wait. An earlier barrier still holds in the new mode: this store
            // has applied everything that was committed when the read began.
            place = now;
        }
        Err(Error::new(
            Reason::ModeSwitching,
            "the namespace was switched repeatedly while this read waited; retry it",
        )
        .with("namespace", &row.name)
        .with("region", place.peer.id())
        .with("epoch", place.epoch)
        .with("state", place.state()))
    }

    /// Waits until the region can serve the read locally in its current mode.
    async fn settle(
        &self,
        place: &Route,
        row: &NamespaceRow,
        options: &kv::ReadOptions,
        waits: &mut Waits,
    ) -> Result<ReadBarrier, Error> {
        let (peer, namespace) = (&place.peer, NamespaceId(row.id));
        let linearizable = !is_stale(options) && (place.mode == Mode::Strong || place.sealing);
        if linearizable {
            let region = peer.id().0;
            if let std::collections::btree_map::Entry::Vacant(entry) = waits.barriers.entry(region)
            {
                entry.insert(peer.barrier(waits.deadline).await);
            }
            if let Err(error) = &waits.barriers[&region] {
                return Err(error.clone());
            }
        }
        if options.consistency == Consistency::Linearizable as i32 && place.mode == Mode::Eventual {
            return Err(not_strong(
                place,
                row,
                "a linearizable read",
                "read with the default consistency, or use a strong namespace",
            ));
        }
        let token = session::decode_for(peer.cluster(), peer.id(), &options.session)?;
        if let Some(token) = &token {
            let until = waits.deadline.min(Instant::now() + CATCH_UP_TIMEOUT);
            let until = *waits.catch_up.get_or_insert(until);
            self.caught_up(peer, row, token, until).await?;
        }
        // Computed before the data is read: the bound may be too large, but never too small.
        let staleness_ms = match place.mode {
            Mode::Strong if linearizable => 0,
            Mode::Strong => bound_ms(peer.staleness()),
            Mode::Eventual => bound_ms(peer.eventual().staleness(namespace)),
        };
        Ok(ReadBarrier { staleness_ms, token })
    }

    /// Waits, for a bounded time, until a local write to the key would be newer than everything the session has seen.
    /// In a strong namespace the log guarantees this. In an eventual one, quarantined writes are not waited for.
    ///
    /// # Errors
    /// `STALE_REPLICA`: this replica did not catch up in time.
    pub(crate) async fn order_after_session(
        &self,
        namespace: &str,
        key: &[u8],
        session: &[u8],
        deadline: Instant,
    ) -> Result<(), Error> {
        // The write itself reports the namespace error, or creates the namespace.
        let Ok(row) = self.namespaces.find(namespace, deadline).await else {
            return Ok(());
        };
        let place = resolve_route(self.peer_of(&row, key)?, &row, 0)?;
        let token = session::decode_for(place.peer.cluster(), place.peer.id(), session)?;
        let (Mode::Eventual, Some(token)) = (place.mode, token) else {
            return Ok(());
        };
        let until = deadline.min(Instant::now() + CATCH_UP_TIMEOUT);
        match self.caught_up(&place.peer, &row, &token, until).await {
            Err(error) if error.reason != Reason::SessionLost => {
                Err(error.outcome(Outcome::NotApplied))
            }
            _ => Ok(()),
        }
    }

    /// Waits until this replica has caught up with a session.
    async fn caught_up(
        &self,
        peer: &Peer,
        row: &NamespaceRow,
        token: &SessionToken,
        deadline: Instant,
    ) -> Result<(), Error> {
        let namespace = NamespaceId(row.id);
        let mut applied = peer.cell().subscribe();
        let mut batches = peer.eventual().subscribe();
        loop {
            // Read the vector before the log's state: it may be older than that state, but never newer.
            let vector = match peer.cell().with(|summary| {
                let state = summary.namespaces.get(&namespace);
                state.is_some_and(|state| state.mode == Mode::Eventual)
            }) {
                true => peer.eventual().vector(namespace),
                false => VersionVector::new(),
            };
            let refusal = |missing| {
                peer.cell().with(|summary| {
                    let here = here(peer, summary, namespace, &vector);
                    session::not_seen(self.me, here, missing)
                })
            };
            let verdict = peer
                .cell()
                .with(|summary| session::evaluate(token, here(peer, summary, namespace, &vector)));
            let missing = match verdict {
                Verdict::Ready => return Ok(()),
                Verdict::Lost { fresh, writes } => {
                    let fresh = fresh.issued_by(peer.cluster());
                    return Err(session::lost(peer.id(), &row.name, &fresh, writes));
                }
                Verdict::Wait(missing) => missing,
            };
            let changed = async {
                tokio::select! {
                    biased;
                    changed = applied.changed() => changed.is_ok(),
                    changed = batches.changed() => changed.is_ok(),
                }
            };
            if !timeout_at(deadline, changed).await.unwrap_or(false) {
                return Err(refusal(&missing));
            }
        }
    }
}

/// Barriers and deadlines shared by the reads of one request, so that together they wait no longer than one read.
struct Waits {
    /// The barrier result of each region, filled on first use.
    barriers: BTreeMap<u64, Result<u64, Error>>,
    /// The deadline for this replica to learn of a mode change.
    reach: Instant,
    /// The deadline for catching up with sessions, set on first use.
    catch_up: Option<Instant>,
    deadline: Instant,
}

impl Waits {
    fn until(deadline: Instant) -> Waits {
        Waits {
            barriers: BTreeMap::new(),
            reach: deadline.min(Instant::now() + EPOCH_WAIT),
            catch_up: None,
            deadline,
        }
    }
}

/// The result of waiting until a read can be served.
struct ReadBarrier {
    staleness_ms: u64,
    /// The session's token. Everything that it covers is readable here.
    token: Option<SessionToken>,
}

fn bound_ms(age: Option<Duration>) -> u64 {
    age.map_or(STALENESS_UNKNOWN_MS, |age| age.as_millis() as u64 + 1)
}

fn here<'h>(
    peer: &Peer,
    summary: &'h Summary,
    namespace: NamespaceId,
    vector: &'h VersionVector,
) -> LocalState<'h> {
    LocalState {
        region: peer.id(),
        namespace,
        state: summary.namespaces.get(&namespace),
        revision: summary.revision,
        vector,
    }
}

fn is_stale(options: &kv::ReadOptions) -> bool {
    options.consistency == Consistency::Stale as i32
}
