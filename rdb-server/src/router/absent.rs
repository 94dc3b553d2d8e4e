//! Answers writes to a namespace that does not exist, when they would store nothing.
//!
//! Invariant: the result is the one that a new, empty namespace would give. No region served the
//! write, so its receipt names only the store.

use super::Written;
use rdb_proto::kv::Receipt;
use rdb_proto::raft::{WriteOp, write_op::Kind, write_result::Applied};
use rdb_runtime::error::{Error, Outcome};
use rdb_types::{Mode, Reason, StoreId};

/// Whether `op` would store a value in an empty namespace of this mode.
pub(super) fn stores(op: &WriteOp, mode: Mode) -> bool {
    match op.kind() {
        Kind::Put => true,
        Kind::CasPut => mode == Mode::Strong && op.expected_version == 0,
        Kind::Delete | Kind::CasDelete => false,
    }
}

/// The result of an operation that stores nothing. `mode` is the one that the namespace would get.
pub(super) fn answer(
    me: StoreId,
    namespace: &str,
    mode: Mode,
    op: &WriteOp,
) -> Result<Written, Error> {
    let compares = matches!(op.kind(), Kind::CasPut | Kind::CasDelete);
    if compares && mode == Mode::Eventual {
        let hint = format!("create it with `flaredb ns create {namespace} --mode strong`");
        let text = format!(
            "compare-and-swap needs a strong namespace, and {namespace:?} would be created as eventual: {hint}"
        );
        return Err(Error::new(Reason::WrongMode, text)
            .with("namespace", namespace)
            .with("mode", mode)
            .with("hint", hint)
            .outcome(Outcome::NotApplied));
    }
    Ok(Written {
        applied: Applied {
            swapped: compares && op.expected_version == 0,
            ..Applied::default()
        },
        receipt: Receipt {
            store_id: u32::from(me.get()),
            ..Receipt::default()
        },
    })
}
