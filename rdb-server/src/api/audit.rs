//! The audit log: one JSON object per line, for each administrative change and each denial.
//!
//! Invariants: a record holds no secret and has a bounded size. A change whose caller goes away is still recorded.

use super::rate::Bucket;
use crate::config::{Config, EngineKind};
use parking_lot::Mutex;
use rdb_region::meta::auth::Token;
use rdb_request::context::RequestContext;
use rdb_request::operation::Call;
use rdb_runtime::error::Error;
use rdb_runtime::tasks::in_place;
use serde_json::{Value, json};
use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use tokio::time::Instant;

const DENIALS_PER_SECOND: u64 = 20;
const MAX_TEXT_CHARS: usize = 1024;
/// The default file is renamed at this size, replacing the previous one. A configured file is the operator's to rotate.
const ROTATE_BYTES: u64 = 64 << 20;
/// A record that waits this long for an earlier one goes to the store's log, so that a hung disk holds only one thread.
const WRITER_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct AuditLog {
    store_id: u16,
    /// `None` for a store in memory.
    path: Option<PathBuf>,
    rotates: bool,
    /// The limit on denials, and how many were dropped since the last one written.
    denials: Mutex<(Bucket, u64)>,
    /// Held while writing.
    has_failed: Mutex<bool>,
}

/// A record that is written when it is dropped.
pub(super) struct Record<'a> {
    log: &'a AuditLog,
    fields: Value,
}

impl AuditLog {
    pub(super) fn new(config: &Config, has_data_dir: bool) -> AuditLog {
        let on_disk = has_data_dir && config.store.engine == EngineKind::Rocksdb;
        AuditLog {
            store_id: config.store.id,
            path: config
                .audit
                .file
                .clone()
                .or_else(|| on_disk.then(|| config.store.data_dir.join("audit.log"))),
            rotates: config.audit.file.is_none(),
            denials: Mutex::default(),
            has_failed: Mutex::new(false),
        }
    }

    /// Starts a record whose result is unknown until [`Record::finish`].
    #[expect(
        clippy::disallowed_methods,
        reason = "the time must match the log's, and decides nothing"
    )]
    pub(super) fn begin(
        &self,
        context: &RequestContext,
        token: Option<&Token>,
        call: &Call<'_>,
    ) -> Record<'_> {
        let origin = context.credentials.origin.as_deref();
        let fields = json!({
            "time": humantime::format_rfc3339_millis(SystemTime::now()).to_string(),
            "store": self.store_id,
            "token": token.map(|token| &token.row.name),
            "certificate": origin.and_then(|origin| origin.identity()).map(|it| clip(&it.to_string())),
            "from": origin.map(|origin| origin.address.to_string()),
            "protocol": context.caller.protocol(),
            "operation": call.operation.name(),
            "namespace": call.namespace.map(clip),
            "detail": call.detail.as_deref().map(clip),
            "result": "UNKNOWN",
        });
        Record { log: self, fields }
    }

    /// Records a denial, unless there are too many.
    pub(super) fn deny(
        &self,
        context: &RequestContext,
        token: Option<&Token>,
        call: &Call<'_>,
        error: &Error,
    ) {
        let mut denials = self.denials.lock();
        if denials.0.take(1, DENIALS_PER_SECOND, Instant::now()) == 0 {
            denials.1 += 1;
            return;
        }
        let dropped = std::mem::take(&mut denials.1);
        drop(denials);
        let mut record = self.begin(context, token, call);
        record.fields["dropped_denials"] = dropped.into();
        record.finish(Some(error));
    }

    /// Opens the file for each record, so that it can be rotated by renaming.
    fn append(&self, path: &Path, line: &str) -> io::Result<()> {
        if self.rotates && fs::metadata(path).is_ok_and(|file| file.len() >= ROTATE_BYTES) {
            fs::rename(path, path.with_extension("log.1"))?;
        }
        OpenOptions::new()
            .append(true)
            .create(true)
            .mode(0o600)
            .open(path)?
            .write_all(line.as_bytes())
    }
}

impl Record<'_> {
    pub(super) fn finish(mut self, error: Option<&Error>) {
        self.fields["result"] = error.map_or("OK", Error::reason_name).into();
        if let Some(error) = error {
            self.fields["error"] = clip(&error.message).into();
        }
    }
}

impl Drop for Record<'_> {
    fn drop(&mut self) {
        let Some(path) = &self.log.path else {
            return;
        };
        in_place(true, || self.write(path));
    }
}

impl Record<'_> {
    fn write(&self, path: &Path) {
        let Some(mut has_failed) = self.log.has_failed.try_lock_for(WRITER_TIMEOUT) else {
            return tracing::error!(record = %self.fields, "the audit log's disk does not respond");
        };
        let written = self.log.append(path, &format!("{}\n", self.fields));
        if let (Err(error), false) = (&written, *has_failed) {
            tracing::error!(file = %path.display(), %error, "cannot write the audit log; records are lost until it is writable");
        }
        *has_failed = written.is_err();
    }
}

fn clip(text: &str) -> String {
    text.chars().take(MAX_TEXT_CHARS).collect()
}
