//! JSON types for listing, restoring and dismissing conflicts.

use super::{Digits, Number};
use crate::text_or_base64;
use rdb_proto::raft;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A write that lost a conflict. The key and value are encoded as in `Entry`.
#[derive(Debug, Serialize, ToSchema)]
pub struct Conflict {
    /// Identifies the conflict in a request to restore or dismiss it.
    id: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
    deletion: bool,
    version: Digits,
    winner_version: Digits,
    /// Unix time; 0: never. A restore keeps it.
    expires_at_ms: Digits,
    set_aside: bool,
    reason: String,
    /// The stores whose logs contain the conflict.
    stores: Vec<u32>,
    /// Present if the write was to one element. `key` and `value` are then empty.
    #[serde(skip_serializing_if = "Option::is_none")]
    element: Option<ConflictElement>,
}

/// A field of a hash, or a member of a set or a sorted set. A score is decimal text.
#[derive(Debug, Serialize, ToSchema)]
pub struct ConflictElement {
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    /// hash, set or zset.
    #[serde(rename = "type")]
    kind: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    name_base64: Option<String>,
    /// Whether the write removed the element.
    deletion: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
    /// The key's type on the responding store, or `none`. Empty if its replica is unreadable.
    current_type: String,
    /// Both forms are absent if the key has no such element.
    #[serde(skip_serializing_if = "Option::is_none")]
    current_value: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    current_value_base64: Option<String>,
    /// The element's change tag; 0: the key has no such element.
    current_change_tag: Digits,
}

impl From<raft::ConflictElement> for ConflictElement {
    fn from(it: raft::ConflictElement) -> ConflictElement {
        let ((key, key_base64), (name, name_base64)) =
            (text_or_base64(&it.key), text_or_base64(&it.name));
        let (value, value_base64) = it.value.as_deref().map(text_or_base64).unwrap_or_default();
        let (current_value, current_value_base64) =
            it.current_value.as_deref().map(text_or_base64).unwrap_or_default();
        ConflictElement {
            key,
            key_base64,
            kind: it.r#type,
            name,
            name_base64,
            deletion: it.value.is_none(),
            value,
            value_base64,
            current_type: it.current_type,
            current_value,
            current_value_base64,
            current_change_tag: it.current_change_tag.into(),
        }
    }
}

impl From<raft::Conflict> for Conflict {
    fn from(it: raft::Conflict) -> Conflict {
        let (key, key_base64) = text_or_base64(&it.key);
        let (value, value_base64) =
            if it.deletion { (None, None) } else { text_or_base64(&it.value) };
        Conflict {
            id: it.id,
            key,
            key_base64,
            value,
            value_base64,
            deletion: it.deletion,
            version: it.version.into(),
            winner_version: it.winner_version.into(),
            expires_at_ms: it.expires_at_ms.into(),
            set_aside: it.set_aside,
            reason: it.reason,
            stores: it.stores,
            element: it.element.map(ConflictElement::from),
        }
    }
}

/// A list of conflicts.
#[derive(ToSchema)]
#[expect(dead_code, reason = "it describes the document that `conflicts` streams")]
pub struct ConflictList {
    conflicts: Vec<Conflict>,
    /// Whether the list was truncated at `limit`.
    more: bool,
    /// Unreachable stores, whose logs are not included.
    missing_stores: Vec<u32>,
    /// The namespace's conflicts that the log had no space for, since the last acknowledgement.
    dropped: Digits,
}

/// The conflicts to restore. Set `id` or `all`, or neither if the query has a `prefix`.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Restore {
    /// A conflict id from the listing.
    #[serde(default)]
    #[schema(required = false)]
    pub id: String,
    #[serde(default)]
    #[schema(required = false)]
    pub all: bool,
    /// Names the default: skip keys and elements that may have been written since the conflict. False has no effect.
    #[serde(default)]
    #[schema(required = false)]
    pub if_untouched: bool,
    /// Replace later writes too. They are not kept.
    #[serde(default)]
    #[schema(required = false)]
    pub overwrite: bool,
    /// With `id` and `overwrite`: skip the conflict unless its key or element still has this change tag; 0: it is absent.
    #[schema(value_type = Option<super::txn::Unsigned>)]
    pub change_tag: Option<Number>,
}

/// The result of a restore.
#[derive(Debug, Serialize, ToSchema)]
pub struct Restored {
    restored: Digits,
    skipped: Digits,
    warnings: Vec<String>,
}

impl From<raft::RestoreConflictResponse> for Restored {
    fn from(it: raft::RestoreConflictResponse) -> Restored {
        Restored { restored: it.restored.into(), skipped: it.skipped.into(), warnings: it.warnings }
    }
}

/// The conflicts to dismiss. Set `id`, `all` or `dropped`, or none if the query has a `prefix`.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Dismiss {
    /// A conflict id from the listing.
    #[serde(default)]
    #[schema(required = false)]
    pub id: String,
    #[serde(default)]
    #[schema(required = false)]
    pub all: bool,
    /// Acknowledges the conflicts that the log had no space for, and removes none.
    #[serde(default)]
    #[schema(required = false)]
    pub dropped: bool,
}

/// The result of a dismissal.
#[derive(Debug, Serialize, ToSchema)]
pub struct Dismissed {
    dismissed: Digits,
    warnings: Vec<String>,
}

impl From<raft::DismissConflictsResponse> for Dismissed {
    fn from(it: raft::DismissConflictsResponse) -> Dismissed {
        Dismissed { dismissed: it.dismissed.into(), warnings: it.warnings }
    }
}
