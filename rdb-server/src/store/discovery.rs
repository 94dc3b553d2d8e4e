//! Executes the steps that [`crate::cluster::candidates`] decides, until a store without an id is admitted to a cluster.
//!
//! Invariants:
//! - A UUID or a promise is durable before another store sees it.
//! - The store stops answering as a candidate before it stores its admission.

use super::StartError;
use super::joining::{SendJoin, membership_rows, stored_bootstrap_config};
use crate::cluster::candidates::{Answer, Step, decide, member_with, uuid_of};
use crate::cluster::{bootstrap, roster};
use crate::config::Config;
use parking_lot::Mutex;
use rdb_proto::WIRE_VERSION;
use rdb_proto::raft::{
    Admission, Candidacy, Candidate, JoinReply, JoinRequest, Member, RegisterStore, Upgrading,
};
use rdb_storage::{Engine, StorageError};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};
use uuid::Uuid;

/// How long a listed store may take to answer a probe.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause between two rounds of probes.
pub(crate) const ROUND_INTERVAL: Duration = Duration::from_millis(200);
/// How long a candidate waits for members to dial it. They poll each other every second, and redial within half of one.
const LISTEN_PERIOD: Duration = Duration::from_secs(2);
/// How long a member that has dialled counts as running.
const DIAL_VALIDITY: Duration = Duration::from_secs(5);
/// The minimum time between two log lines that say what the store is waiting for.
pub(crate) const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// The state of a store that waits to start, as its ports report it.
#[derive(Clone, Debug, Default)]
pub struct Progress {
    /// The answer to probes. `None` before the store has a UUID, and once it is admitted.
    pub candidate: Option<Candidate>,
    /// The answer to probes while it waits for the upgrade of its cluster.
    pub upgrading: Option<Upgrading>,
    /// Notified when a member of that cluster, which has gone ahead, dials this store. The gRPC port does that.
    pub upgraded_member: Arc<Notify>,
    /// The reason why it waits.
    pub why: String,
    /// When a member of some cluster last dialled this store. The gRPC port sets it.
    pub dialled_at: Arc<Mutex<Option<Instant>>>,
}

/// The inputs of a candidate.
pub struct Discovery<'a> {
    /// The validated configuration.
    pub config: &'a Config,
    /// The advertised address. The store replaces a wildcard with its own entry of the list.
    pub address: String,
    /// The host:port for probes and metrics.
    pub http_address: String,
    /// Sends probes and join requests.
    pub send: SendJoin,
    /// Durably replaces the stored state.
    pub save: &'a (dyn Fn(&Candidacy) -> Result<(), StartError> + Sync),
    /// Draws a random UUID.
    pub new_uuid: &'a (dyn Fn() -> Uuid + Sync),
    /// Receives the progress.
    pub progress: &'a watch::Sender<Progress>,
}

impl Discovery<'_> {
    /// Continues from the stored state, and returns it once it has an admission.
    ///
    /// # Errors
    /// The state cannot be saved, or the cluster refuses this store.
    pub async fn run(self, mut state: Candidacy) -> Result<Candidacy, StartError> {
        let list: BTreeSet<&String> = self.config.cluster.join.iter().collect();
        let forms = self.config.cluster.bootstrap_expect.is_some();
        let mut me = Candidate {
            list: list.iter().filter(|_| forms).map(|it| (*it).clone()).collect(),
            ..Candidate::default()
        };
        let (began, mut logged_at) = (Instant::now(), None::<Instant>);
        while state.admission.is_none() {
            if state.store_uuid.is_empty() {
                state.store_uuid = (self.new_uuid)().to_string();
                (self.save)(&state)?;
            }
            let (store_uuid, address) = (state.store_uuid.clone(), self.address.clone());
            me.member = Some(Member { store_id: 0, store_uuid, address });
            me.promised.clone_from(&state.promised);
            let dialled_at = *self.progress.borrow().dialled_at.lock();
            me.is_quiet = began.elapsed() >= LISTEN_PERIOD
                && dialled_at.is_none_or(|at| at.elapsed() >= DIAL_VALIDITY);
            self.progress.send_modify(|it| it.candidate = Some(me.clone()));

            let answers = futures::future::join_all(list.iter().map(|it| self.probe(it))).await;
            if let Some((_, Answer::Candidate(first))) = answers.first() {
                uuid_of(first).clone_into(&mut me.coordinator);
            }
            let admission = match decide(&me, &answers) {
                Step::Promise(coordinator) => {
                    state.promised = coordinator;
                    (self.save)(&state)?;
                    continue;
                }
                Step::Renew => {
                    state = Candidacy::default();
                    continue;
                }
                Step::Bootstrap(members) => Ok(self.bootstrap(members)),
                Step::Adopt(admission) => Ok(*admission),
                Step::Join(members) => self.join(&me, &answers, &members).await?,
                Step::Wait(why) => Err(why),
            };
            match admission {
                Ok(admission) => {
                    self.progress.send_modify(|it| it.candidate = None);
                    state.admission = Some(admission);
                    (self.save)(&state)?;
                }
                Err(why) => {
                    if logged_at.is_none_or(|at| at.elapsed() > LOG_INTERVAL) {
                        logged_at = Some(Instant::now());
                        tracing::info!(why, "this store has no id yet");
                    }
                    self.progress.send_modify(|it| it.why = why);
                    sleep(ROUND_INTERVAL).await;
                }
            }
        }
        Ok(state)
    }

    async fn probe(&self, address: &str) -> (String, Answer) {
        let request =
            JoinRequest { probe: true, wire_version: WIRE_VERSION, ..JoinRequest::default() };
        let answer = match timeout(PROBE_TIMEOUT, (self.send)(address, request)).await {
            Ok(Ok(JoinReply { candidate: Some(candidate), .. })) => Answer::Candidate(candidate),
            Ok(Ok(JoinReply { bootstrap: bootstrap @ Some(_), roster, .. })) => {
                Answer::Member(Admission { bootstrap, roster })
            }
            Ok(Ok(reply)) => Answer::Unknown(reply.error.unwrap_or_default().message),
            Ok(Err(why)) => Answer::Unknown(why),
            Err(_) => Answer::Unknown("no response".to_owned()),
        };
        (address.to_owned(), answer)
    }

    fn bootstrap(&self, members: Vec<Member>) -> Admission {
        let bootstrap = bootstrap::new_config((self.new_uuid)(), members, self.config);
        tracing::info!(cluster = %bootstrap.cluster_id, "bootstrapping a cluster");
        Admission { bootstrap: Some(bootstrap), roster: None }
    }

    /// Asks the members for an id. The inner error is a reason to try again.
    async fn join(
        &self,
        me: &Candidate,
        answers: &[(String, Answer)],
        members: &[String],
    ) -> Result<Result<Admission, String>, StartError> {
        let mut member = me.member.clone().unwrap_or_default();
        if roster::is_wildcard(&member.address) {
            let is_me = |answer: &Answer| matches!(answer, Answer::Candidate(it) if uuid_of(it) == uuid_of(me));
            let Some((listed, _)) = answers.iter().find(|(_, answer)| is_me(answer)) else {
                // Its name may not resolve yet.
                return Ok(Err(format!(
                    "this store listens on {} and has not found itself in --join: add it there, or set --advertise-addr",
                    member.address
                )));
            };
            member.address.clone_from(listed);
        }
        let request = JoinRequest {
            store: Some(RegisterStore {
                member: Some(member),
                declared: bootstrap::declared_namespaces(self.config),
                wire_version: WIRE_VERSION,
                version: crate::version::VERSION.to_owned(),
                http_address: self.http_address.clone(),
                zone: self.config.store.zone.clone().unwrap_or_default(),
                ..Default::default()
            }),
            non_voting: self.config.cluster.non_voting,
            replace: self.config.cluster.replace.map_or(0, u32::from),
            replace_lost: self.config.cluster.replace_lost,
            wire_version: WIRE_VERSION,
            ..JoinRequest::default()
        };
        match super::joining::ask_members(&self.send, members, &request).await {
            Ok(Ok((bootstrap, roster))) => {
                let admission = Admission { bootstrap: Some(bootstrap), roster };
                let is_named = member_with(&admission, uuid_of(me)).is_some();
                Ok(is_named.then_some(admission).ok_or("it was removed while it joined".to_owned()))
            }
            Ok(Err(why)) => Ok(Err(format!("cannot join the cluster yet: {why}"))),
            Err(error) => Err(StartError::Disk(error.message)),
        }
    }
}

/// The member that an admitted directory is.
pub fn admitted_member(state: &Candidacy) -> Option<&Member> {
    member_with(state.admission.as_ref()?, &state.store_uuid)
}

/// Durably copies an admission to the database, unless that belongs to a cluster already.
///
/// # Errors
/// The database cannot be read or written.
pub fn install(engine: &dyn Engine, state: &Candidacy) -> Result<(), StorageError> {
    let Some(Admission { bootstrap: Some(bootstrap), roster }) = &state.admission else {
        return Ok(());
    };
    if stored_bootstrap_config(engine)?.is_none() {
        // Every initial member initializes the Raft groups, because the coordinator may lose its directory before it has.
        let is_initial = bootstrap.members.iter().any(|it| it.store_uuid == state.store_uuid);
        engine.write(&membership_rows(
            bootstrap,
            roster.as_ref(),
            is_initial && roster.is_none(),
        ))?;
        engine.sync()?;
    }
    Ok(())
}
