//! Answers writes to a namespace that does not exist, when they would store nothing.
//!
//! Invariant: the result is the one that a new, empty namespace would give. No region served the
//! write, so its receipt names only the store.

use crate::region::{Written, local_atomics_hint, strong_only};
use prost::Message;
use rdb_proto::kv::{Receipt, TxnResponse};
use rdb_proto::raft::{WriteOp, write_op::Kind, write_result::Applied};
use rdb_region::meta::WriteRules;
use rdb_region::txn::{self, Commit, NoRecords, Writes};
use rdb_runtime::error::{Error, Outcome};
use rdb_types::{Mode, Reason, StoreId};

/// Whether `op` would store a value in an empty namespace with these rules.
pub(super) fn stores(op: &WriteOp, rules: WriteRules) -> bool {
    let is_allowed = rules.mode == Mode::Strong || strong_only(op, rules.atomics).is_none();
    match op.kind() {
        Kind::Put => true,
        Kind::CasPut => is_allowed && op.expected_version == 0,
        Kind::Delete | Kind::CasDelete | Kind::Upload | Kind::Clear => false,
        Kind::Txn | Kind::Collections => {
            is_allowed && evaluate(op).is_ok_and(|(_, writes)| writes.values().any(Option::is_some))
        }
    }
}

fn evaluate(op: &WriteOp) -> Result<(TxnResponse, Writes), Error> {
    let commit = Commit { max_value_bytes: op.max_value_bytes, ..Commit::default() };
    txn::evaluate(&NoRecords, &op.txn().unwrap_or_default(), commit)
}

/// The result of an operation that stores nothing. `rules` are those that the namespace would get.
pub(super) fn answer(
    me: StoreId,
    namespace: &str,
    rules: WriteRules,
    op: &WriteOp,
) -> Result<Written, Error> {
    let compares = matches!(op.kind(), Kind::CasPut | Kind::CasDelete);
    if let (Some(what), Mode::Eventual) = (strong_only(op, rules.atomics), rules.mode) {
        let mut hint = format!("create it with `flaredb ns create {namespace} --mode strong`");
        if !op.only_strong {
            hint += &local_atomics_hint("create", namespace);
        }
        let text = format!(
            "{what} needs a strong namespace, and {namespace:?} would be created as eventual: {hint}"
        );
        return Err(Error::new(Reason::WrongMode, text)
            .with("namespace", namespace)
            .with("mode", rules.mode)
            .with("hint", hint)
            .outcome(Outcome::NotApplied));
    }
    Ok(Written {
        applied: Applied {
            swapped: compares && op.expected_version == 0,
            txn: match op.kind() {
                Kind::Txn | Kind::Collections => evaluate(op)?.0.encode_to_vec().into(),
                _ => Default::default(),
            },
            ..Applied::default()
        },
        receipt: Receipt { store_id: u32::from(me.get()), ..Receipt::default() },
    })
}
