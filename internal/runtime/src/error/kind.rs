//! Causes that a store tells apart within one [`Reason`], and their forms on the wire.
//!
//! To add one, add a variant to [`Kind`] and a row to `FORMS`.

use rdb_types::Reason;
use std::collections::BTreeMap;
use tonic::Code;

/// A cause that is more specific than the error's reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A well-formed argument names something that does not exist.
    NotFound,
    /// The caller's credentials are invalid.
    Unauthenticated,
    /// The caller presented no credentials.
    NoCredentials,
    /// The caller lacks the required grant.
    PermissionDenied,
    /// The operation needs a strong namespace.
    NeedsStrong,
    /// The operation needs a string, and the key holds a collection.
    WrongType,
    /// This store's replica does not serve the namespace, or no longer does. Another store or region may.
    Moved,
    /// A shard has given the key to another by a split. The router follows it, so clients never see this.
    OutOfRange,
    /// An atomic operation in a sharded namespace has keys of several groups.
    CrossGroup,
    /// The write did not fit in its batch. The router sends it again.
    Postponed,
    /// The replica holds a write that has stayed unreplicated for longer than `max_unreplicated`.
    Unreplicated,
    /// A load is taking the namespace's place, or has. The router looks the name up again.
    Replaced,
}

/// How a kind appears to clients and to other stores.
pub(super) struct Form {
    pub(super) kind: Kind,
    /// The metadata key and value that identify the kind.
    pub(super) marker: (&'static str, &'static str),
    /// Replaces the gRPC code of the reason.
    pub(super) code: Code,
    /// Replaces the reason for clients.
    pub(super) name: Option<Reason>,
}

/// A kind without a row leaves this store as its plain reason. If rows share a marker, it decodes as the first.
static FORMS: &[Form] = &[
    Form { kind: Kind::NotFound, marker: ("not_found", "true"), code: Code::NotFound, name: None },
    Form { kind: Kind::Moved, marker: ("moved", "true"), code: Code::Unavailable, name: None },
    Form { kind: Kind::OutOfRange, marker: ("split", "true"), code: Code::Unavailable, name: None },
    Form {
        kind: Kind::CrossGroup,
        marker: ("cross_group", "true"),
        code: Code::InvalidArgument,
        name: None,
    },
    Form {
        kind: Kind::Postponed,
        marker: ("postponed", "true"),
        code: Code::ResourceExhausted,
        name: None,
    },
    Form {
        kind: Kind::Unreplicated,
        marker: ("unreplicated", "true"),
        code: Code::Unavailable,
        name: None,
    },
    Form {
        kind: Kind::Replaced,
        marker: ("replaced", "true"),
        code: Code::Unavailable,
        name: None,
    },
    denial(Kind::Unauthenticated, Code::Unauthenticated, Reason::Unauthenticated),
    denial(Kind::NoCredentials, Code::Unauthenticated, Reason::Unauthenticated),
    denial(Kind::PermissionDenied, Code::PermissionDenied, Reason::PermissionDenied),
    Form {
        kind: Kind::WrongType,
        marker: ("wrong_type", "true"),
        code: Code::FailedPrecondition,
        name: Some(Reason::WrongType),
    },
];

const fn denial(kind: Kind, code: Code, name: Reason) -> Form {
    Form { kind, marker: ("access", name.as_str()), code, name: Some(name) }
}

impl Kind {
    pub(super) fn form(self) -> Option<&'static Form> {
        FORMS.iter().find(|form| form.kind == self)
    }

    /// Removes a kind's marker from `metadata`.
    pub(super) fn take_from(metadata: &mut BTreeMap<String, String>) -> Option<Kind> {
        let form = FORMS.iter().find(|form| super::take(metadata, form.marker))?;
        Some(form.kind)
    }
}
