//! Measures what an idle cluster sends and stores, to show what grows with the number of stores.

use crate::network::{Answer, Envelope, Tap, kind};
use crate::operator::Operator;
use parking_lot::Mutex;
use prost::Message;
use rdb_types::{RegionId, StoreId};
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;
use tokio::time::sleep;

const WINDOW_S: u64 = 10;

/// The measurements of a cluster without clients.
#[derive(Clone, Debug, Default)]
pub struct Traffic {
    /// The requests of each kind, and their bytes with those of the responses.
    kinds: BTreeMap<&'static str, (u64, u64)>,
    /// The requests that each store sent or received.
    stores: BTreeMap<StoreId, u64>,
    regions: usize,
    replicas: usize,
    /// The length of the meta region's log before and after.
    meta_entries: (u64, u64),
    /// The encoded size of the plans, stores and namespaces.
    map_bytes: usize,
    /// The encoded size of each store's status.
    status_bytes: Vec<usize>,
}

#[derive(Default)]
pub(crate) struct Meter(Mutex<Option<Traffic>>);

impl Meter {
    pub(crate) async fn measure(&self, operator: &Operator) -> Traffic {
        let entries =
            || operator.leader(RegionId::META).map_or(0, |(_, it)| it.cell().applied_index());
        let before = entries();
        *self.0.lock() = Some(Traffic::default());
        sleep(Duration::from_secs(WINDOW_S)).await;
        let (tables, running) = (operator.tables(), operator.net.running());
        let managers = || running.iter().map(|(_, process)| process.core.manager());
        let plans = tables.plans.values().map(Message::encoded_len);
        let stores = tables.stores.values().map(Message::encoded_len);
        let namespaces = tables.namespaces.values().map(Message::encoded_len);
        let counted = self.0.lock().take().unwrap_or_default();
        Traffic {
            regions: tables.plans.len(),
            replicas: managers().map(|it| it.peers().len()).sum(),
            meta_entries: (before, entries()),
            map_bytes: plans.chain(stores).chain(namespaces).sum(),
            status_bytes: managers().map(|it| it.status().encoded_len()).collect(),
            ..counted
        }
    }
}

impl Tap for Meter {
    fn request(&self, envelope: &mut Envelope) -> Option<Answer> {
        let mut traffic = self.0.lock();
        let traffic = traffic.as_mut()?;
        let (count, bytes) = traffic.kinds.entry(kind(&envelope.body)).or_default();
        (*count, *bytes) = (*count + 1, *bytes + envelope.body.encoded_len() as u64);
        for store in [envelope.from, envelope.to] {
            *traffic.stores.entry(store).or_default() += 1;
        }
        None
    }

    fn answer(&self, envelope: &Envelope, answer: &mut Answer) {
        if let (Some(traffic), Ok(body)) = (self.0.lock().as_mut(), answer) {
            traffic.kinds.entry(kind(&envelope.body)).or_default().1 += body.encoded_len() as u64;
        }
    }
}

impl fmt::Display for Traffic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Traffic { regions, replicas, map_bytes, meta_entries: (before, after), .. } = self;
        let (stores, statuses) = (self.status_bytes.len(), self.status_bytes.iter());
        writeln!(
            f,
            "{stores} stores, {regions} regions, {replicas} replicas; the tables have {map_bytes} bytes"
        )?;
        writeln!(
            f,
            "meta log: {before} entries, and {} more in {WINDOW_S} idle seconds",
            after - before
        )?;
        let (largest, all) = (statuses.clone().max().unwrap_or(&0), statuses.sum::<usize>());
        writeln!(f, "status: {largest} bytes at most, {all} in total")?;
        writeln!(f, "{:<16} {:>12} {:>12}", "idle", "requests/s", "bytes/s")?;
        for (kind, (count, bytes)) in &self.kinds {
            writeln!(f, "{kind:<16} {:>12} {:>12}", count / WINDOW_S, bytes / WINDOW_S)?;
        }
        let busiest = self.stores.values().max().unwrap_or(&0) / WINDOW_S;
        write!(f, "the busiest store sends and receives {busiest} requests/s")
    }
}
