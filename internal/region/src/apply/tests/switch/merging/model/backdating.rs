//! Adds the deadlines of fields to the schedules. The specification has none, so this
//! checks only that replicas converge, have consistent rows and keep no garbage.

use super::super::commands::subkey_of;
use super::*;
use prost::Message;
use rdb_proto::raft::CollectionWrites;
use rdb_types::collection::row_key;

#[derive(Clone, Debug)]
enum Action {
    Other(Event),
    /// Adds to a field of the first key, and may give it a time to live, where 0 is none.
    Edit {
        at: usize,
        field: u16,
        by: u64,
        ttl_ms: Option<u64>,
    },
}

fn action() -> impl Strategy<Value = Action> {
    let ttl_ms = prop::option::weighted(0.7, prop::sample::select(vec![0, 150, 600, LONG_MS]));
    prop_oneof![
        6 => event().prop_map(Action::Other),
        2 => (0..3usize, 0..2u16, 0..2u64, ttl_ms).prop_map(|(at, field, by, ttl_ms)| Action::Edit { at, field, by, ttl_ms }),
    ]
}

fn amended(op: WriteOp, amend: impl FnOnce(&mut CollectionWrites)) -> WriteOp {
    let mut writes = op.collection_writes().unwrap();
    amend(&mut writes);
    let value = [op.txn().unwrap().encode_to_vec(), writes.encode_to_vec()].concat().into();
    WriteOp { kind: Kind::Collections.into(), value, ..op }
}

impl Cluster {
    fn edit(&mut self, at: usize, field: u16, by: u64, ttl_ms: Option<u64>) -> Option<Applied> {
        let now_ms =
            self.next_timestamp(at).unix_ms().max(self.stores[at].local.expired_through_ms);
        let row = self.stores[at]
            .records()
            .remove(&row_key(KEYS[0], &subkey_of((RecordKind::Hash, field))));
        let before_ms = row.map(|it| it.expires_at_ms).filter(|it| *it > now_ms).unwrap_or(0);
        let op = amended(Command::Hincrby(field).to_op(KEYS[0], by, self.read(at, 0))?, |it| {
            it.valid_before_ms = before_ms;
            it.writes[0].rows[0].expires_at_ms =
                ttl_ms.map_or(before_ms, |ms| if ms == 0 { 0 } else { now_ms + ms });
        });
        Some(self.accept(at, &op))
    }
}

proptest! {
    #![proptest_config(config(200))]

    #[test]
    fn replicas_converge_with_deadlines(
        skews_ms in prop::array::uniform3(prop::sample::select(vec![0u64, 0, 250, 900])),
        actions in prop::collection::vec(action(), 1..100),
    ) {
        let mut model = Model::new(skews_ms, &[]);
        for action in actions {
            let cluster = &mut model.cluster;
            match action {
                Action::Other(Event::SealAndReopen | Event::StrongPeriod(_)) => cluster.seal(true),
                Action::Other(event) => model.step(&event),
                Action::Edit { at, field, by, ttl_ms } => _ = cluster.edit(at, field, by, ttl_ms),
            }
        }
        model.cluster.settle();
    }
}
