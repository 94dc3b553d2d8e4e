//! Runs the load generator of `rdb-load` on any of the systems.

use crate::record::{Record, SETTLE_AFTER_PRELOAD, Servers};
use crate::{etcd, host, valkey};
use rdb_load::{Caller, Generator, Load, Measurement, Namespace, Workload};
use rdb_testkit::Error;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

/// The number of callers that write the keys.
pub(crate) const LOADERS: usize = 256;

/// The client side of a system under test.
#[derive(Clone)]
pub(crate) enum Access {
    FlareDb(Namespace),
    /// The leader's endpoint.
    Etcd(String),
    Valkey(valkey::Connection),
    /// A server of the Redis protocol and a database number. Each caller has its own connection.
    Resp(SocketAddr, u32),
}

/// A system with its keys.
#[derive(Clone)]
pub(crate) struct Target {
    /// The name in the results table.
    pub(crate) system: String,
    pub(crate) servers: Servers,
    pub(crate) access: Access,
    pub(crate) generator: Arc<Generator>,
}

impl Target {
    /// Writes the keys, and waits for the servers to become idle.
    pub(crate) async fn preloaded(
        servers: Servers,
        access: Access,
        keys: u64,
        value_bytes: usize,
    ) -> Result<Target, Error> {
        let (system, generator) = (servers.name.clone(), Generator::new(keys, value_bytes));
        println!("{system}: writing {keys} keys");
        let began = Instant::now();
        let loaded = match &access {
            Access::FlareDb(it) => preload(&generator, vec![it.clone(); LOADERS]).await,
            Access::Etcd(it) => preload(&generator, etcd::callers(it, LOADERS).await?).await,
            Access::Valkey(it) => preload(&generator, vec![it.clone(); LOADERS]).await,
            // One connection, because a server may reject many large values at once.
            Access::Resp(addr, database) => {
                preload(&generator, valkey::callers(*addr, *database, 1).await?).await
            }
        };
        loaded.map_err(|error| error.within(&system))?;
        println!("{system}: written in {:.1} s", began.elapsed().as_secs_f64());
        host::wait_idle(&servers.pids, SETTLE_AFTER_PRELOAD.min(began.elapsed())).await;
        Ok(Target { system, servers, access, generator })
    }

    /// Adds a sample of `load` to `record`, under the name `workload`.
    pub(crate) async fn sample(
        &self,
        record: &mut Record,
        round: u32,
        workload: &str,
        load: Load,
        callers: usize,
    ) -> Result<(), Error> {
        let measuring = self.measure(load, callers);
        record.sample(round, workload, &self.system, &self.servers, measuring).await
    }

    /// Runs `load` without recording it.
    pub(crate) async fn measure(&self, load: Load, callers: usize) -> Result<Measurement, Error> {
        let generator = &self.generator;
        Ok(match &self.access {
            Access::FlareDb(it) => generator.measure(vec![it.clone(); callers], load).await,
            Access::Etcd(it) => generator.measure(etcd::callers(it, callers).await?, load).await,
            Access::Valkey(it) => generator.measure(vec![it.clone(); callers], load).await,
            Access::Resp(addr, database) => {
                generator.measure(valkey::callers(*addr, *database, callers).await?, load).await
            }
        })
    }
}

async fn preload(generator: &Arc<Generator>, callers: Vec<impl Caller>) -> Result<(), Error> {
    let loaded = generator.preload(callers).await;
    loaded.map_err(|error| Error::because("cannot write the keys", error))
}

/// The name of a closed-loop workload in the table.
pub(crate) fn label(workload: Workload, callers: usize) -> String {
    let plural = if callers == 1 { "" } else { "s" };
    format!("{workload}, {callers} caller{plural}")
}
