//! The workloads of `rdb-workload` with the clients of a test cluster, and further ones that only tests run.

pub mod switching;
pub mod teller;
pub mod transfers;

pub use rdb_workload::workload::*;

use crate::{Error, security};
use rdb_client::ClientOptions;
use registers::FlareDb;

/// Starts the clients that `options` describes against FlareDB stores.
pub fn start(endpoints: &[String], options: WorkloadOptions) -> Result<Workload, Error> {
    Ok(Workload::start(clients(endpoints, &options)?, options))
}

/// A client that uses a single store.
pub fn pinned(endpoint: &str, options: &WorkloadOptions) -> Result<FlareDb, Error> {
    let client = ClientOptions::new([endpoint]).with_request_timeout(options.timeout);
    Ok(FlareDb::new(security::client(client)?, &options.namespace))
}

/// One pinned client for each store.
pub fn readers(endpoints: &[String], options: &WorkloadOptions) -> Result<Vec<FlareDb>, Error> {
    endpoints.iter().map(|it| pinned(it, options)).collect()
}

/// The clients of a workload, with the pinned ones last. The others each prefer a different
/// store. Half of them skip leader discovery to exercise forwarding, and every third one sends
/// no request ids.
pub fn clients(endpoints: &[String], options: &WorkloadOptions) -> Result<Vec<FlareDb>, Error> {
    let mut clients = Vec::new();
    for number in 0..options.clients {
        let mut local = endpoints.to_vec();
        local.rotate_left(number % endpoints.len());
        let client = ClientOptions::new(local)
            .with_request_timeout(options.timeout)
            .with_discover(number.is_multiple_of(2));
        let client = FlareDb::new(security::client(client)?, &options.namespace);
        clients.push(client.with_no_request_id(number % 3 == 2));
    }
    for number in 0..options.pinned {
        clients.push(pinned(&endpoints[number % endpoints.len()], options)?);
    }
    Ok(clients)
}
