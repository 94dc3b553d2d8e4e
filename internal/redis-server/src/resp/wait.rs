//! `WAIT` and `WAITAOF`. The other stores are the replicas, and one counts once it has synced the connection's writes.

use super::failure::{Outcome, err};
use super::session::Session;
use crate::Redis;
use crate::store::{Copies, WrittenRanges};
use bytes::Bytes;
use futures::StreamExt;
use rdb_redis::args::integer;
use rdb_redis::reply::Reply;
use rdb_request::context::RequestContext;
use rdb_runtime::error::Error;
use rdb_types::counter::parse_integer;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// A `WAIT` or `WAITAOF` that has yet to run.
pub(super) struct Wait {
    redis: Arc<Redis>,
    context: RequestContext,
    written: WrittenRanges,
    /// For `WAITAOF`, whether this store must have synced the writes.
    local: Option<bool>,
    others: i64,
    timeout: Duration,
}

impl Wait {
    pub(super) fn parse(session: &Session, args: &[Bytes]) -> Outcome<Wait> {
        let (local, others, timeout_ms) = match args {
            [_, others, timeout_ms] => (None, integer(others)?, timeout_ms),
            [_, local, others, timeout_ms] => match (parse_integer(local), parse_integer(others)) {
                (Some(local @ 0..=1), Some(others @ 0..)) => (Some(local == 1), others, timeout_ms),
                (Some(0..=1), _) => return err("value is out of range, must be positive"),
                _ => return err("value is out of range, value must between 0 and 1"),
            },
            _ => return err("syntax error"),
        };
        let timeout = match parse_integer(timeout_ms) {
            None => return err("timeout is not an integer or out of range"),
            Some(..0) => return err("timeout is negative"),
            Some(0) => Duration::MAX,
            Some(ms) => Duration::from_millis(ms.unsigned_abs()),
        };
        let (redis, written) = (session.shared.redis.clone(), session.written.clone());
        Ok(Wait { redis, context: session.context(), written, local, others, timeout })
    }

    /// The form for a transaction, which asks each store only once.
    pub(super) fn without_blocking(self) -> Wait {
        Wait { local: self.local.map(|_| false), others: 0, ..self }
    }

    /// Replies with the numbers so far at the timeout, or once `stop` is cancelled.
    pub(super) async fn run(self, stop: CancellationToken) -> Result<Reply, Error> {
        let mut counts = self.redis.control.count_copies(&self.context, &self.written).await?;
        let mut copies = Copies::default();
        let wait = async {
            while let Some((latest, unanswered)) = counts.next().await {
                copies = latest;
                let has_local = copies.is_local || self.local != Some(true);
                // A caller that asks for no replica wants the current number.
                let is_current = self.others > 0 || unanswered == 0;
                if copies.is_lost
                    || (copies.others as i64 >= self.others && has_local && is_current)
                {
                    break;
                }
            }
        };
        stop.run_until_cancelled(timeout(self.timeout, wait)).await;
        // Without a timeout, a client may take any number for success.
        if copies.is_lost
            && self.timeout == Duration::MAX
            && (self.others > 0 || self.local == Some(true))
        {
            let text = "UNBLOCKED a write of this connection will never be replicated: it was lost, or quarantined as a conflict";
            return Ok(Reply::Error(text.to_owned()));
        }
        Ok(match self.local {
            None => copies.others.into(),
            Some(_) => Reply::Array(vec![copies.is_local.into(), copies.others.into()]),
        })
    }
}
