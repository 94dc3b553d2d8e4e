//! JSON types for key-value requests.

use super::{Digits, mode_name};
use crate::frontend::http::encoding::text_or_base64;
use rdb_proto::kv;
use serde::Serialize;
use utoipa::ToSchema;

/// How fresh a read is.
#[derive(ToSchema)]
#[schema(rename_all = "lowercase")]
#[expect(dead_code, reason = "it describes a parameter, which `Query` reads")]
pub(crate) enum Consistency {
    /// What the namespace's mode offers.
    Default,
    /// `WRONG_MODE` in an eventual namespace.
    Linearizable,
    /// This replica, now.
    Stale,
}

/// Whatever is there.
#[derive(ToSchema)]
#[expect(dead_code, reason = "it describes a header, which `kv` reads")]
pub(crate) enum Star {
    /// Nothing may be there.
    #[schema(rename = "*")]
    Star,
}

/// How an answer was served.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub(crate) struct Receipt {
    #[schema(example = "strong")]
    mode: &'static str,
    epoch: Digits,
    store_id: u32,
    region_id: Digits,
    revision: Digits,
    staleness_bound_ms: Digits,
    /// What the session has seen, base64: for the header FlareDB-Session.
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
pub(crate) struct Put {
    /// The new version: what `If-Match` takes, in quotes.
    pub(crate) version: Digits,
    pub(crate) receipt: Receipt,
}

/// A key was deleted.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Deleted {
    /// Whether it was there.
    pub(crate) existed: bool,
    /// The version of the deletion; 0 where nothing had to be deleted, and of a compare-and-swap.
    pub(crate) version: Digits,
    pub(crate) receipt: Receipt,
}

/// A key and its value in a listing. A key or value that is UTF-8 stands in `key` or `value`, any other in
/// `key_base64` or `value_base64`.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Entry {
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
    version: Digits,
    revision: Digits,
    create_revision: Digits,
    /// Unix time; 0: never.
    expires_at_ms: Digits,
}

impl Entry {
    /// `keys_only`: the value was not asked for.
    pub(crate) fn of(entry: &kv::KeyValue, keys_only: bool) -> Entry {
        let (key, key_base64) = text_or_base64(&entry.key);
        let (value, value_base64) = if keys_only {
            (None, None)
        } else {
            text_or_base64(&entry.value)
        };
        Entry {
            key,
            key_base64,
            value,
            value_base64,
            version: entry.version.into(),
            revision: entry.revision.into(),
            create_revision: entry.create_revision.into(),
            expires_at_ms: entry.expires_at_ms.into(),
        }
    }
}

/// A listing.
#[derive(ToSchema)]
#[expect(
    dead_code,
    reason = "it describes what `listing` writes piece by piece"
)]
pub(crate) struct Listing {
    entries: Vec<Entry>,
    /// The address of what follows; null: this was all.
    #[schema(required = true)]
    next: Option<String>,
    receipt: Receipt,
}
