//! `WAIT` and `WAITAOF`. The other stores are the replicas, and one counts once it has synced the connection's writes.

use super::failure::{Outcome, err};
use super::session::Session;
use crate::api::Copies;
use bytes::Bytes;
use futures::StreamExt;
use rdb_redis::args::integer;
use rdb_redis::reply::Reply;
use rdb_types::counter::parse_integer;
use std::time::Duration;
use tokio::time::timeout;

impl Session {
    /// Without `may_block`, it asks each store once.
    pub(super) async fn wait(&mut self, args: &[Bytes], may_block: bool) -> Outcome {
        let (local, others, timeout_ms) = match args {
            [_, others, timeout_ms] => (None, integer(others)?, timeout_ms),
            [_, local, others, timeout_ms] => match (parse_integer(local), parse_integer(others)) {
                (Some(local @ 0..=1), Some(others @ 0..)) => (Some(local == 1), others, timeout_ms),
                (Some(0..=1), _) => return err("value is out of range, must be positive"),
                _ => return err("value is out of range, value must between 0 and 1"),
            },
            _ => return err("syntax error"),
        };
        let limit = match parse_integer(timeout_ms) {
            None => return err("timeout is not an integer or out of range"),
            Some(..0) => return err("timeout is negative"),
            Some(0) => Duration::MAX,
            Some(ms) => Duration::from_millis(ms.unsigned_abs()),
        };
        self.note_namespace();
        let api = &self.shared.api;
        let mut counts = api.count_copies(&self.context(), &self.used_namespaces).await?;
        let mut copies = Copies::default();
        let wait = async {
            while let Some((latest, unasked)) = counts.next().await {
                copies = latest;
                let is_enough =
                    copies.others as i64 >= others && (copies.is_local || local != Some(true));
                // A caller that asks for no replica wants the current number.
                if (is_enough && others > 0) || (unasked == 0 && (is_enough || !may_block)) {
                    break;
                }
            }
        };
        let _ = timeout(limit.min(api.config().consistency.request_timeout), wait).await; // the reply tells
        Ok(match local {
            None => copies.others.into(),
            Some(_) => Reply::Array(vec![copies.is_local.into(), copies.others.into()]),
        })
    }
}
