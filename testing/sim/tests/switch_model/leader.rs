//! Leader transitions in the switch model, which runs [`rdb_server::peer::switch::SwitchMachine`] in place of the real
//! driver.
//!
//! Like the driver, the model polls it after every event. The leader's request to itself completes immediately.
//! Requests to other replicas may stay in flight indefinitely.

use super::log::{Entry, taking_part};
use super::model::SwitchModel;
use super::rules::Rule;
use super::world::{
    CANCELLED_CAME_BACK, Call, LOG, NAMESPACE, Proposal, Question, Reply, STORES, Set,
    SwitchDriving, Vector, World, Write, replica, small, store,
};
use rdb_proto::convert::vector;
use rdb_proto::raft::AskSealing;
use rdb_server::peer::desired_state::DesiredMode;
use rdb_server::peer::switch::{Effect, Facts, ReplicaReport, SwitchMachine};
use rdb_types::{Epoch, StoreId, Timestamp};

impl World {
    /// Runs `what` on the switch machine, then executes effects and polls until there are none.
    pub fn drive(
        &mut self,
        model: &SwitchModel,
        what: impl FnOnce(&mut SwitchMachine, Facts<'_>) -> Vec<Effect>,
    ) {
        let is_idle =
            self.ordered.is_none() && self.log.last().retired.is_empty() && self.map.is_none();
        let Some(leader) = self.leader.filter(|_| !is_idle) else {
            return;
        };
        let initial =
            DesiredMode { target: model.mode, attempt: 0, accept_missing: Default::default() };
        let desired =
            self.ordered.map_or(&initial, |desired| &model.desired_modes[usize::from(desired)]);
        let mut drive = self.driving.take();
        let log = self.log.clone();
        let members = taking_part(&log.last().members, model.rules);
        let facts =
            Facts { namespace: NAMESPACE, state: &log.last().state, desired, members: &members };
        let mut effects = what(&mut drive, facts);
        loop {
            effects.extend(drive.advance(facts));
            if effects.is_empty() {
                break;
            }
            let mut local = Vec::new();
            for effect in effects.drain(..) {
                match effect {
                    Effect::Propose(step) => {
                        self.proposals.push(Proposal { entry: Entry::step(&step), awaited: true })
                    }
                    Effect::Ask { to, ask, round } => {
                        self.round = small(round);
                        let question = question(&ask);
                        if to == store(leader) {
                            local.push((round, question));
                            continue;
                        }
                        self.calls.push(Call {
                            leader,
                            to: replica(to),
                            round: self.round,
                            question,
                            answer: None,
                        });
                    }
                }
            }
            for (round, question) in local {
                let said = self.answer(model.rules, leader, question);
                let held = self.held(model, said);
                effects.extend(drive.on_response(facts, store(leader), round, held));
            }
        }
        self.driving = SwitchDriving::of(drive);
    }

    pub fn advance(&mut self, model: &SwitchModel) {
        self.drive(model, |_, _| Vec::new());
    }

    /// Delivers a reply to the leader that sent the call. `None` is a failed call.
    pub fn hear(&mut self, model: &SwitchModel, call: Call, said: Option<Reply>) {
        if self.leader != Some(call.leader) {
            return;
        }
        let held = self.held(model, said);
        self.drive(model, |drive, facts| {
            drive.on_response(facts, store(call.to), u64::from(call.round), held)
        });
    }

    fn held(&self, model: &SwitchModel, said: Option<Reply>) -> Result<ReplicaReport, String> {
        let said = said.ok_or("no answer")?;
        if said.refuses {
            return Err("it holds something else".to_owned());
        }
        let compared = match self.leader {
            Some(leader) if !model.rules.keep(Rule::DigestsCompared) => self.written(leader).data,
            _ => said.data,
        };
        Ok(ReplicaReport {
            epoch: Epoch(u64::from(said.epoch)),
            vector: said.vector.to_real(),
            digest: self.digest(compared),
            last_timestamp: Timestamp(u64::from(said.last_timestamp)),
            ..ReplicaReport::default()
        })
    }

    /// Commits a proposal. The leader applies it at once, and the others later.
    pub fn append(&mut self, model: &SwitchModel, proposal: Proposal) {
        let entry = match proposal.entry {
            Entry::If { after, .. }
                if after != self.log.last().last_change
                    && model.rules.keep(Rule::StepsNameMembers) =>
            {
                return;
            }
            Entry::If { entry, .. } => Entry::clone(&entry),
            entry => entry,
        };
        let overtaken = self.log.append(entry, model.rules);
        if self.log.last().split == Some(self.log.end()) {
            // The child has its own driver, and the parent's proposals no longer concern the namespace.
            self.driving = SwitchDriving::default();
            self.proposals.clear();
            self.calls.clear();
        }
        if overtaken {
            self.broken = self.broken.with(Set::one(CANCELLED_CAME_BACK));
        }
        let (end, last) = (self.log.end(), self.log.last());
        if last.put {
            let write = Write {
                epoch: last.seen.epoch,
                origin: LOG,
                sequence: end,
                timestamp: last.seen.last_timestamp,
            };
            self.acknowledged(write);
        }
        if let Some(leader) = self.leader {
            self.apply_all(model.rules, leader);
            let votes = self.log.last().members.voters.contains(&store(leader));
            if self.written(leader).stuck || !votes {
                // The replica may no longer lead.
                self.depose();
                return;
            }
        }
        if proposal.awaited {
            self.drive(model, |drive, _| {
                drive.proposed();
                Vec::new()
            });
        } else {
            self.advance(model);
        }
    }

    /// Removes the leader. Its pending proposals may still commit.
    pub fn depose(&mut self) {
        self.leader = None;
        self.driving = SwitchDriving::default();
        self.round = 0;
        for proposal in &mut self.proposals {
            proposal.awaited = false;
        }
    }

    /// Elects a replica. It has all committed entries, and applies them before it drives a switch.
    pub fn elect(&mut self, model: &SwitchModel, me: u8) {
        self.depose();
        self.apply_all(model.rules, me);
        let waits = self.written(me).waits();
        if !waits || !model.rules.keep(Rule::StuckReplicaCannotLead) {
            self.leader = Some(me);
            self.advance(model);
        }
    }

    /// Gives the leader a forged promise from a participant, matching the leader's own data.
    pub fn forge(&mut self, model: &SwitchModel, call: Call) {
        let Some((fence, _)) = call.question.promise else {
            return;
        };
        let leader = call.leader;
        let data = self.written(leader).data;
        let said = Reply {
            epoch: call.question.epoch,
            vector: fence,
            data,
            last_timestamp: self.newest(data),
            refuses: false,
        };
        self.hear(model, call, Some(said));
    }

    /// Whether [`Rule::EveryPromise`] may be broken here.
    pub fn forgeable(&self, model: &SwitchModel, call: &Call) -> bool {
        let promise = call.question.promise;
        !model.rules.keep(Rule::EveryPromise)
            && self.leader == Some(call.leader)
            && promise.is_some_and(|(fence, _)| self.written(call.leader).vector == fence)
    }
}

fn question(ask: &AskSealing) -> Question {
    let mut holders = [0; STORES as usize];
    for holder in &ask.holders {
        let origin = StoreId::new(u64::from(holder.origin)).unwrap();
        let store = StoreId::new(u64::from(holder.store_id)).unwrap();
        holders[usize::from(replica(origin))] = replica(store);
    }
    let fence = Vector::from_real(&vector(&ask.fence).unwrap());
    Question { epoch: small(ask.epoch), promise: ask.promise.then_some((fence, holders)) }
}
