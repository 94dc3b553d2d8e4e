//! A store with `--store-id auto` on a simulated host, whose volume can be replaced.

use crate::disk::Disk;
use crate::tcp::host::{HostClock, PORT};
use crate::tcp::net::{Dialer, Port};
use crate::trace::Trace;
use parking_lot::Mutex;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use rdb_proto::kv::{GetRequest, PutRequest};
use rdb_proto::raft::{Candidacy, MemberState};
use rdb_raft::MemorySpool;
use rdb_region::Summary;
use rdb_runtime::tasks::{Blocking, Tasks};
use rdb_server::api::{Api, Caller, RequestContext};
use rdb_server::config::Config;
use rdb_server::server::{FrontEnds, Progress, join_client, serve_candidate};
use rdb_server::store::discovery::{Discovery, admitted_member, install};
use rdb_server::store::{self, StoreCore, StoreSetup};
use rdb_storage::{Committer, Engine, Family, KeyRange, StorageError, WriteBatch};
use rdb_types::RegionId;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

pub(super) struct Host {
    pub(super) name: String,
    /// The `CANDIDATE` file. It stays after the admission, for the checks.
    pub(super) state: Mutex<Candidacy>,
    /// The directories that vote in every region, as this store sees them. Empty during a change, or while it is down.
    pub(super) voters: Mutex<BTreeSet<String>>,
    /// A local client's request. It is repeated until it succeeds, and then cleared.
    pub(super) request: Mutex<Option<Request>>,
    /// The texts of the errors with which the store may stop.
    pub(super) allowed_endings: Mutex<&'static [&'static str]>,
    pub(super) has_stopped: Mutex<bool>,
    pub(super) disk: Mutex<(Arc<Disk>, Arc<MemorySpool>)>,
    progress: watch::Sender<Progress>,
    address: String,
    config: Config,
    rng: Mutex<Xoshiro256PlusPlus>,
    trace: Trace,
}

/// A write or a read of a key, in a strong and in an eventual namespace.
#[derive(Clone, Copy, Debug)]
pub(super) enum Request {
    Put(&'static str),
    Find(&'static str),
}

impl Request {
    async fn succeeds(self, api: &Api) -> bool {
        let context = RequestContext::new(Caller::Local, None);
        for namespace in ["default", "cart"].map(str::to_owned) {
            let is_ok = match self {
                Request::Put(key) => {
                    let put = PutRequest { namespace, key: key.into(), ..PutRequest::default() };
                    api.keys.put(&context, put).await.is_ok()
                }
                Request::Find(key) => {
                    let get = GetRequest { namespace, key: key.into(), read: None };
                    api.keys.get(&context, get).await.is_ok_and(|it| it.found)
                }
            };
            if !is_ok {
                return false;
            }
        }
        true
    }
}

impl Host {
    /// A listed store must find its address in the list.
    pub(super) fn new(name: String, is_listed: bool, config: Config, seed: u64) -> Arc<Host> {
        Arc::new(Host {
            address: format!("{}:{PORT}", if is_listed { "0.0.0.0" } else { &name }),
            name,
            state: Mutex::default(),
            voters: Mutex::default(),
            request: Mutex::default(),
            allowed_endings: Mutex::default(),
            has_stopped: Mutex::default(),
            disk: Mutex::new((Disk::new(seed), Arc::default())),
            progress: watch::Sender::default(),
            config,
            rng: Mutex::new(Xoshiro256PlusPlus::seed_from_u64(seed)),
            trace: Trace::with_clock(false, || turmoil::sim_elapsed().unwrap_or_default()),
        })
    }

    /// Another host with a copy of this one's volume. On a wildcard address, it advertises that of its original.
    pub(super) fn copy(
        &self,
        name: String,
        join: Vec<String>,
        is_wildcard: bool,
    ) -> Result<Arc<Host>, StorageError> {
        let mut config = self.config.clone();
        config.cluster.join = join;
        let copy = Host::new(name, is_wildcard, config, self.rng.lock().random());
        copy.state.lock().clone_from(&self.state.lock());
        copy.disk.lock().0 = self.copy_volume()?;
        Ok(copy)
    }

    pub(super) fn copy_volume(&self) -> Result<Arc<Disk>, StorageError> {
        let copy = Disk::new(self.rng.lock().random());
        let (volume, mut batch) = (self.disk.lock().0.engine.durable(), WriteBatch::new());
        for family in Family::ALL {
            for row in volume.scan(family, &KeyRange::all(), false) {
                let (key, value) = row?;
                batch.put(family, key, value);
            }
        }
        copy.engine.write(&batch)?;
        copy.engine.sync()?;
        Ok(copy)
    }

    /// Loses some of the unsynced writes.
    pub(super) fn crash(&self) {
        let disk = &self.disk.lock().0;
        disk.engine.crash(disk.some_unsynced());
        self.voters.lock().clear();
        *self.has_stopped.lock() = false;
    }

    pub(super) fn wipe(&self) {
        *self.state.lock() = Candidacy::default();
        *self.disk.lock() = (Disk::new(self.rng.lock().random()), Arc::default());
    }

    pub(super) fn describe(&self) -> String {
        match admitted_member(&self.state.lock()) {
            Some(member) => format!("{member:?} sees the voters {:?}", self.voters.lock()),
            None => format!("{}: {}", self.name, self.progress.borrow().why),
        }
    }

    /// Runs the process until its host crashes, or the store fails.
    pub(super) async fn run(self: Arc<Host>) -> turmoil::Result {
        let state = self.discover().await?;
        let member = admitted_member(&state).ok_or("the admission does not name the store")?;
        let mut config = self.config.clone();
        config.store.id = u16::try_from(member.store_id)?;
        let ((disk, spool), seed) = (self.disk.lock().clone(), self.rng.lock().random());
        install(disk.engine.as_ref(), &state)?;

        let tasks = Tasks::new(seed, Blocking::Inline);
        let (committer, driver) = Committer::manual(disk.engine.clone(), Box::new(|_| ()));
        tasks.spawn(disk.clone().drive(
            store::store_id(&config)?,
            driver,
            self.trace.clone(),
            |_| {},
        ));
        let setup = StoreSetup {
            config,
            disk: store::Disk {
                engine: disk.engine.clone(),
                committer,
                spool,
                store_uuid: state.store_uuid.clone(),
                reserve: Arc::new(rdb_storage::Unlimited),
                incarnation: seed,
                data_dir: None,
            },
            clock: Arc::new(HostClock { trace: self.trace.clone(), ahead_ms: 0 }),
            tasks: tasks.clone(),
            address: self.address.clone(),
            http_address: String::new(),
        };
        let front_ends = tasks.within(|| FrontEnds::open(setup, self.dialer(), None))?;
        let (port, mut served) = (Port::bind(PORT, self.trace.clone()).await?, JoinSet::new());
        front_ends.serve(&mut served, port, &CancellationToken::new());
        let failure = front_ends.core().failure();
        front_ends.core().start();
        loop {
            tokio::time::sleep(Duration::from_millis(50)).await;
            if let Some(ending) = failure.borrow().as_ref() {
                *self.has_stopped.lock() = true;
                let is_allowed =
                    self.allowed_endings.lock().iter().any(|it| ending.why.contains(it));
                return if is_allowed { Ok(()) } else { Err(ending.why.clone().into()) };
            }
            let request = *self.request.lock();
            if let Some(request) = request
                && tasks.enter(request.succeeds(front_ends.api())).await
            {
                *self.request.lock() = None;
            }
            *self.voters.lock() = settled_voters(front_ends.core()).unwrap_or_default();
        }
    }

    async fn discover(&self) -> turmoil::Result<Candidacy> {
        self.progress.send_replace(Progress::default());
        let (port, stop) = (Port::bind(PORT, self.trace.clone()).await?, CancellationToken::new());
        let discovery = Discovery {
            config: &self.config,
            address: self.address.clone(),
            http_address: String::new(),
            send: join_client(self.dialer()),
            save: &|state| {
                self.state.lock().clone_from(state);
                Ok(())
            },
            new_uuid: &|| Uuid::from_u128(self.rng.lock().random()),
            progress: &self.progress,
        };
        let (stored, _stop_on_return) = (self.state.lock().clone(), stop.clone().drop_guard());
        tokio::select! {
            biased;
            state = discovery.run(stored) => Ok(state?),
            () = serve_candidate(port, None, self.progress.subscribe(), stop) => Err("the port closed".into()),
        }
    }

    fn dialer(&self) -> Arc<Dialer> {
        Arc::new(Dialer { trace: self.trace.clone() })
    }
}

fn settled_voters(core: &StoreCore) -> Option<BTreeSet<String>> {
    let tables =
        core.manager().peer(RegionId::META)?.cell().with(|summary| summary.meta.clone())?;
    let (voters, peers) = (tables.voters(), core.manager().peers());
    let is_settled = tables.stores.values().all(|row| row.state() == MemberState::Up)
        && peers.iter().all(|peer| peer.cell().with(Summary::members).voters == voters);
    let uuid = |id| Some(tables.member(id).ok()?.member.clone()?.store_uuid);
    voters.iter().copied().map(uuid).collect::<Option<_>>().filter(|_| is_settled)
}
