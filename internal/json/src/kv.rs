//! JSON types for key-value requests.

use super::{Digits, mode_name};
use crate::text_or_base64;
use rdb_proto::kv;
use rdb_proto::kv::watch_response::{Event, event::Type};
use serde::Serialize;
use utoipa::ToSchema;

/// The consistency of a read.
#[derive(ToSchema)]
#[schema(rename_all = "lowercase")]
pub enum Consistency {
    /// Linearizable in a strong namespace, and local in an eventual one.
    Default,
    /// `WRONG_MODE` in an eventual namespace.
    Linearizable,
    /// Reads the local replica, which may be behind.
    Stale,
}

/// How a request was served.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct Receipt {
    #[schema(example = "strong")]
    mode: &'static str,
    epoch: Digits,
    store_id: u32,
    region_id: Digits,
    revision: Digits,
    staleness_bound_ms: Digits,
    /// The session token in base64, for the FlareDB-Session header.
    session: String,
}

impl From<&kv::Receipt> for Receipt {
    fn from(receipt: &kv::Receipt) -> Receipt {
        use base64::Engine;
        Receipt {
            mode: mode_name(receipt.mode),
            epoch: receipt.epoch.into(),
            store_id: receipt.store_id,
            region_id: receipt.region_id.into(),
            revision: receipt.revision.into(),
            staleness_bound_ms: receipt.staleness_bound_ms.into(),
            session: base64::prelude::BASE64_STANDARD.encode(&receipt.session),
        }
    }
}

/// A value was written.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Written)]
pub struct Put {
    /// The new version. Quote it to use it in `If-Match`.
    pub version: Digits,
    pub receipt: Receipt,
}

/// A key was deleted.
#[derive(Debug, Serialize, ToSchema)]
pub struct Deleted {
    /// Whether the key existed.
    pub existed: bool,
    /// The version of the deletion; 0 if nothing was deleted or the request was a compare-and-swap.
    pub version: Digits,
    pub receipt: Receipt,
}

/// A key-value pair. Valid UTF-8 is returned in `key` and `value`, other bytes in `key_base64` and
/// `value_base64`.
#[derive(Debug, Serialize, ToSchema)]
pub struct Entry {
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
    /// hash, list, set, zset or stream. Absent for a string. A collection has no `value`.
    #[serde(skip_serializing_if = "Option::is_none")]
    value_type: Option<&'static str>,
    /// The number of elements of a collection.
    #[serde(skip_serializing_if = "Option::is_none")]
    elements: Option<Digits>,
    version: Digits,
    revision: Digits,
    create_revision: Digits,
    /// Unix time; 0: never.
    expires_at_ms: Digits,
}

impl Entry {
    /// Converts an entry, without its value if `keys_only` is set.
    pub fn of(entry: &kv::KeyValue, keys_only: bool) -> Entry {
        let (key, key_base64) = text_or_base64(&entry.key);
        let collection =
            rdb_proto::convert::value_type(entry.r#type).filter(|kind| kind.is_collection());
        let (value, value_base64) = if keys_only || collection.is_some() {
            (None, None)
        } else {
            text_or_base64(&entry.value)
        };
        Entry {
            key,
            key_base64,
            value,
            value_base64,
            value_type: collection.map(|kind| kind.as_str()),
            elements: collection.map(|_| entry.elements.into()),
            version: entry.version.into(),
            revision: entry.revision.into(),
            create_revision: entry.create_revision.into(),
            expires_at_ms: entry.expires_at_ms.into(),
        }
    }
}

/// A listing.
#[derive(ToSchema)]
#[expect(dead_code, reason = "it describes the document that `scan` streams")]
pub struct Listing {
    entries: Vec<Entry>,
    /// The URL of the next page, or null on the last page.
    #[schema(required = true)]
    next: Option<String>,
    receipt: Receipt,
}

/// The matches among a page of keys.
#[derive(Debug, Serialize, ToSchema)]
pub struct SearchPage {
    /// There may be none, even if a later page has some.
    pub matches: Vec<Match>,
    /// The number of keys that the page covers.
    pub examined: Digits,
    /// The URL of the next page, or null on the last page.
    #[schema(required = true)]
    pub next: Option<String>,
}

/// A key that a search has found.
#[derive(Debug, Serialize, ToSchema)]
pub struct Match {
    pub entry: Entry,
    /// The size of its value. That of a collection is estimated from its first elements.
    pub bytes: Digits,
}

/// A page of the keys and folders directly under a prefix.
#[derive(Debug, Serialize, ToSchema)]
pub struct FolderListing {
    pub folders: Vec<Folder>,
    /// The keys that are in none of the folders.
    pub entries: Vec<Entry>,
    /// The URL of the next page, or null on the last page.
    #[schema(required = true)]
    pub next: Option<String>,
    pub receipt: Receipt,
}

/// The start of one or more keys, up to and including a separator. It is in `prefix_base64` if it is not UTF-8.
#[derive(Debug, Serialize, ToSchema)]
pub struct Folder {
    #[serde(skip_serializing_if = "Option::is_none")]
    prefix: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    prefix_base64: Option<String>,
}

impl Folder {
    pub fn of(prefix: &[u8]) -> Folder {
        let (prefix, prefix_base64) = text_or_base64(prefix);
        Folder { prefix, prefix_base64 }
    }
}

/// The data of one watch event.
#[derive(Debug, Serialize, ToSchema)]
pub struct Changes {
    /// Empty in a progress notification.
    events: Vec<Change>,
    /// The revision reached; 0 in an eventual namespace.
    revision: Digits,
}

/// A change to a key. Only a put has a value.
#[derive(Debug, Serialize, ToSchema)]
pub struct Change {
    /// put, delete or expire
    #[serde(rename = "type")]
    pub kind: &'static str,
    #[serde(flatten)]
    entry: Entry,
}

impl From<Event> for Change {
    fn from(event: Event) -> Change {
        let kind = event.r#type();
        Change {
            kind: match kind {
                Type::Put => "put",
                Type::Delete => "delete",
                Type::Expire => "expire",
            },
            entry: Entry::of(&event.kv.unwrap_or_default(), kind != Type::Put),
        }
    }
}

impl From<kv::WatchResponse> for Changes {
    fn from(it: kv::WatchResponse) -> Changes {
        Changes {
            events: it.events.into_iter().map(Change::from).collect(),
            revision: it.revision.into(),
        }
    }
}
