//! Records the progress that `flaredb backup follow` reports. The meta region keeps it.

use super::ApiResult;
use super::access::Access;
use super::gate::Gate;
use super::handles::Handles;
use super::namespaces::explicit_name;
use crate::namespace::Namespaces;
use crate::region::Regions;
use rdb_proto::archives::{Archive, ReportArchiveRequest};
use rdb_proto::raft::{ForgetArchive, command};
use rdb_request::access::{Authorize, Principal};
use rdb_request::context::RequestContext;
use rdb_request::operation::{Call, Operation};
use rdb_runtime::error::{Error, Outcome};
use rdb_types::RegionId;
use std::sync::Arc;
use tokio::time::Instant;

const MAX_LOCATION_BYTES: usize = 1024;
/// How far a point may be ahead of this store's clock. A later one counts as no progress.
const MAX_AHEAD_MS: u64 = 5000;
/// A longer interval is recorded as this, so that it cannot postpone the warning for ever.
const MAX_EVERY_MS: u64 = 7 * 86_400_000;

pub(crate) struct ArchiveService {
    gate: Arc<Gate>,
    access: Arc<Access>,
    namespaces: Namespaces,
    regions: Regions,
}

/// The call that needs the grant of a backup of this namespace, or of all.
fn report_call(namespace: &str) -> Call<'_> {
    match namespace {
        "" => Operation::ReportArchive.into(),
        name => Operation::ReportNamespaceArchive.on(name),
    }
}

fn is_admin(caller: &Principal, namespace: &str) -> bool {
    caller.may(&Operation::UpdateNamespace.on(namespace))
}

/// Empty while auth is off.
fn name_of(caller: &Principal) -> &str {
    caller.token().map_or("", |token| &token.row.name)
}

fn not_applied(error: Error) -> Error {
    error.outcome(Outcome::NotApplied)
}

impl ArchiveService {
    pub(super) fn new(handles: &Handles, gate: &Arc<Gate>) -> Arc<Self> {
        Arc::new(Self {
            gate: gate.clone(),
            access: handles.access.clone(),
            namespaces: handles.namespaces.clone(),
            regions: handles.regions.clone(),
        })
    }

    pub(crate) async fn report(
        &self,
        context: &RequestContext,
        request: &ReportArchiveRequest,
    ) -> ApiResult<()> {
        let work = |deadline| self.record(context, request.clone(), deadline);
        self.gate.run(context, report_call(&request.namespace), work).await
    }

    /// Otherwise any reader of a namespace could hide the lag of its archive.
    fn check_owner(
        &self,
        context: &RequestContext,
        caller: &Principal,
        record: &Archive,
    ) -> Result<(), Error> {
        if is_admin(caller, &record.namespace) || record.reporter == name_of(caller) {
            return Ok(());
        }
        let text = format!(
            "another token has reported this archive: use that one, or run `flaredb backup forget` with the grant admin:{}",
            record.namespace
        );
        let call = report_call(&record.namespace).detail(record.archive.clone());
        Err(self.access.deny(context, caller.token(), &call, Error::permission_denied(text)))
    }

    async fn record(
        &self,
        context: &RequestContext,
        request: ReportArchiveRequest,
        deadline: Instant,
    ) -> Result<(), Error> {
        let ReportArchiveRequest { archive, namespace, through_ms, every_ms } = request;
        if !(1..=MAX_LOCATION_BYTES).contains(&archive.len()) || archive.contains(char::is_control)
        {
            let text = format!(
                "the location must have 1 to {MAX_LOCATION_BYTES} bytes, and no control character"
            );
            return Err(not_applied(Error::invalid("archive", text)));
        }
        if !namespace.is_empty() {
            explicit_name(&namespace)?;
        }
        let mut tables = self.namespaces.tables();
        if tables.cluster.is_none() {
            tables = self.namespaces.refresh(deadline).await.map_err(not_applied)?;
        }
        let (caller, _) = self.gate.admit(context, &report_call(&namespace))?;
        let key = (archive.clone(), namespace.clone());
        let is_own = tables.archives.get(&key).is_some_and(|it| it.reporter == name_of(&caller));
        if !is_own && !is_admin(&caller, &namespace) {
            tables = self.namespaces.refresh(deadline).await.map_err(not_applied)?;
            tables
                .archives
                .get(&key)
                .map_or(Ok(()), |it| self.check_owner(context, &caller, it))?;
        }
        let now_ms = self.regions.context().clock.unix_ms();
        let report = Archive {
            archive,
            namespace,
            through_ms: if through_ms > now_ms + MAX_AHEAD_MS { 0 } else { through_ms.min(now_ms) },
            every_ms: every_ms.min(MAX_EVERY_MS),
            first_report_ms: now_ms,
            lag_ms: 0,
            reporter: name_of(&caller).to_owned(),
        };
        // Only progress costs a log entry. If the local metadata lags, the next report makes up for it.
        if tables.updated_archive(&report)?.is_none() {
            return Ok(());
        }
        self.regions
            .require(RegionId::META)?
            .propose(command::Kind::RecordArchive(report), deadline)
            .await
    }

    /// Returns whether the archive had a record.
    pub(crate) async fn forget(&self, context: &RequestContext, archive: &str) -> ApiResult<bool> {
        let work = |deadline| async move {
            let (caller, _) = self.gate.admit(context, &Operation::Connect.into())?;
            let tables = self.namespaces.refresh(deadline).await.map_err(not_applied)?;
            let records = tables.archives.values().filter(|it| it.archive == archive);
            let namespaces = Vec::from_iter(records.clone().map(|it| it.namespace.clone()));
            if namespaces.is_empty() {
                return Ok(false);
            }
            for record in records {
                self.access.check(context, &caller, &report_call(&record.namespace))?;
                self.check_owner(context, &caller, record)?;
            }
            let forget = command::Kind::ForgetArchive(ForgetArchive {
                archive: archive.to_owned(),
                namespaces,
            });
            self.regions.require(RegionId::META)?.propose(forget, deadline).await.map(|()| true)
        };
        let call =
            Call::from(Operation::ForgetArchive).detail(format!("{archive:.MAX_LOCATION_BYTES$}"));
        self.gate.run(context, call, work).await
    }
}
