//! Runs the [loader](rdb_loader) against a cluster.

use super::progress::Status;
use super::wait;
use crate::exit::Error;
use crate::records::Record;
use rdb_client::{Client, ClientError, WriteOptions};
use rdb_proto::backup::load_request::Step;
use rdb_proto::backup::{Abort, Begin, LoadRequest, LoadResponse};
use rdb_proto::collections::{self, Part};
use rdb_types::deadlines::is_due;

pub(crate) type Load = rdb_loader::Load<Remote>;

pub(crate) struct Remote(Client);

impl rdb_loader::Cluster for Remote {
    type Error = ClientError;

    async fn step(&self, request: LoadRequest) -> Result<LoadResponse, ClientError> {
        self.0.load_step(request).await
    }

    async fn write(&self, request: collections::LoadRequest) -> Result<(), ClientError> {
        let (namespace, expires_at_ms) =
            (request.namespace.clone(), request.expires_at_ms.unsigned_abs());
        match self.0.load_collection(&namespace, request, WriteOptions::default()).await {
            // A stream that expires between two parts has lost the groups that the second one needs.
            Err(error)
                if error.code == tonic::Code::InvalidArgument
                    && is_due(expires_at_ms, crate::records::now_ms()) =>
            {
                Ok(())
            }
            written => written.map(drop),
        }
    }
}

/// Begins a load. [`super::supervise`] aborts it unless it is published.
pub(crate) fn begin(
    client: &Client,
    target: &str,
    begin: Begin,
    max_request_bytes: u64,
    status: &Status,
) -> Result<Load, ClientError> {
    let id = rand::random::<u64>().max(1);
    let load = wait(Load::begin(Remote(client.clone()), (target, id), begin, max_request_bytes))?;
    status.lock().loads.push((client.clone(), target.to_owned(), id));
    Ok(load)
}

pub(crate) fn publish(load: &mut Load, target: &str, status: &Status) -> Result<(), Error> {
    let kept_as = wait(load.publish())?;
    let mut progress = status.lock();
    progress.loads.retain(|(_, name, _)| name != target);
    if let Some(name) = kept_as {
        progress.note(&format!(
            "the earlier data of {target} is kept as namespace {name}; `flaredb ns delete {name}` frees its space"
        ));
    }
    Ok(())
}

/// Deletes the hidden namespace of a load, or with the id 0 of any load of the target.
pub(crate) async fn abort(client: &Client, target: &str, load_id: u64) -> Result<(), ClientError> {
    let step = Some(Step::Abort(Abort {}));
    client.load_step(LoadRequest { namespace: target.to_owned(), load_id, step }).await.map(drop)
}

/// Splits a record into parts that each fit in a request.
pub(super) fn parts_of(record: Record, max_request_bytes: u64) -> impl Iterator<Item = Part> {
    let (has_more, requests) =
        (record.has_more(), crate::cmd::import::collections::requests(record, max_request_bytes));
    let last = requests.len() - 1;
    requests.into_iter().enumerate().map(move |(at, request)| {
        let collections::LoadRequest { key, r#type, expires_at_ms, value, elements, .. } = request;
        Part { key, r#type, expires_at_ms, value, elements, more: has_more || at < last }
    })
}
