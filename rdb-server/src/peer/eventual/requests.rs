//! Serves other stores' requests about eventual namespaces, and pages of the conflict log.

use super::writer::Job;
use super::{Eventual, anti_entropy, overloaded, sealing, shutting_down};
use prost::Message;
use rdb_proto::convert::vector;
use rdb_proto::raft::{self, peer_request, peer_response};
use rdb_region::eventual::conflicts;
use rdb_region::eventual::listing::listed;
use rdb_runtime::error::Error;
use rdb_runtime::tasks::threshold;
use rdb_types::element::user_key;
use rdb_types::{NamespaceId, Reason, StoreId, Timestamp};
use tokio::sync::oneshot;

/// The size limit of a conflict log page. A page may exceed it by one row.
const CONFLICT_PAGE_BYTES: usize = 256 << 10;
/// The maximum number of rows scanned for one page.
const CONFLICT_PAGE_ROWS: usize = 4096;

impl Eventual {
    /// Handles another store's request about eventual namespaces, and returns any other request as `Err`. The request
    /// is queued by the time this returns.
    #[allow(
        clippy::result_large_err,
        reason = "the request comes back for whoever knows it, and is not an error"
    )]
    pub fn handle(
        &self,
        from: StoreId,
        request: peer_request::Body,
    ) -> Result<
        futures::future::BoxFuture<'static, Result<peer_response::Body, Error>>,
        peer_request::Body,
    > {
        let shared = self.0.clone();
        let is_removed = || {
            let cell = &shared.core.cell;
            cell.with(|it| it.retired.contains(&from) && !it.members().all.contains(&from))
        };
        match request {
            // Garbage collection no longer waits for that store, so it could not catch up correctly.
            peer_request::Body::Reports(_) | peer_request::Body::CompareRange(_)
                if is_removed() =>
            {
                let error =
                    Error::new(Reason::Refused, format!("store {from} is no longer a replica"));
                Ok(Box::pin(async move { Err(error) }))
            }
            peer_request::Body::PushOrigins(push) => {
                let (reply, answer) = oneshot::channel();
                let permit = shared.push_limiter.take(1, push.encoded_len()).ok();
                let tickets = shared.tickets_of(&push.runs);
                let job = permit.map(|permit| Job::Push {
                    from,
                    runs: push.runs,
                    reply,
                    _permit: Some(permit),
                });
                let sent = job.map(|job| shared.queue_push(job, &tickets));
                Ok(Box::pin(async move {
                    let _tickets = tickets;
                    sent.ok_or_else(overloaded)?;
                    answer
                        .await
                        .unwrap_or_else(|_| Err(shutting_down()))
                        .map(peer_response::Body::PushOrigins)
                }))
            }
            peer_request::Body::AskSealing(ask) => Ok(Box::pin(async move {
                let reply = sealing::handle(&shared, ask).await?;
                Ok(peer_response::Body::Sealing(reply))
            })),
            peer_request::Body::FetchOrigins(fetch) => Ok(Box::pin(async move {
                let reply = sealing::serve_fetch(&shared, &fetch)?;
                Ok(peer_response::Body::FetchOrigins(reply))
            })),
            peer_request::Body::Reports(_) => {
                shared.reports.lock().polled_by(from);
                Ok(Box::pin(async move { Ok(peer_response::Body::Reports(shared.own_reports())) }))
            }
            peer_request::Body::CompareRange(compare) => Ok(Box::pin(async move {
                let reply = anti_entropy::compare(shared, from, compare).await?;
                Ok(peer_response::Body::CompareRange(reply))
            })),
            peer_request::Body::ReadRequestIds(read) => Ok(Box::pin(async move {
                let page = anti_entropy::request_ids::serve(shared, from, read).await?;
                Ok(peer_response::Body::RequestIds(page))
            })),
            peer_request::Body::ReadConflicts(read) => {
                let eventual = self.clone();
                Ok(Box::pin(async move {
                    let page = eventual.conflicts(&read)?;
                    Ok(peer_response::Body::ReadConflicts(page))
                }))
            }
            other => Err(other),
        }
    }

    /// Reads the next page of this replica's conflict log, oldest first, filtered by key prefix. A page is limited in
    /// rows, bytes and rows scanned, so an empty page may not be the last.
    ///
    /// # Errors
    /// Reading failed.
    pub fn conflicts(&self, read: &raft::ReadConflicts) -> Result<raft::ReadConflictsReply, Error> {
        let after = read.after.as_ref();
        let after = after.map(|after| (Timestamp(after.timestamp), &after.key[..]));
        let namespace = NamespaceId(read.namespace_id);
        let already_checked = vector(&read.already_checked)
            .ok_or_else(|| Error::invalid("judged", "it contains an invalid store id"))?;
        // Reads from one snapshot, because rows move between the lists.
        let view = self.0.core.engine.snapshot();
        let mut page = raft::ReadConflictsReply::default();
        let mut bytes = 0;
        let found = listed(view.as_ref(), self.0.home, namespace, after);
        for (scanned, row) in found.enumerate() {
            let full =
                page.rows.len() >= read.limit as usize || bytes >= threshold(CONFLICT_PAGE_BYTES);
            if (full || scanned >= CONFLICT_PAGE_ROWS) && page.last.is_some() {
                page.more = true;
                break;
            }
            let row = row?;
            page.last =
                Some(raft::ConflictPosition { timestamp: row.timestamp, key: row.key.clone() });
            if user_key(&row.key).starts_with(&read.prefix)
                && !conflicts::is_within(&row, &already_checked)
            {
                bytes += row.encoded_len();
                page.rows.push(row);
            }
        }
        Ok(page)
    }

    /// Removes conflicts that this replica detected.
    ///
    /// # Errors
    /// The removal could not be made durable.
    pub(crate) async fn remove_conflicts(
        &self,
        namespace: NamespaceId,
        rows: Vec<(bytes::Bytes, Timestamp)>,
    ) -> Result<(), Error> {
        self.0.do_job(|reply| Job::RemoveConflicts { namespace, rows, reply }).await
    }
}
