//! Records the outcome of a backup in the event log.

use super::BackupService;
use rdb_diagnostics::events::kind::{self, Kind};
use rdb_diagnostics::events::{EventLog, store_list};
use rdb_proto::events::Event;
use rdb_request::operation::name_of;
use rdb_runtime::error::Error;
use rdb_types::StoreId;
use std::collections::BTreeSet;
use std::sync::Arc;

/// A backup of all namespaces is one event, and a backup of some is one for each.
#[derive(Clone)]
pub(super) struct Report {
    log: Arc<EventLog>,
    store: StoreId,
    /// The requested namespaces that exist, or only the empty name for a backup of all.
    namespaces: BTreeSet<String>,
}

impl Report {
    pub(super) fn new(service: &BackupService, names: &[String]) -> Report {
        let tables = service.namespaces.tables();
        let rows = names.iter().filter_map(|name| tables.namespace(name_of(name)));
        let namespaces = rows.map(|row| row.name.clone()).chain(names.is_empty().then(String::new));
        let log = service.store.context().events.clone();
        Report { log, store: service.store_id, namespaces: namespaces.collect() }
    }

    pub(super) fn sent(&self, missed: &BTreeSet<StoreId>) {
        let note = match missed.is_empty() {
            true => String::new(),
            false => format!(", which may lack the latest writes of {}", store_list(missed)),
        };
        self.record(kind::BACKUP_SENT, "sent", &note);
    }

    pub(super) fn failed(&self, error: &Error) {
        // The message may name another namespace of the backup.
        let why = if self.namespaces.contains("") { &error.message } else { error.reason_name() };
        self.record(kind::BACKUP_FAILED, "could not send", &format!(": {why}"));
    }

    fn record(&self, kind: Kind, verb: &str, note: &str) {
        for namespace in self.namespaces.iter().cloned() {
            let what = match &*namespace {
                "" => "all namespaces".to_owned(),
                name => format!("namespace {name}"),
            };
            let event = kind.event(format!("store {} {verb} a backup of {what}{note}", self.store));
            self.log.record(Event { namespace, store_id: self.store.get().into(), ..event });
        }
    }
}
