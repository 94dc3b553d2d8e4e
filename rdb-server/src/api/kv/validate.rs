//! Validates key-value requests and converts them to the router's types.
//!
//! `max_key` and `max_value` limit only what a request stores. Reads, deletes, scans and watches
//! accept any key that an earlier setting allowed, so lowering a limit strands no data.

use super::KeyService;
use super::group::Validated;
use crate::config::LARGEST_KEY;
use crate::region::{Read, WatchSpec};
use crate::router::{PageTimeout, ScanSpec};
use bytes::Bytes;
use rdb_proto::kv::{self, batch_request, compare_and_swap_request};
use rdb_proto::raft::{WriteOp, write_op::Kind};
use rdb_region::eventual::conflicts::restored_by;
use rdb_region::history::ring::Keys;
use rdb_region::session;
use rdb_runtime::error::{Error, Outcome};
use rdb_types::key::prefix_end;
use rdb_types::namespace::MAX_TTL_MS;
use rdb_types::request_id;
use std::time::Duration;

/// Rejects the form of id by which every replica recognizes the restore of a conflict.
pub(super) fn check_request_id(id: &[u8]) -> Result<(), Error> {
    check_len("request_id", id, request_id::MAX_BYTES as u64)?;
    let text = "ids that start with restore/ and 16 hex digits are reserved: use another";
    restored_by(id).map_or(Ok(()), |_| Err(Error::invalid("request_id", text)))
}

pub(super) fn check_len(field: &str, bytes: &[u8], limit: u64) -> Result<(), Error> {
    if bytes.len() as u64 > limit {
        return Err(Error::over_limit(field, limit, bytes.len() as u64));
    }
    Ok(())
}

pub(super) fn check_key(key: &[u8], limit: u64) -> Result<(), Error> {
    if key.is_empty() {
        return Err(Error::invalid("key", "the key is empty; a key has at least one byte"));
    }
    check_len("key", key, limit)
}

pub(super) fn check_ttl(ttl_ms: i64) -> Result<(), Error> {
    if ttl_ms < 0 {
        let text =
            format!("ttl_ms is {ttl_ms}; it must be the milliseconds until the key expires, or 0");
        return Err(Error::invalid("ttl_ms", text));
    }
    if ttl_ms > MAX_TTL_MS {
        let text = format!("ttl_ms is {ttl_ms}; the limit is {MAX_TTL_MS} (100 years)");
        return Err(Error::invalid("ttl_ms", text).with("limit", MAX_TTL_MS));
    }
    Ok(())
}

pub(super) fn check_range(prefix: &[u8], start: &[u8], end: &[u8]) -> Result<(), Error> {
    if !(prefix.is_empty() || start.is_empty() && end.is_empty()) {
        return Err(Error::invalid("prefix", "give a prefix, or start and end, not both"));
    }
    // The successor of the longest key is one byte longer than that key.
    let limit = LARGEST_KEY.as_bytes() + 1;
    check_len("start", start, limit)?;
    check_len("end", end, limit)?;
    check_len("prefix", prefix, limit)
}

impl KeyService {
    /// The size limit of a value, so that a front end can stop reading an oversized one.
    pub(crate) fn max_value_bytes(&self) -> u64 {
        self.config.load().limits.max_value.as_bytes()
    }

    /// Checks the sizes of a record that is about to be stored.
    pub(in crate::api) fn check_new_record(&self, key: &[u8], value: &[u8]) -> Result<(), Error> {
        check_key(key, self.config.load().limits.max_key.as_bytes())?;
        check_len("value", value, self.max_value_bytes())
    }

    /// Checks all read options, including those that the namespace's mode ignores.
    fn check_read(options: &kv::ReadOptions) -> Result<(), Error> {
        if kv::Consistency::try_from(options.consistency).is_err() {
            return Err(Error::invalid(
                "consistency",
                format!(
                    "unknown consistency {}: 0 is the namespace's default, 1 linearizable, 2 stale; if a newer client sent it, upgrade this store",
                    options.consistency
                ),
            ));
        }
        if !options.session.is_empty() {
            session::decode(&options.session)?;
        }
        Ok(())
    }

    pub(super) fn write_op(
        &self,
        kind: Kind,
        key: Bytes,
        value: Bytes,
        ttl_ms: i64,
        request_id: Bytes,
    ) -> Result<WriteOp, Error> {
        let max_key = match kind {
            Kind::Put | Kind::CasPut => self.config.load().limits.max_key,
            _ => LARGEST_KEY,
        };
        let checked = check_key(&key, max_key.as_bytes()).and_then(|()| {
            check_len("value", &value, self.max_value_bytes())?;
            check_ttl(ttl_ms)?;
            check_request_id(&request_id)
        });
        checked.map_err(|error| error.outcome(Outcome::NotApplied))?;
        Ok(WriteOp {
            kind: kind as i32,
            key,
            value,
            ttl_ms,
            request_id: request_id::of_client(request_id),
            ..WriteOp::default()
        })
    }

    pub(super) fn validate(&self, op: batch_request::Op) -> Result<Validated, Error> {
        match op {
            batch_request::Op::Get(get) => {
                check_key(&get.key, LARGEST_KEY.as_bytes())?;
                let options = get.read.unwrap_or_default();
                Self::check_read(&options)?;
                Ok(Validated::Read {
                    namespace: get.namespace,
                    read: Read { key: get.key, options },
                })
            }
            batch_request::Op::Put(put) => {
                let mut op =
                    self.write_op(Kind::Put, put.key, put.value, put.ttl_ms, put.request_id)?;
                op.epoch = put.only_epoch;
                op.after_version = put.after_version;
                Ok(Validated::Write { namespace: put.namespace, op, seen_epoch: put.seen_epoch })
            }
            batch_request::Op::Delete(delete) => {
                let mut op =
                    self.write_op(Kind::Delete, delete.key, Bytes::new(), 0, delete.request_id)?;
                op.epoch = delete.only_epoch;
                op.after_version = delete.after_version;
                Ok(Validated::Write {
                    namespace: delete.namespace,
                    op,
                    seen_epoch: delete.seen_epoch,
                })
            }
            batch_request::Op::CompareAndSwap(cas) => {
                let (kind, value) = match cas.change {
                    Some(compare_and_swap_request::Change::Value(value)) => (Kind::CasPut, value),
                    Some(compare_and_swap_request::Change::Delete(true)) => {
                        (Kind::CasDelete, Bytes::new())
                    }
                    Some(compare_and_swap_request::Change::Delete(false)) | None => {
                        return Err(Error::invalid(
                            "change",
                            "compare_and_swap needs a value to write, or delete = true",
                        )
                        .outcome(Outcome::NotApplied));
                    }
                };
                let mut op = self.write_op(kind, cas.key, value, cas.ttl_ms, cas.request_id)?;
                op.expected_version = cas.expected_version;
                Ok(Validated::Write { namespace: cas.namespace, op, seen_epoch: cas.seen_epoch })
            }
        }
    }

    pub(super) fn validate_scan(
        &self,
        scan: kv::ScanRequest,
        page_timeout: Option<Duration>,
    ) -> Result<ScanSpec, Error> {
        let options = scan.read.unwrap_or_default();
        Self::check_read(&options)?;
        check_range(&scan.prefix, &scan.start, &scan.end)?;
        let (start, end) = if !scan.prefix.is_empty() {
            let end = prefix_end(&scan.prefix);
            (scan.prefix, end)
        } else {
            (scan.start, (!scan.end.is_empty()).then_some(scan.end))
        };
        Ok(ScanSpec {
            start,
            end,
            limit: scan.limit as usize,
            reverse: scan.reverse,
            keys_only: scan.keys_only,
            knows_types: scan.knows_types,
            options,
            reader_timeout: page_timeout.map(PageTimeout).unwrap_or_default(),
            ..ScanSpec::default()
        })
    }

    pub(in crate::api) fn validate_watch(
        &self,
        watch: kv::WatchRequest,
    ) -> Result<WatchSpec, Error> {
        check_len("key", &watch.key, LARGEST_KEY.as_bytes())?;
        check_len("prefix", &watch.prefix, LARGEST_KEY.as_bytes())?;
        if !watch.key.is_empty() && !watch.prefix.is_empty() {
            return Err(Error::invalid("prefix", "give a key or a prefix, not both"));
        }
        let keys = match watch.key.is_empty() {
            true => Keys::Prefix(watch.prefix),
            false => Keys::One(watch.key),
        };
        Ok(WatchSpec {
            keys,
            from_revision: watch.from_revision,
            session: watch.session,
            has_notices: watch.notices,
        })
    }
}
