//! The participant's side of a seal: reports what the replica holds and promises to hold exactly the fence.
//!
//! Handles [`AskSealing`] and [`FetchOrigins`]. The leader's side is [`crate::peer::switch`].
//!
//! # Invariants
//!
//! - In a sealing epoch, a response is sent only after the writer has finished and synced all earlier work. That
//!   the replica accepts no more writes is thus as durable as the data it reports.
//! - During a seal, only these requests change the namespace, and never beyond the fence. No participant accepts
//!   writes, so the join of their vectors is constant. A promise therefore holds under any leader without being
//!   persisted.

use super::Shared;
use super::writer::{Job, SealWork};
use bytes::Bytes;
use rdb_proto::convert::{skipped_to_wire, vector, vector_to_wire};
use rdb_proto::raft::{
    AskSealing, FetchOrigins, FetchOriginsReply, SealingReply, peer_request, peer_response,
};
use rdb_raft::transport::Lane;
use rdb_region::eventual::EventualState;
use rdb_region::layout::eventual as layout;
use rdb_runtime::error::Error;
use rdb_storage::{Durability, Family, WriteBatch};
use rdb_types::{Epoch, NamespaceId, Reason, StoreId, VersionVector};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How long to wait for the Raft log to reach the requested epoch.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// The size limit of the entries in one response, which one entry may exceed.
const FETCH_BYTES: usize = 1 << 20;
/// The timeout for fetching entries from another replica.
const TIMEOUT: Duration = Duration::from_secs(1);
/// How long after its last question a leader is taken to be preparing a seal.
const PREPARED_FOR: Duration = Duration::from_secs(1);

/// Whether a leader is waiting for the namespace to drain.
pub(super) fn is_being_prepared(shared: &Shared, namespace: NamespaceId) -> bool {
    shared.seal_asked_at.lock().get(&namespace).is_some_and(|at| at.elapsed() < PREPARED_FOR)
}

/// Handles a sealing request from the region's leader.
pub(super) async fn handle(shared: &Arc<Shared>, ask: AskSealing) -> Result<SealingReply, Error> {
    let (namespace, epoch) = (NamespaceId(ask.namespace_id), Epoch(ask.epoch));
    let fence = vector(&ask.fence)
        .ok_or_else(|| Error::invalid("fence", "it contains an invalid store id"))?;
    wait_for_epoch(shared, namespace, epoch).await?;
    let Some(served) = shared.serving_state(namespace) else {
        return Err(Error::new(
            Reason::NotReady,
            format!("namespace {namespace} is not served by this replica"),
        ));
    };
    if served.open {
        if ask.promise {
            return Err(stale_epoch_error(namespace, epoch));
        }
        let mut durable = shared.durable_in(served, namespace);
        if ask.syncs_first {
            let written = shared.state(namespace);
            if durable.as_ref().is_some_and(|it| it.vector != written.vector) {
                shared.core.committer.commit(WriteBatch::new(), Durability::Synced).await?;
                durable = Some(written).filter(|it| it.last_seal == served.last_seal);
            }
        }
        let durable = durable.ok_or_else(|| stale_epoch_error(namespace, epoch))?;
        // Only a session asks for a sync.
        if !ask.syncs_first {
            shared.check_dates_moved(namespace)?;
            let mut asked_at = shared.seal_asked_at.lock();
            asked_at.retain(|_, at| at.elapsed() < PREPARED_FOR);
            asked_at.insert(namespace, Instant::now());
        }
        return Ok(reply_of(epoch, &durable));
    }
    if ask.promise {
        fetch_up_to_fence(shared, namespace, epoch, &fence, &ask).await?;
        // The seal would expire the keys of the dates that are due. It aborts instead, and they can then move.
        shared.check_dates_moved(namespace)?;
        shared.postpone_dates(namespace).await?;
        let cutoff_ms = ask.expiry_cutoff_ms;
        while !run_seal_job(shared, namespace, epoch, SealWork::Expire { cutoff_ms }).await? {}
    } else {
        run_seal_job(shared, namespace, epoch, SealWork::Barrier).await?;
    }
    // The state is read first, because an earlier leader's request may merge more entries during the sync.
    let state = shared.state(namespace);
    let barrier = shared.core.committer.commit(WriteBatch::new(), Durability::Synced);
    barrier.await.map_err(Error::from)?;
    // The state matches the request only if the epoch has not ended meanwhile.
    if shared.serving_state(namespace) != Some(served) {
        return Err(stale_epoch_error(namespace, epoch));
    }
    if ask.promise && state.vector != fence {
        return Err(Error::new(
            Reason::NotReady,
            format!("this replica holds {} and the fence is {fence}", state.vector),
        ));
    }
    if ask.promise && state.unswept_rows > 0 {
        return Err(Error::new(Reason::NotReady, "the expiry of a collection is not final yet"));
    }
    let reply = reply_of(epoch, &state);
    Ok(SealingReply {
        // The region's time continues from this timestamp, so records that readers saw as expired do not reappear. The
        // expiry cutoff is not advanced instead, because it must be the same on every request.
        last_timestamp: state
            .last_timestamp
            .at_unix_ms_or_later(shared.core.clock.next_timestamp_ms())
            .0,
        ..reply
    })
}

fn reply_of(epoch: Epoch, state: &EventualState) -> SealingReply {
    SealingReply {
        epoch: epoch.0,
        vector: vector_to_wire(&state.vector),
        expired_through_ms: state.expired_through_ms,
        partial: !state.partial.is_empty(),
        digest: state.digest.to_bytes().to_vec().into(),
        last_timestamp: state.last_timestamp.0,
        truncated: vector_to_wire(&state.truncated),
        unswept_rows: state.unswept_rows,
        skipped: skipped_to_wire(&state.skipped),
        entry_bytes: state.log_bytes / state.log_entries().max(1),
    }
}

fn stale_epoch_error(namespace: NamespaceId, epoch: Epoch) -> Error {
    Error::new(Reason::StaleEpoch, format!("namespace {namespace} is beyond epoch {epoch} here"))
}

/// Waits until this replica has applied the Raft log up to `epoch`.
async fn wait_for_epoch(
    shared: &Shared,
    namespace: NamespaceId,
    epoch: Epoch,
) -> Result<(), Error> {
    let deadline = Instant::now() + CATCH_UP_TIMEOUT;
    let mut applied = shared.core.cell.subscribe();
    loop {
        let local_epoch = shared.core.cell.with(|summary| {
            let state = summary.namespaces.get(&namespace);
            state.map(|state| state.epoch)
        });
        match local_epoch {
            Some(local_epoch) if local_epoch == epoch => return Ok(()),
            Some(local_epoch) if local_epoch > epoch => {
                return Err(stale_epoch_error(namespace, epoch));
            }
            _ => {}
        }
        let waited = tokio::time::timeout_at(deadline, applied.changed()).await;
        if !matches!(waited, Ok(Ok(()))) {
            return Err(Error::new(
                Reason::NotReady,
                format!("this replica has not applied epoch {epoch} of namespace {namespace} yet"),
            ));
        }
    }
}

async fn run_seal_job(
    shared: &Shared,
    namespace: NamespaceId,
    epoch: Epoch,
    work: SealWork,
) -> Result<bool, Error> {
    shared.do_job(|reply| Job::Seal { namespace, epoch, work, reply }).await
}

/// Fetches the missing entries up to the fence.
async fn fetch_up_to_fence(
    shared: &Arc<Shared>,
    namespace: NamespaceId,
    epoch: Epoch,
    fence: &VersionVector,
    ask: &AskSealing,
) -> Result<(), Error> {
    for (origin, last) in fence.iter() {
        loop {
            let local_last = shared.state(namespace).vector.get(origin);
            if local_last >= last {
                break;
            }
            let holder = ask
                .holders
                .iter()
                .find(|holder| holder.origin == u32::from(origin.get()))
                .and_then(|holder| StoreId::new(u64::from(holder.store_id)))
                .filter(|holder| *holder != shared.core.me);
            let Some(holder) = holder else {
                return Err(Error::new(
                    Reason::NotReady,
                    format!("no replica holds the writes of store {origin} that are missing here"),
                ));
            };
            let fetch = FetchOrigins {
                namespace_id: namespace.0,
                epoch: epoch.0,
                origin: u32::from(origin.get()),
                first: local_last + 1,
                last,
            };
            let entries = fetch_from(shared, holder, fetch, TIMEOUT).await?;
            run_seal_job(
                shared,
                namespace,
                epoch,
                SealWork::MergeEntries { origin, entries, fence: fence.clone() },
            )
            .await?;
        }
    }
    Ok(())
}

/// Fetches the first entries of a range, at least one.
pub(super) async fn fetch_from(
    shared: &Shared,
    holder: StoreId,
    fetch: FetchOrigins,
    timeout: Duration,
) -> Result<Vec<Bytes>, Error> {
    let failed = |why: String| {
        Error::new(
            Reason::NotReady,
            format!("cannot fetch the missing writes from store {holder}: {why}"),
        )
    };
    let request = peer_request::Body::FetchOrigins(fetch);
    let reply = shared.core.transport.call(holder, Lane::Origins, shared.region, request, timeout);
    match reply.await {
        Ok(peer_response::Body::FetchOrigins(reply)) if !reply.entries.is_empty() => {
            Ok(reply.entries)
        }
        Ok(_) => Err(failed("it has none of them".to_owned())),
        Err(error) => Err(failed(error.to_string())),
    }
}

/// Serves origin log entries to another replica in the same epoch.
pub(super) fn serve_fetch(
    shared: &Shared,
    fetch: &FetchOrigins,
) -> Result<FetchOriginsReply, Error> {
    let namespace = NamespaceId(fetch.namespace_id);
    let origin = StoreId::new(u64::from(fetch.origin))
        .ok_or_else(|| Error::invalid("origin", "invalid store id"))?;
    let served = shared.serving_state(namespace);
    if served.is_none_or(|served| served.epoch.0 != fetch.epoch) {
        return Err(stale_epoch_error(namespace, Epoch(fetch.epoch)));
    }
    let durable = shared.durable_state(namespace);
    if durable.truncated.get(origin) >= fetch.first {
        return Ok(FetchOriginsReply::default());
    }
    let last = fetch.last.min(durable.vector.get(origin));
    let range = layout::entries(shared.home, namespace, origin, fetch.first, last);
    let (mut entries, mut bytes) = (Vec::new(), 0);
    for item in shared.core.engine.scan(Family::OriginLog, &range, false) {
        if bytes >= FETCH_BYTES {
            break;
        }
        let (_, value) = item?;
        bytes += value.len();
        entries.push(value);
    }
    Ok(FetchOriginsReply { entries })
}
