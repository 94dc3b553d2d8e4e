//! Checks the records of collections before an import, and turns them into requests.

use crate::exit::Error;
use crate::records::Record;
use crate::text;
use bytes::Bytes;
use prost::Message;
use rdb_client::Client;
use rdb_proto::backup::InspectResponse;
use rdb_proto::collections::element::{Kind as Contents, StreamId};
use rdb_proto::collections::{Element, LoadRequest};
use rdb_proto::kv::Mode;
use rdb_types::Reason;
use rdb_types::collection::Kind;
use std::collections::BTreeSet;

/// A request has about this many bytes, unless it has one element.
const REQUEST_BYTES: u64 = 256 << 10;
/// The most that a request holds beside its key and elements.
const REQUEST_OVERHEAD_BYTES: usize = 256;
/// The most items of a list in a gRPC request.
pub(crate) const MAX_ENTRY_FIELDS: usize = 1 << 16;

/// Checks that the records of each collection are complete, and that a store will accept them.
#[derive(Default)]
pub(crate) struct Checker {
    /// The collection that the next record must continue.
    open: Option<Open>,
}

struct Open {
    /// The key, type and expiry time.
    identity: (Bytes, Kind, u64),
    parts: u64,
    is_empty: bool,
    last_id: (u64, u64),
    groups: BTreeSet<Bytes>,
}

impl Checker {
    /// Errors are messages for the user.
    pub(crate) fn add(
        &mut self,
        record: &Record,
        limits: Option<&InspectResponse>,
    ) -> Result<(), String> {
        let Some(part) = &record.part else {
            return self.finish();
        };
        let identity = (record.key.clone(), part.kind, record.expires_at_ms);
        let mut open = match self
            .open
            .take_if(|open| open.identity == identity && open.parts + 1 == part.number)
        {
            Some(open) => open,
            None if part.number == 1 => {
                self.finish()?;
                Open {
                    identity,
                    parts: 0,
                    is_empty: true,
                    last_id: (0, 0),
                    groups: BTreeSet::new(),
                }
            }
            None => {
                return Err(format!(
                    "part {} must follow part {} of the same key, type and expiry time, which has \"more\": true",
                    part.number,
                    part.number - 1
                ));
            }
        };
        for (at, element) in part.elements.iter().enumerate() {
            let checked = limits.map_or(Ok(()), |limits| check_size(&record.key, element, limits));
            let checked = checked.and_then(|()| open.add(element));
            checked.map_err(|why| format!("element {}: {why}", at + 1))?;
        }
        if open.is_empty && part.kind != Kind::Stream {
            return Err(format!("a {} cannot be empty", part.kind.as_str()));
        }
        open.parts += 1;
        self.open = part.more.then_some(open);
        Ok(())
    }

    /// Fails if a collection lacks its last record.
    pub(crate) fn finish(&self) -> Result<(), String> {
        self.open.as_ref().map_or(Ok(()), |open| {
            let key = text::cell(&open.identity.0);
            Err(format!("part {} of {key} is missing", open.parts + 1))
        })
    }
}

impl Open {
    fn add(&mut self, element: &Element) -> Result<(), String> {
        self.is_empty = false;
        let pair = |id: Option<StreamId>| id.map_or((0, 0), |id| (id.ms, id.sequence));
        let has_group = |name| self.groups.contains(name);
        let why = match &element.kind {
            Some(Contents::Entry(it)) if !(1..=MAX_ENTRY_FIELDS).contains(&it.fields.len()) => {
                "an entry has 1 to 65536 fields"
            }
            Some(Contents::Entry(it)) if pair(it.id) <= self.last_id => {
                "an entry's id must be above 0-0 and all earlier ids"
            }
            Some(Contents::State(it))
                if pair(it.last_id) < self.last_id.max(pair(it.max_deleted_id)) =>
            {
                "last_id is below max_deleted_id or an earlier entry's id"
            }
            Some(Contents::Consumer(it)) if !has_group(&it.group) => "its group must come first",
            Some(Contents::Pending(it)) if !has_group(&it.group) => "its group must come first",
            contents => {
                match contents {
                    Some(Contents::Entry(it)) => self.last_id = pair(it.id),
                    Some(Contents::Group(it)) => drop(self.groups.insert(it.name.clone())),
                    _ => {}
                }
                return Ok(());
            }
        };
        Err(why.to_owned())
    }
}

/// Fails if an element exceeds the cluster's limits.
pub(crate) fn check_size(
    key: &[u8],
    element: &Element,
    limits: &InspectResponse,
) -> Result<(), String> {
    let largest = match &element.kind {
        Some(Contents::Field(it)) => it.name.len().max(it.value.len()),
        Some(Contents::Item(it) | Contents::Member(it)) => it.len(),
        Some(Contents::Scored(it)) => it.member.len(),
        Some(Contents::Entry(it)) => {
            it.fields.iter().map(|it| it.name.len().max(it.value.len())).max().unwrap_or(0)
        }
        Some(Contents::Group(it)) => it.name.len(),
        Some(Contents::Consumer(it)) => it.name.len(),
        Some(Contents::Pending(it)) => it.consumer.len(),
        Some(Contents::State(_)) | None => 0,
    };
    let request = key.len() + element.encoded_len() + REQUEST_OVERHEAD_BYTES;
    for (name, bytes, limit) in
        [("value", largest, limits.max_value_bytes), ("request", request, limits.max_request_bytes)]
    {
        if bytes as u64 > limit {
            return Err(format!("it takes {bytes} bytes, and limits.max_{name} is {limit}"));
        }
    }
    Ok(())
}

/// Fails if the namespace cannot take lists and streams.
pub(crate) async fn check_strong(client: &Client, namespace: &str) -> Result<(), Error> {
    match client.describe_namespace(namespace).await {
        Ok(found) if found.mode == Mode::Eventual as i32 => Err(Error::Io(format!(
            "the file has collections, among them lists or streams, which need a strong namespace, and {namespace} is eventual. Nothing was imported"
        ))),
        Err(error) if error.reason != Some(Reason::NamespaceNotFound) => Err(error.into()),
        _ => Ok(()),
    }
}

/// An estimate of the memory that an element takes, which is also above its size in a request.
pub(crate) fn footprint(element: &Element) -> usize {
    size_of_val(element) + element.encoded_len()
}

/// The total [`footprint`] of the elements that share one request.
pub(crate) fn request_capacity(key: &[u8], max_request_bytes: u64) -> usize {
    let max_bytes = REQUEST_BYTES.min(max_request_bytes) as usize;
    max_bytes.saturating_sub(key.len() + REQUEST_OVERHEAD_BYTES)
}

/// Splits a record into requests, to be sent in order.
pub(crate) fn requests(record: Record, max_request_bytes: u64) -> Vec<LoadRequest> {
    let empty = LoadRequest {
        r#type: record.kind().as_str().to_owned(),
        key: record.key,
        expires_at_ms: i64::try_from(record.expires_at_ms).unwrap_or(i64::MAX),
        has_lifetimes: record.has_lifetimes,
        ..LoadRequest::default()
    };
    let Some(part) = record.part else {
        return vec![LoadRequest { value: record.value, replace: true, ..empty }];
    };
    let max_bytes = request_capacity(&empty.key, max_request_bytes);
    let (mut requests, mut bytes) = (Vec::new(), 0);
    let mut request = LoadRequest { replace: part.number == 1, ..empty.clone() };
    for element in part.elements {
        let size = footprint(&element);
        if bytes > 0 && bytes + size > max_bytes {
            requests.push(std::mem::replace(&mut request, empty.clone()));
            bytes = 0;
        }
        bytes += size;
        request.elements.push(element);
    }
    requests.push(request);
    requests
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::records::jsonl;

    fn check(file: &str) -> Result<(), String> {
        let mut checker = Checker::default();
        let limits =
            InspectResponse { max_value_bytes: 4, max_request_bytes: 4096, ..Default::default() };
        jsonl::read(file.as_bytes(), drop).try_for_each(|it| checker.add(&it?.1, Some(&limits)))?;
        checker.finish()
    }

    #[test]
    fn an_incomplete_or_disordered_collection_is_rejected() {
        let first = r#"{"key":"k","type":"list","elements":["a"],"more":true}"#;
        let second = r#"{"key":"k","type":"list","elements":["b"],"part":2}"#;
        assert_eq!(check(&[first, second, first, second].concat()), Ok(()));
        let stream = |elements| format!(r#"{{"key":"k","type":"stream","elements":[{elements}]}}"#);
        assert_eq!(check(&stream("".to_owned())), Ok(()));
        let entry = r#"{"id":"1-1","fields":[{"field":"a","value":"b"}]}"#;
        let consumer = r#"{"kind":"consumer","group":"g","consumer":"c","seen_at_ms":0}"#;
        for (file, why) in [
            (first.to_owned(), "part 2 of k is missing"),
            ([first, first].concat(), "part 2 of k is missing"),
            ([first, r#"{"key":"l","value":""}"#, second].concat(), "part 2 of k is missing"),
            (second.to_owned(), "must follow part 1"),
            ([first, second, second].concat(), "must follow part 1"),
            ([first, &second.replace("list", "set")].concat(), "must follow part 1"),
            (r#"{"key":"k","type":"set","elements":[]}"#.to_owned(), "cannot be empty"),
            (r#"{"key":"k","type":"set","elements":["12345"]}"#.to_owned(), "max_value is 4"),
            (stream(format!("{entry},{entry}")), "element 2: an entry's id"),
            (stream(consumer.to_owned()), "group must come first"),
        ] {
            let error = check(&file).unwrap_err();
            assert!(error.contains(why), "{file}: {error}");
        }
    }

    #[test]
    fn only_the_first_request_of_a_long_record_replaces_the_key() {
        let file =
            format!(r#"{{"key":"k","type":"list","elements":{:?}}}"#, Vec::from_iter(0..100));
        let (_, record) = jsonl::read(file.as_bytes(), drop).next().unwrap().unwrap();
        let requests = requests(record.clone(), 1024);
        assert!(requests.len() > 1 && requests.iter().all(|it| it.encoded_len() <= 1024));
        assert!(requests[0].replace && !requests[1..].iter().any(|it| it.replace));
        let sent = Vec::from_iter(requests.into_iter().flat_map(|it| it.elements));
        assert_eq!(sent, record.part.unwrap().elements);
    }
}
