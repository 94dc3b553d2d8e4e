//! Reads back the final state of a workload and passes it to the checkers in `rdb-check`.
//!
//! `readers` always holds one client for each store, ordered by store id.

use super::History;
use super::registers::Registers;
use super::worker::Worker;
use crate::Error;
use crate::wait::{ensure, eventually};
use rdb_check::{summarize, verify_linearizable};
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// A healed store answers at once and replicas converge within 10 s. The rest allows for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(30);
/// A workload with fewer acknowledged writes proves nothing.
const MIN_WRITES: usize = 100;

impl History {
    /// Checks a stopped workload on a strong namespace, and returns a summary. Reads every register
    /// once more from each store first.
    pub async fn check(&self, readers: &[impl Registers]) -> Result<String, Error> {
        let keys = (self.rotations.load(Ordering::Relaxed) + 1) * self.options.keys;
        for (number, client) in (1_000_000..).zip(readers) {
            let worker = Worker { number, client, history: self };
            for key in 0..keys {
                let read = async || worker.read(key).await.map_err(|error| error.text);
                eventually(TIMEOUT, "the final read of a register", read).await?;
            }
        }
        let calls = self.calls()?;
        let writes = self.observed().acks.count();
        let totals = format!("{writes} writes acknowledged, errors {:?}", self.errors());
        if writes < MIN_WRITES {
            return Err(Error::Broken(format!("only {totals}: this proves nothing")));
        }
        let registers = summarize(&calls);
        if keys > 0 {
            tokio::task::spawn_blocking(move || verify_linearizable(&calls))
                .await
                .map_err(|error| Error::because("the checker failed", error))?
                .map_err(Error::Broken)?;
        }
        let unique = self.check_unique(readers).await?;
        Ok(format!("{totals}\nregisters are linearizable: {registers}\nunique keys: {unique}"))
    }

    /// The register calls. Fails if a read returned a value that no client wrote.
    pub fn calls(&self) -> Result<Vec<rdb_check::Call>, Error> {
        match &self.observed().corruption {
            Some(what) => Err(Error::Broken(what.clone())),
            None => Ok(self.recorder.calls()),
        }
    }

    /// Checks the unique keys of a stopped workload on every store, and returns a summary.
    pub async fn check_unique(&self, readers: &[impl Registers]) -> Result<String, Error> {
        let mut summary = String::new();
        for (store, reader) in (1..).zip(readers) {
            let found =
                eventually(TIMEOUT, "the final scan", async || self.scan(reader).await).await?;
            let report = self.observed().unique.verify(&found);
            let report = report.map_err(|why| Error::Broken(format!("store {store}: {why}")))?;
            summary = report.to_string();
        }
        Ok(summary)
    }

    /// Waits until every store has the unique keys that were acknowledged before this call.
    pub async fn converged(&self, readers: &[impl Registers]) -> Result<(), Error> {
        let acknowledged = self.observed().unique.acknowledged.clone();
        for (store, reader) in (1..).zip(readers) {
            let what = format!("store {store} has every acknowledged write");
            eventually(TIMEOUT, &what, async || {
                let missing = &acknowledged - &self.scan(reader).await?;
                let (count, first) = (missing.len(), missing.first());
                ensure(count == 0, format!("{count} are missing, first {first:?}"))
            })
            .await?;
        }
        Ok(())
    }

    /// The unique keys that were acknowledged before this call and that a scan does not return.
    pub async fn missing(&self, reader: &impl Registers) -> Result<BTreeSet<String>, String> {
        let acknowledged = self.observed().unique.acknowledged.clone();
        Ok(&acknowledged - &self.scan(reader).await?)
    }

    /// Scans the unique keys.
    pub async fn scan(&self, reader: &impl Registers) -> Result<BTreeSet<String>, String> {
        let keys = reader.keys(&self.options.unique_prefix()).await;
        keys.map_err(|error| error.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workload::registers::{CallError, NOT_A_NUMBER, number};
    use crate::workload::{Workload, WorkloadOptions};
    use parking_lot::Mutex;
    use rdb_check::{Call, Outcome};
    use std::collections::BTreeMap;
    use std::sync::Arc;
    use std::sync::atomic::AtomicU64;

    /// A bug planted in the test store.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    enum Defect {
        None,
        /// About every tenth read returns the previous value.
        StaleReads,
        /// Drops one acknowledged unique key.
        LosesOne,
        /// Applies one write but reports it as not applied.
        LiesOnce,
        /// Returns a value that is not a number.
        Corrupt,
    }

    /// The version, value and previous value.
    type Held = (u64, Option<u64>, Option<u64>);

    /// A store in memory.
    #[derive(Clone)]
    struct Memory {
        keys: Arc<Mutex<BTreeMap<String, Held>>>,
        turn: Arc<Mutex<u64>>,
        puts: Arc<AtomicU64>,
        defect: Defect,
    }

    impl Memory {
        fn next(&self) -> u64 {
            let mut turn = self.turn.lock();
            *turn += 1;
            *turn
        }

        fn set(&self, key: String, value: Option<u64>) {
            let version = self.next();
            let mut keys = self.keys.lock();
            let before = keys.get(&key).and_then(|held| held.1);
            keys.insert(key, (version, value, before));
        }
    }

    fn error(reason: &str, not_applied: bool) -> CallError {
        CallError { reason: reason.to_owned(), text: reason.to_owned(), not_applied }
    }

    impl Registers for Memory {
        async fn read(&self, key: String) -> Result<(u64, Option<u64>), CallError> {
            let turn = self.next();
            if self.defect == Defect::Corrupt && turn.is_multiple_of(50) {
                return Err(error(NOT_A_NUMBER, false));
            }
            let (version, value, before) = self.keys.lock().get(&key).copied().unwrap_or_default();
            if self.defect == Defect::StaleReads && turn.is_multiple_of(10) {
                return Ok((version, before));
            }
            Ok((if value.is_some() { version } else { 0 }, value))
        }

        async fn write(&self, key: String, value: u64) -> Result<(), CallError> {
            let planted =
                key.starts_with("unique/") && self.puts.fetch_add(1, Ordering::Relaxed) == 20;
            if self.defect == Defect::LosesOne && planted {
                return Ok(());
            }
            self.set(key, Some(value));
            if self.defect == Defect::LiesOnce && planted {
                return Err(error("NO_QUORUM", true));
            }
            Ok(())
        }

        async fn delete(&self, key: String) -> Result<(), CallError> {
            self.set(key, None);
            Ok(())
        }

        async fn swap(&self, key: String, version: u64, value: u64) -> Result<bool, CallError> {
            let (at, held, _) = self.keys.lock().get(&key).copied().unwrap_or_default();
            let at = if held.is_some() { at } else { 0 };
            if at == version {
                self.set(key, Some(value));
            }
            Ok(at == version)
        }

        async fn keys(&self, prefix: &str) -> Result<BTreeSet<String>, CallError> {
            let keys = self.keys.lock();
            let found =
                keys.iter().filter(|(key, held)| key.starts_with(prefix) && held.1.is_some());
            Ok(found.map(|(key, _)| key.clone()).collect())
        }
    }

    /// Runs and checks a workload. The runtime is single-threaded, so each store call is atomic.
    async fn checked(defect: Defect) -> Result<Vec<Call>, Error> {
        let store =
            Memory { keys: Arc::default(), turn: Arc::default(), puts: Arc::default(), defect };
        let options =
            WorkloadOptions { pace: Duration::from_millis(1), ..WorkloadOptions::default() };
        let load = Workload::start(vec![store.clone(); 6], options);
        load.more(200).await?;
        load.rotate_keys();
        load.more(1200).await?;
        let history = load.stop().await?;
        history.check(&[store]).await?;
        history.calls()
    }

    #[tokio::test]
    async fn a_correct_store_passes() {
        let calls = checked(Defect::None).await.unwrap();
        assert!(calls.len() > 800, "{}", summarize(&calls));
        assert!(calls.iter().all(|call| call.outcome != Outcome::Unknown));
    }

    #[test]
    fn a_register_holds_only_numbers() {
        assert_eq!(number(b"42").unwrap(), 42);
        for bytes in [&b""[..], b"4x", b"\xff", b"-1"] {
            assert_eq!(number(bytes).unwrap_err().reason, NOT_A_NUMBER);
        }
    }

    #[tokio::test]
    async fn every_defect_is_caught() {
        for (defect, said) in [
            (Defect::StaleReads, "not linearizable"),
            (Defect::LosesOne, "missing"),
            (Defect::LiesOnce, "was rejected but is present"),
            (Defect::Corrupt, "NOT_A_NUMBER"),
        ] {
            let error = checked(defect).await.unwrap_err().to_string();
            assert!(error.contains(said), "{defect:?}: {error}");
        }
    }
}
