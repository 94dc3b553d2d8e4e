//! `flaredb log-level`: shows or changes the log level of running stores.
//!
//! The level is local to a store, so the first endpoint relays the call to each. A store that it cannot reach
//! is contacted directly.

use crate::args::Shared;
use crate::exit::{self, Error};
use crate::output::{Item, Output};
use clap::Args;
use rdb_client::Client;
use rdb_proto::admin::{ClusterStatusResponse, SetLogLevelResponse};
use rdb_status::view::name as name_of;
use serde_json::json;
use std::process::ExitCode;

const LEVELS: &[&str] = &["STORE", "BEFORE", "LEVEL"];

#[derive(Args, Debug)]
pub(crate) struct LogLevel {
    /// off, error, warn, info, debug, trace, or a filter such as info,rdb_raft=debug
    /// [default: show the level]
    level: Option<String>,

    /// Only this store [default: all stores]
    #[arg(long, value_name = "ID")]
    store: Option<u32>,
}

impl LogLevel {
    pub(crate) async fn run(self, shared: &Shared) -> Result<ExitCode, Error> {
        let client = shared.client()?;
        let status = client.cluster_status().await?;
        let stores = self.stores(&status, &shared.endpoints)?;
        let level = self.level.as_deref().unwrap_or_default();
        let mut out = Output::list(shared.output, LEVELS);
        let relay = client.on_endpoint(0);
        let mut failed: Option<Error> = None;
        for (id, address) in stores {
            let direct = set(shared, &address, &status.cluster_id, level);
            let answer = match id {
                None => direct.await,
                Some(_) => match relay.set_log_level(id, level).await {
                    Err(error) if error.is_unavailable() => {
                        direct.await.inspect_err(|_| exit::note(&format!("flaredb: {error}")))
                    }
                    relayed => relayed.map_err(Error::from),
                },
            };
            match answer {
                Ok(answer) => out.add(item(&answer))?,
                // One unreachable store must not prevent the requests to the others.
                Err(error) => {
                    exit::note(&format!("flaredb: {address}: {error}"));
                    failed.get_or_insert(error);
                }
            }
        }
        out.end()?;
        match failed {
            Some(Error::Client(error)) => Ok(ExitCode::from(exit::code(&Error::Client(error)))),
            Some(error) => Err(error),
            None => Ok(ExitCode::SUCCESS),
        }
    }

    /// The id and address of each store to ask. A cluster that has not formed has no ids yet.
    fn stores(
        &self,
        status: &ClusterStatusResponse,
        endpoints: &[String],
    ) -> Result<Vec<(Option<u32>, String)>, Error> {
        if status.stores.is_empty() {
            return match self.store {
                None => Ok(endpoints.iter().map(|it| (None, it.clone())).collect()),
                Some(store) => Err(Error::Usage(format!(
                    "the cluster has not formed yet, so the address of store {store} is unknown; \
                     use --endpoints instead of --store"
                ))),
            };
        }
        let all = status.stores.iter().map(name_of);
        let wanted: Vec<_> = all
            .filter(|(id, _)| self.store.is_none_or(|store| store == *id))
            .map(|(id, address)| (Some(id), address.to_owned()))
            .collect();
        match (self.store, wanted.is_empty()) {
            (Some(store), true) => {
                let known: Vec<String> =
                    status.stores.iter().map(|store| name_of(store).0.to_string()).collect();
                Err(Error::Usage(format!(
                    "there is no store {store}; the cluster has {}",
                    known.join(", ")
                )))
            }
            _ => Ok(wanted),
        }
    }
}

async fn set(
    shared: &Shared,
    address: &str,
    cluster: &str,
    level: &str,
) -> Result<SetLogLevelResponse, Error> {
    let client: Client = shared.client_of(vec![address.to_owned()])?;
    if client.cluster_status().await?.cluster_id != cluster {
        return Err(Error::Io(
            "this address reaches a store of another cluster; run the command from the cluster's own network".to_owned(),
        ));
    }
    Ok(client.set_log_level(None, level).await?)
}

fn item(answer: &SetLogLevelResponse) -> Item {
    Item {
        row: vec![answer.store_id.to_string(), answer.before.clone(), answer.level.clone()],
        json: json!({
            "store_id": answer.store_id,
            "before": answer.before,
            "level": answer.level,
        }),
        raw: answer.level.clone().into_bytes(),
    }
}
