//! A corrupt store's requests to the other members, before it gives up its data directory. The network is an argument.
//!
//! Invariant: unless it is forced, [`Salvager::hand_over`] succeeds only if another replica has synced every eventual write that
//! the store has acknowledged, and every region has a quorum and an intact replica without the store.

use super::joining::SendJoin;
use rdb_proto::WIRE_VERSION;
use rdb_proto::raft::salvage::Stage;
use rdb_proto::raft::{
    Inventory, JoinReply, JoinRequest, OwnWrites, Salvage, SalvageReply, StoreRow,
};
use rdb_region::inventory::{Remains, store_of};
use rdb_runtime::error::Error;
use rdb_types::{NamespaceId, Reason};
use std::collections::BTreeSet;

/// The number of logs whose state one request asks for.
const LOGS_PER_REQUEST: usize = 64;

/// Why a store cannot be rebuilt.
#[derive(Debug)]
pub enum Obstacle {
    /// This may pass by itself.
    Temporary(String),
    /// An operator has to act.
    Permanent(String),
}

/// The result of [`Salvager::hand_over`].
pub struct HandedOver {
    /// The store's entry in the store table.
    pub store: StoreRow,
    /// The number of origin log entries that only this store had.
    pub entries: usize,
    /// The namespaces in which writes may be lost.
    pub lost: BTreeSet<String>,
}

/// Speaks for a corrupt store.
pub struct Salvager<'a> {
    /// Reaches the other members.
    pub send: &'a SendJoin,
    /// Their addresses. The one that has answered last comes first.
    pub addresses: Vec<String>,
    /// What is left of the store.
    pub remains: &'a Remains,
}

impl Salvager<'_> {
    /// Sends a request to each member in turn, until one decides it. `why` is for the event log.
    pub async fn ask(
        &mut self,
        stage: Stage,
        why: &str,
        logs: Vec<OwnWrites>,
    ) -> Result<SalvageReply, Obstacle> {
        let inventory = Some(Inventory { logs, journal_salt: 0, ..self.remains.inventory.clone() });
        let salvage = Some(Salvage { stage: stage.into(), why: why.to_owned(), inventory });
        let request = JoinRequest {
            salvage,
            probe: true,
            wire_version: WIRE_VERSION,
            ..JoinRequest::default()
        };
        let (mut unreachable, mut answered) = (None, None);
        for (at, address) in self.addresses.clone().iter().enumerate() {
            match (self.send)(address, request.clone()).await {
                Ok(JoinReply { salvage: Some(reply), .. }) => {
                    self.addresses.swap(0, at);
                    return Ok(reply);
                }
                Ok(JoinReply { error: Some(error), .. }) => match Error::from_wire(error) {
                    error if error.reason == Reason::Refused => {
                        return Err(Obstacle::Permanent(error.message));
                    }
                    error => answered = answered.or(Some(error.message)),
                },
                Ok(_) => unreachable = Some(format!("{address} is not a member")),
                Err(why) => unreachable = Some(format!("{address}: {why}")),
            }
        }
        let alone =
            || Obstacle::Permanent("no other store has its data. Restore a backup".to_owned());
        Err(answered.or(unreachable).map_or_else(alone, Obstacle::Temporary))
    }

    /// Gives the other replicas the writes that they lack. It can be repeated.
    pub async fn hand_over(
        &mut self,
        error: &str,
        is_forced: bool,
    ) -> Result<HandedOver, Obstacle> {
        let (remains, me) = (self.remains, store_of(&self.remains.inventory));
        let why = &format!(
            "store {me} has stopped, and rebuilds itself once the others can do without it: {error}"
        );
        let SalvageReply { store, eventual, .. } =
            self.ask(Stage::Stopped, why, Vec::new()).await?;
        let mut lost = BTreeSet::from_iter(
            eventual.keys().copied().filter(|id| !remains.is_known(NamespaceId(*id))),
        );
        let mut logs = remains.inventory.logs.clone();
        lost.extend(
            logs.iter()
                .filter(|it| it.has_unreported && eventual.contains_key(&it.namespace_id))
                .map(|it| it.namespace_id),
        );
        logs.retain(|log| log.sequence > 0);

        let mut count = 0;
        for logs in logs.chunks(LOGS_PER_REQUEST) {
            let mut answers =
                self.ask(Stage::Stopped, why, logs.to_vec()).await?.received.into_iter();
            for log in logs {
                let mut received = answers.next().unwrap_or_default();
                while received.sequence < log.sequence {
                    let (before, mut entries) =
                        (received.sequence, remains.entries_after(log, received.sequence));
                    if received.is_sealed || entries.is_empty() {
                        lost.insert(log.namespace_id);
                        match remains.filler_after(log, before) {
                            Some(filler) if is_forced && !received.is_sealed => {
                                entries.push(filler)
                            }
                            _ => break,
                        }
                    } else {
                        count += entries.len();
                    }
                    let piece = vec![OwnWrites { entries, ..log.clone() }];
                    received = self
                        .ask(Stage::Stopped, why, piece)
                        .await?
                        .received
                        .pop()
                        .unwrap_or_default();
                    if received.sequence <= before {
                        return Err(Obstacle::Temporary("a seal or clock skew keeps the other replicas from accepting its writes".to_owned()));
                    }
                }
            }
        }

        let lost = BTreeSet::from_iter(
            lost.iter().map(|id| eventual.get(id).cloned().unwrap_or_else(|| id.to_string())),
        );
        if lost.is_empty() || is_forced {
            return Ok(HandedOver { store: store.unwrap_or_default(), entries: count, lost });
        }
        // The event log shows this to every token that may monitor, so it names no namespace.
        tracing::error!(namespaces = ?lost, "some eventual writes that this store accepted may be on no other store");
        Err(Obstacle::Permanent("that could lose eventual writes that only it holds. To accept the loss, start it once with --rebuild force".to_owned()))
    }
}
