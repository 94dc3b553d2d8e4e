//! Resolves `--store-id auto` before a store opens its database.
//!
//! A directory that has an id keeps it. For an empty one, this module runs [`Discovery`] on the store's ports.
//!
//! Invariant: once an admission is in the `CANDIDATE` file, every later start completes it. The file is removed only
//! after the database has the admission.

use super::{StartError, waiting};
use crate::config::{Config, EngineKind};
use crate::store::Disk;
use crate::store::discovery::{Discovery, Progress, admitted_member, install};
use prost::Message;
use rdb_proto::raft::Candidacy;
use rdb_storage::{CandidateDir, DataDir};
use tokio::net::TcpListener;
use tokio::sync::watch;
use uuid::Uuid;

/// Sets `store.id` to the id of the data directory, and waits for the cluster to assign one if there is none.
/// Returns the candidate's state, for [`finish`].
pub(super) async fn resolve(
    config: &mut Config,
    ports: (&TcpListener, &TcpListener),
    addresses: (String, String),
    progress: &watch::Sender<Progress>,
) -> Result<Candidacy, StartError> {
    let path = config.store.data_dir.clone();
    let mut dir = None;
    if config.store.engine == EngineKind::Rocksdb {
        if let Some(id) = DataDir::owner(&path)? {
            config.store.id = id as u16;
            return load(config);
        }
        // Before the directory is created.
        crate::security::load(config).map_err(StartError::Disk)?;
        dir = Some(CandidateDir::open(&path)?);
    }
    let save =
        |state: &Candidacy| Ok(dir.iter().try_for_each(|it| it.save(&state.encode_to_vec()))?);
    let (joining, address) = super::rebuild::as_successor(config.clone(), addresses.0);
    let stored = load(config)?;
    let discover = |send| {
        let (config, http_address) = (&joining, addresses.1);
        Discovery {
            config,
            address,
            http_address,
            send,
            save: &save,
            new_uuid: &Uuid::new_v4,
            progress,
        }
        .run(stored)
    };
    let state = waiting::serve(config, ports, progress, discover).await?;

    let member = admitted_member(&state).ok_or_else(|| corrupt(config))?;
    let uuid = member.store_uuid.parse().map_err(|_| corrupt(config))?;
    dir.map(|dir| dir.assign(member.store_id, uuid)).transpose()?;
    tracing::info!(store = member.store_id, "the cluster has assigned this store its id");
    config.store.id = member.store_id as u16;
    Ok(state)
}

/// Moves the admission from the `CANDIDATE` file to the database.
pub(super) fn finish(disk: &mut Disk, state: &Candidacy) -> Result<(), StartError> {
    if disk.data_dir.is_none() {
        disk.store_uuid.clone_from(&state.store_uuid);
    }
    // They differ if the directory was started with a fixed id in between.
    if disk.store_uuid == state.store_uuid {
        install(disk.engine.as_ref(), state)?;
    }
    Ok(disk.data_dir.iter().try_for_each(|dir| CandidateDir::clear(dir.path()))?)
}

fn load(config: &Config) -> Result<Candidacy, StartError> {
    let stored = match config.store.engine {
        EngineKind::Rocksdb => CandidateDir::load(&config.store.data_dir)?,
        EngineKind::Memory => None,
    };
    Candidacy::decode(stored.unwrap_or_default().as_slice()).map_err(|_| corrupt(config))
}

fn corrupt(config: &Config) -> StartError {
    let path = config.store.data_dir.display();
    StartError::Disk(format!("the file CANDIDATE in {path} is corrupt: remove it"))
}
