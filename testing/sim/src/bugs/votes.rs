//! Planted bug that counts one store's config vote for another store as well.

use crate::network::{Answer, Envelope};
use parking_lot::Mutex;
use prost::Message;
use rdb_proto::raft::{Command, RegisterStore, command, peer_request};
use rdb_raft::transport::TransportError;
use std::collections::{BTreeMap, BTreeSet};

/// Intercepted store registrations, by store id.
#[derive(Default)]
pub(super) struct Reported(Mutex<Intercepted>);

#[derive(Default)]
struct Intercepted {
    registrations: BTreeMap<u32, RegisterStore>,
    /// Stores whose request was counted for another store. They get a transport error, so they send it again.
    forged: BTreeSet<u32>,
}

fn registration(envelope: &Envelope) -> Option<RegisterStore> {
    let peer_request::Body::Propose(propose) = &envelope.body else {
        return None;
    };
    match Command::decode(propose.command.clone()).ok()?.kind? {
        command::Kind::RegisterStore(register) => Some(register),
        _ => None,
    }
}

impl Reported {
    /// Attributes a changed mode declaration to another store first.
    pub(super) fn request(&self, envelope: &mut Envelope) -> Option<()> {
        let register = registration(envelope)?;
        let id = register.member.as_ref()?.store_id;
        let mut intercepted = self.0.lock();
        let intercepted = &mut *intercepted;
        let before = intercepted.registrations.insert(id, register.clone())?;
        if before.declared == register.declared {
            return None;
        }
        let mut others = intercepted.registrations.values();
        let other = others.find(|other| other.declared != register.declared)?;
        let forged = RegisterStore { declared: register.declared, ..other.clone() };
        let command = Command { kind: Some(command::Kind::RegisterStore(forged)) };
        if let peer_request::Body::Propose(propose) = &mut envelope.body {
            propose.command = command.encode_to_vec().into();
        }
        intercepted.forged.insert(u32::from(envelope.from.get()));
        Some(())
    }

    pub(super) fn answer(&self, envelope: &Envelope, answer: &mut Answer) {
        let from = u32::from(envelope.from.get());
        if registration(envelope).is_some() && self.0.lock().forged.remove(&from) {
            *answer = Err(TransportError::Unreachable {
                to: envelope.to,
                why: "it was counted for another store".to_owned(),
            });
        }
    }
}
