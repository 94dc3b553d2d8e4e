//! Loads collections, and edits keys and elements, as jobs whose commands are in no table.
//!
//! Invariant: a load's id is a digest of the whole request, so a retry is applied at most once. In an eventual
//! namespace, that holds on the stores that have received the first attempt, and through the store that forwarded it.

use super::client::Client;
use super::job::{Done, Job};
use crate::Redis;
use crate::elements::{UNFINISHED_AT_MS, from_message};
use crate::store::Pending;
use bytes::Bytes;
use prost::Message;
use rdb_proto::collections::LoadRequest;
use rdb_redis::command::{Command, Handler};
use rdb_redis::db::Db;
use rdb_redis::elements::{self, Batch, Element};
use rdb_redis::parse::Args;
use rdb_redis::reply::{self, Abort, Reply};
use rdb_region::request_ids::is_reused;
use rdb_request::context::RequestContext;
use rdb_request::shard::ShardRef;
use rdb_runtime::error::{Error, Kind as ErrorKind};
use rdb_types::collection::Kind;
use rdb_types::{Deadline, Expiry, Reason, RequestId, request_id};
use std::sync::Arc;

/// Its arguments are the key and an encoded request. Without fixed keys, it runs on a blocking thread.
pub(super) static LOAD: Command = Command {
    name: "load",
    arity: 3,
    keys: [0; 3],
    find_keys: Some(|args| &args[1..2]),
    writes: true,
    handler: Handler::Data(run),
};

impl Redis {
    /// Writes elements to one key, atomically. The request has been admitted, and its namespace exists.
    pub fn load<'a>(
        self: &'a Arc<Self>,
        context: &RequestContext,
        request: LoadRequest,
    ) -> Pending<'a, ()> {
        let client = self.client_without_connection(context, ShardRef::whole(&request.namespace));
        Box::pin(async move {
            let encoded = Bytes::from(request.encode_to_vec());
            let id = (!request.request_id.is_empty()).then(|| {
                Bytes::copy_from_slice(
                    ring::digest::digest(&ring::digest::SHA256, &encoded).as_ref(),
                )
            });
            let job = Job::of(vec![(&LOAD, vec![LOAD.name.into(), request.key, encoded])]);
            let request_id = id.as_ref().map(|it| with_time_of(request.request_id, it));
            let loaded = self.run_alone(&client, Arc::new(Job { request_id, ..job }), id).await;
            loaded.and_then(|done| match done.into_reply() {
                Reply::Error(_) => {
                    let text = format!("the key holds another type than {}", request.r#type);
                    Err(Error::invalid("key", text).kind(ErrorKind::WrongType))
                }
                reply if reply == false.into() => {
                    Err(Error::new(Reason::Refused, "the key is not as the request expects")
                        .with("condition", true))
                }
                _ => Ok(()),
            })
        })
    }

    /// Runs [`elements::EDIT`] or [`elements::EDIT_KEY`], and returns whether it was applied. The request has been admitted.
    pub fn edit<'a>(
        self: &'a Arc<Self>,
        context: &RequestContext,
        namespace: &str,
        edit: (&'static Command, Args),
    ) -> Pending<'a, bool> {
        let client = self.client_without_connection(context, ShardRef::whole(namespace));
        Box::pin(async move {
            match self.run_job(&client, Job::of(vec![edit])).await?.into_reply() {
                Reply::Error(text) if text.starts_with("ERR ") => {
                    Err(Error::invalid("body", &text[4..]))
                }
                reply => Ok(reply == true.into()),
            }
        })
    }

    /// Succeeds if `error` only shows that an earlier attempt of the load with this id was applied.
    pub(super) async fn find_earlier_load(
        self: &Arc<Self>,
        client: &Client,
        id: &Bytes,
        error: Error,
    ) -> Result<Done, Error> {
        let is_applied = match error.reason {
            // A load records no reply, so this is how an earlier attempt shows.
            Reason::RequestIdExpired => {
                let snapshot = self.store.snapshot(&client.context, &client.shard, false).await;
                snapshot.and_then(|it| it.job_result(id)).is_ok_and(|result| result.is_some())
            }
            // In an eventual namespace, an earlier attempt has used the id for a commit with another header.
            _ => is_reused(&error),
        };
        if is_applied { Ok(Done::default()) } else { Err(error) }
    }
}

/// The request id of an eventual load's commit. It keeps the time of the client's id, by which a store tells whether another
/// replica may have applied it.
fn with_time_of(given: Bytes, digest: &Bytes) -> Bytes {
    let made_ms = RequestId::new(request_id::of_client(given)).and_then(|it| it.made_at_ms());
    let Some((made_ms, bits)) = made_ms.zip(digest.first_chunk()) else { return digest.clone() };
    let id = uuid::Builder::from_unix_timestamp_millis(made_ms, bits).into_uuid();
    Bytes::copy_from_slice(id.as_bytes())
}

/// The type of value that a request names.
pub fn kind_of(request: &LoadRequest) -> Result<Kind, String> {
    let may_be_string = request.replace && request.elements.is_empty();
    let kind = Kind::ALL.into_iter().find(|it| {
        (it.is_collection() || (may_be_string && *it == Kind::String))
            && it.as_str() == request.r#type
    });
    kind.ok_or_else(|| "the type must be hash, list, set, zset or stream".to_owned())
}

fn run(db: &mut Db, args: &[Bytes]) -> reply::Outcome {
    let request = LoadRequest::decode(args[2].clone());
    let request = request.map_err(|error| Abort::Rejected(error.to_string()))?;
    let kind = kind_of(&request).map_err(Abort::Rejected)?;
    let elements: Option<Vec<_>> = request.elements.into_iter().map(from_message).collect();
    let elements = elements.ok_or_else(|| Abort::Rejected("an element is empty".to_owned()))?;
    db.hold(elements.iter().map(Element::size).sum())?;
    let has_lifetimes = request.has_lifetimes;
    let at = Deadline::loaded(request.expires_at_ms.unsigned_abs(), db.clock_lead(), has_lifetimes);
    let expiry = (request.expires_at_ms > 0).then_some(Expiry::At(at));
    let expiry = expiry.or(request.persists.then_some(Expiry::Never));
    let batch =
        Batch { kind, elements: &elements, is_replacing: request.replace, expiry, has_lifetimes };
    let key = &args[1];
    if let Some(version) = request.expected_version
        && !elements::has_version(db, key, version)?
    {
        return Ok(false.into());
    }
    if request.only_extends && !elements::only_extends(db, key, batch)? {
        return Ok(false.into());
    }
    // Without its mark, the key is another client's by now.
    let is_marked = |expiry| matches!(expiry, Expiry::At(at) if at.signed_ms() >= UNFINISHED_AT_MS);
    if request.only_extends
        && request.persists
        && !db.read(key)?.is_some_and(|it| is_marked(it.expiry))
    {
        return Ok(false.into());
    }
    match kind {
        Kind::String => elements::load_string(db, key, request.value, expiry)?,
        _ => elements::load(db, key, batch)?,
    }
    Ok(Reply::ok())
}
