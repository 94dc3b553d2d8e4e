//! The loop of one workload client.

use super::History;
use super::registers::{CallError, Registers};
use crate::rng::Rng;
use rdb_check::{Op, Outcome};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Keeps a client from spinning on a store that fails fast.
pub const ERROR_BACKOFF: Duration = Duration::from_millis(20);

/// Makes random calls until the workload stops.
pub(super) async fn run(number: u64, client: impl Registers, history: Arc<History>) {
    let worker = Worker { number, client: &client, history: &history };
    let options = &history.options;
    let mut rng = Rng::new(options.seed.wrapping_mul(1000).wrapping_add(number));
    let mut value = number << 32;
    while !history.stopping.load(Ordering::Relaxed) {
        value += 1;
        let key =
            history.rotations.load(Ordering::Relaxed) * options.keys + rng.below(options.keys);
        let result = match rng.below(40) {
            _ if options.keys == 0 => worker.put_unique(value).await,
            0..12 => worker.read(key).await.map(drop),
            12..24 => worker.write(key, value).await,
            24..32 => worker.swap(key, value).await,
            32 => worker.delete(key).await,
            _ => worker.put_unique(value).await,
        };
        if let Err(error) = result {
            history.count_error(error);
            sleep(ERROR_BACKOFF).await;
        }
        if !options.pace.is_zero() {
            sleep(options.pace).await;
        }
    }
}

pub(super) struct Worker<'a, R> {
    pub(super) number: u64,
    pub(super) client: &'a R,
    pub(super) history: &'a History,
}

impl<R: Registers> Worker<'_, R> {
    /// Reads a register's version and value.
    pub(super) async fn read(&self, key: u64) -> Result<(u64, Option<u64>), CallError> {
        let token = self.history.recorder.invoke(self.number, key, Op::Read);
        let result = self.client.read(self.history.options.register(key)).await;
        let outcome = match result {
            Ok((_, value)) => Outcome::Read(value),
            Err(_) => Outcome::NotApplied,
        };
        self.history.recorder.complete(token, outcome);
        let mut observed = self.history.observed();
        *observed.reads.entry(self.number).or_default() += usize::from(result.is_ok());
        result
    }

    async fn write(&self, key: u64, value: u64) -> Result<(), CallError> {
        let name = self.history.options.register(key);
        let call = async { self.client.write(name, value).await.map(|()| true) };
        self.change(key, Op::Write(value), call).await
    }

    async fn delete(&self, key: u64) -> Result<(), CallError> {
        let name = self.history.options.register(key);
        let call = async { self.client.delete(name).await.map(|()| true) };
        self.change(key, Op::Delete, call).await
    }

    async fn swap(&self, key: u64, to: u64) -> Result<(), CallError> {
        let (version, from) = self.read(key).await?;
        let name = self.history.options.register(key);
        let call = async { self.client.swap(name, version, to).await };
        self.change(key, Op::Cas { from, to }, call).await
    }

    /// Runs and records `call`, which returns whether it changed the register.
    async fn change(
        &self,
        key: u64,
        op: Op,
        call: impl Future<Output = Result<bool, CallError>>,
    ) -> Result<(), CallError> {
        let token = self.history.recorder.invoke(self.number, key, op);
        let (invoked, result) = (Instant::now(), call.await);
        let outcome = self.finish(invoked, &result);
        if outcome != Outcome::Unknown {
            self.history.recorder.complete(token, outcome);
        }
        result.map(drop)
    }

    async fn put_unique(&self, value: u64) -> Result<(), CallError> {
        let prefix = self.history.options.unique_prefix();
        let key = format!("{prefix}{:03}/{:08}", self.number, value as u32);
        let invoked = Instant::now();
        let result = self.client.write(key.clone(), value).await.map(|()| true);
        let outcome = self.finish(invoked, &result);
        self.history.observed().unique.record(key, outcome);
        result.map(drop)
    }

    /// Classifies the result of a write, and counts it if it was acknowledged.
    fn finish(&self, invoked: Instant, result: &Result<bool, CallError>) -> Outcome {
        match result {
            Ok(true) => {
                let mut observed = self.history.observed();
                observed.acks.add(invoked, Instant::now(), self.client.sends_request_ids());
                *observed.writes.entry(self.number).or_default() += 1;
                Outcome::Done
            }
            Ok(false) => Outcome::CasLost,
            Err(error) if error.not_applied => Outcome::NotApplied,
            Err(_) => Outcome::Unknown,
        }
    }
}
