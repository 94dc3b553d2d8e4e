//! A shopping cart in one hash. Each side of the partition adds its own item, and both set the delivery day.

use super::cart::NAMESPACE;
use super::cluster::{Cluster, TIMEOUT};
use super::screen::Screen;
use crate::exit::Error;
use crate::text;
use rdb_client::proto::collections::element::{Field, Kind};
use rdb_client::proto::collections::{Element, LoadRequest};
use rdb_client::proto::raft::ConflictElement;
use rdb_client::{Client, ClientError, ConflictSelection, PageOptions, ReadOptions, WriteOptions};
use rdb_types::StoreId;
use rdb_workload::wait::{ensure, eventually};
use std::collections::BTreeMap;

pub(super) const KEY: &str = "alice";
/// The field that both sides set.
pub(super) const CONTESTED: &str = "delivery";
/// The fields that each side sets, in the order of the writes.
pub(super) const WRITES: [[(&str, &str); 2]; 2] =
    [[("apples", "3"), (CONTESTED, "Monday")], [("pears", "2"), (CONTESTED, "Friday")]];

/// The values of a hash by field.
pub(super) type Fields = BTreeMap<String, String>;

/// The observations of the hash after healing.
#[derive(Debug)]
pub(super) struct Merged {
    /// Each store's replica of the hash.
    pub(super) found: Vec<(StoreId, Fields)>,
    /// The fields in the conflict log.
    pub(super) listed: Fields,
    /// The hash after those were restored.
    pub(super) restored: Result<Fields, String>,
}

/// Sets fields of the hash, as `HSET` does.
pub(super) async fn set(
    client: &Client,
    fields: [(&'static str, &'static str); 2],
) -> Result<(), ClientError> {
    let elements = fields.map(|(name, value)| Element {
        kind: Some(Kind::Field(Field { name: name.into(), value: value.into(), expires_at_ms: 0 })),
    });
    let request = LoadRequest {
        key: KEY.into(),
        r#type: "hash".to_owned(),
        elements: elements.into(),
        ..LoadRequest::default()
    };
    client.load_collection(NAMESPACE, request, WriteOptions::default()).await.map(drop)
}

/// Reads the hash on every store, then restores `conflicts`, which are given with their ids.
pub(super) async fn observe(
    screen: &Screen,
    cluster: &Cluster,
    client: &Client,
    conflicts: Vec<(String, ConflictElement)>,
) -> Result<Merged, Error> {
    let mut found = Vec::new();
    for store in cluster.ids() {
        found.push((store, read(&cluster.probe(store)?).await?));
    }
    let before = found.first().map(|(_, it)| it.clone()).unwrap_or_default();
    screen.say(format!("{NAMESPACE}: after healing, the hash {KEY} is {}", show(&before)))?;

    let mut listed = Fields::new();
    for (id, element) in conflicts {
        listed.insert(text::cell(&element.name), text::cell(&element.value.unwrap_or_default()));
        client.restore_conflicts(NAMESPACE, ConflictSelection::id(&id), true).await?;
    }
    let restored = eventually(TIMEOUT, "the restore changes the hash", async || {
        let now = read(client).await.map_err(|error| error.to_string())?;
        ensure(now != before, "it is unchanged").map(|()| now)
    });
    let restored = restored.await.map_err(|error| error.to_string());
    if let Ok(now) = &restored {
        screen.say(format!(
            "{NAMESPACE}: both sides set {CONTESTED}, so {} lost and is listed; restored it, and the hash is {}",
            show(&listed),
            show(now)
        ))?;
    }
    Ok(Merged { found, listed, restored })
}

async fn read(client: &Client) -> Result<Fields, ClientError> {
    let options = PageOptions::default().with_read(ReadOptions::stale());
    let page = client.read_collection(NAMESPACE, KEY, options).await?;
    let fields = page.elements.into_iter().filter_map(|element| match element.kind? {
        Kind::Field(field) => Some((text::cell(&field.name), text::cell(&field.value))),
        _ => None,
    });
    Ok(fields.collect())
}

/// Collects pairs of field and value. The last value of a field wins.
pub(super) fn fields(pairs: impl IntoIterator<Item = (&'static str, &'static str)>) -> Fields {
    let mut fields = Fields::new();
    fields.extend(pairs.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())));
    fields
}

/// Formats fields as `{apples: 3, pears: 2}`.
pub(super) fn show(fields: &Fields) -> String {
    let fields = Vec::from_iter(fields.iter().map(|(name, value)| format!("{name}: {value}")));
    format!("{{{}}}", fields.join(", "))
}
