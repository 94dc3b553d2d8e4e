//! Admits the loads of collections behind `flaredb import`, and the console's edits. The Redis server runs them.

use super::access::Access;
use super::gate::Gate;
use super::handles::Handles;
use super::kv::KeyService;
use super::{ApiError, ApiResult};
use crate::namespace::Namespaces;
use bytes::Bytes;
use rdb_diagnostics::timeline::Timing;
use rdb_proto::collections::LoadRequest;
use rdb_redis::elements::{EDIT, EDIT_KEY, Edit, KeyEdit};
use rdb_redis_server::{Redis, kind_of};
use rdb_request::access::Principal;
use rdb_request::context::RequestContext;
use rdb_request::operation::{Operation, name_of};
use rdb_runtime::error::{Error, Outcome};
use rdb_types::collection::Kind;
use rdb_types::{Mode, request_id};
use std::sync::Arc;
use tokio::time::Instant;

/// Loads collections.
pub(crate) struct LoadService {
    gate: Arc<Gate>,
    keys: Arc<KeyService>,
    redis: Arc<Redis>,
    namespaces: Namespaces,
    access: Arc<Access>,
}

impl LoadService {
    pub(super) fn new(
        handles: &Handles,
        gate: &Arc<Gate>,
        keys: &Arc<KeyService>,
        redis: &Arc<Redis>,
    ) -> Arc<Self> {
        Arc::new(Self {
            gate: gate.clone(),
            keys: keys.clone(),
            redis: redis.clone(),
            namespaces: handles.namespaces.clone(),
            access: handles.access.clone(),
        })
    }

    /// Writes elements to one key, atomically.
    pub(crate) async fn load_collection(
        &self,
        context: &RequestContext,
        request: LoadRequest,
    ) -> ApiResult<()> {
        let call = Operation::Put.on(&request.namespace).prefix(&request.key);
        let mut timer = self.gate.timer(context, &call);
        let result = self.load_elements(context, request).recorded(&mut timer.timeline).await;
        timer.finish(result.as_ref().err().map(|failed| &failed.error));
        result
    }

    /// Changes one element, and returns whether it was as expected.
    pub(crate) async fn edit_element(
        &self,
        context: &RequestContext,
        namespace: &str,
        key: Bytes,
        edit: Edit,
    ) -> ApiResult<bool> {
        let work = async {
            let (_, deadline) =
                self.gate.admit(context, &Operation::Put.on(namespace).prefix(&key))?;
            self.keys.check_new_record(&key, &[])?;
            self.namespaces.find(name_of(namespace), deadline).await?;
            self.redis.edit(context, namespace, (&EDIT, edit.into_args(key))).await
        };
        work.await.map_err(|error| failure(error, false))
    }

    /// Writes or deletes a key, and returns whether it was as expected.
    pub(crate) async fn edit_key(
        &self,
        context: &RequestContext,
        namespace: &str,
        key: Bytes,
        edit: KeyEdit,
    ) -> ApiResult<bool> {
        let work = async {
            let operation = if edit.value.is_some() { Operation::Put } else { Operation::Delete };
            let (caller, deadline) =
                self.gate.admit(context, &operation.on(namespace).prefix(&key))?;
            let name = name_of(namespace);
            edit.value.as_ref().map_or(Ok(()), |it| self.keys.check_new_record(&key, it))?;
            if edit.value.is_some() && edit.change_tag == 0 {
                self.create_if_missing(context, &caller, name, Kind::String, deadline).await?;
            } else {
                self.namespaces.find(name, deadline).await?;
            }
            self.redis.edit(context, namespace, (&EDIT_KEY, edit.into_args(key))).await
        };
        work.await.map_err(|error| failure(error, false))
    }

    /// The code of a namespace's libraries. Like an export of all its keys, it needs the grant to read them.
    pub(crate) async fn libraries(
        &self,
        context: &RequestContext,
        namespace: &str,
    ) -> ApiResult<Vec<Bytes>> {
        let call = || Operation::Scan.on(namespace).prefix(&[]);
        let work = async |deadline| {
            self.namespaces.find(name_of(namespace), deadline).await?;
            let tables = self.namespaces.tables();
            self.access.check_functions(context, &call(), &tables)?;
            let libraries = tables.libraries_of(name_of(namespace));
            Ok(libraries.iter().map(|library| library.source.clone()).collect())
        };
        self.gate.run(context, call(), work).await
    }

    async fn load_elements(&self, context: &RequestContext, request: LoadRequest) -> ApiResult<()> {
        let prepare = async {
            let call = Operation::Put.on(&request.namespace).prefix(&request.key);
            let (caller, deadline) = self.gate.admit(context, &call)?;
            self.keys.check_new_record(&request.key, &request.value)?;
            let (limit, given) = (request_id::MAX_BYTES as u64, request.request_id.len() as u64);
            if given > limit {
                return Err(Error::over_limit("request_id", limit, given));
            }
            if request.expires_at_ms < 0 {
                return Err(Error::invalid("expires_at_ms", "expires_at_ms is negative"));
            }
            let kind = kind_of(&request).map_err(|text| Error::invalid("type", text))?;
            self.create_if_missing(context, &caller, name_of(&request.namespace), kind, deadline)
                .await
        };
        prepare.await.map_err(|error| ApiError::new(error.outcome(Outcome::NotApplied), false))?;

        let has_id = !request.request_id.is_empty();
        let loaded = self.redis.load(context, request).await;
        loaded.map_err(|error| failure(error, has_id))
    }

    /// Creates the namespace as a first write does. The commit of a job with an id never does.
    async fn create_if_missing(
        &self,
        context: &RequestContext,
        caller: &Principal,
        name: &str,
        kind: Kind,
        deadline: Instant,
    ) -> Result<(), Error> {
        let tables = self.namespaces.tables();
        let call = Operation::CreateNamespace.on(name).detail("by its first write".to_owned());
        if tables.namespace(name).is_some() || !caller.may(&call) {
            return self.namespaces.find(name, deadline).await.map(drop);
        }
        let is_writable =
            kind == Kind::String || kind.merges() || tables.mode_of_new(name) == Mode::Strong;
        self.namespaces.find_or_create(name, |_| is_writable, deadline).await?;
        if self.namespaces.tables().namespace(name).is_some_and(|row| row.from_default) {
            self.access.audit.begin(context, caller.token(), &call).finish(None);
        }
        Ok(())
    }
}

fn failure(error: Error, is_idempotent: bool) -> ApiError {
    ApiError::new(
        if error.is_unknown() { error } else { error.outcome(Outcome::NotApplied) },
        is_idempotent,
    )
}
