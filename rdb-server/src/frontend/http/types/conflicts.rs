//! JSON types for listing and restoring conflicts.

use super::Digits;
use crate::frontend::http::encoding::text_or_base64;
use rdb_proto::raft;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A write that lost. Key and value as in [`Entry`].
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Conflict {
    /// For restoring it.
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
    set_aside: bool,
    reason: String,
    /// The replicas in whose logs it stands.
    stores: Vec<u32>,
}

impl From<raft::Conflict> for Conflict {
    fn from(it: raft::Conflict) -> Conflict {
        let (key, key_base64) = text_or_base64(&it.key);
        let (value, value_base64) = if it.deletion {
            (None, None)
        } else {
            text_or_base64(&it.value)
        };
        Conflict {
            id: it.id,
            key,
            key_base64,
            value,
            value_base64,
            deletion: it.deletion,
            version: it.version.into(),
            winner_version: it.winner_version.into(),
            set_aside: it.set_aside,
            reason: it.reason,
            stores: it.stores,
        }
    }
}

/// Writes that lost.
#[derive(ToSchema)]
#[expect(
    dead_code,
    reason = "it describes what `conflicts` writes piece by piece"
)]
pub(crate) struct ConflictList {
    conflicts: Vec<Conflict>,
    /// There are more than `limit`.
    more: bool,
    /// Stores whose logs are not in it: they do not answer.
    missing_stores: Vec<u32>,
}

/// Which lost writes to write again: one, or all; neither where the query says a prefix.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Restore {
    /// Of a conflict, as the listing has it.
    #[serde(default)]
    #[schema(required = false)]
    pub(crate) id: String,
    #[serde(default)]
    #[schema(required = false)]
    pub(crate) all: bool,
    /// Only where the key was not written since.
    #[serde(default)]
    #[schema(required = false)]
    pub(crate) if_untouched: bool,
}

/// What came of restoring.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Restored {
    restored: Digits,
    skipped: Digits,
    warnings: Vec<String>,
}

impl From<raft::RestoreConflictResponse> for Restored {
    fn from(it: raft::RestoreConflictResponse) -> Restored {
        Restored {
            restored: it.restored.into(),
            skipped: it.skipped.into(),
            warnings: it.warnings,
        }
    }
}
