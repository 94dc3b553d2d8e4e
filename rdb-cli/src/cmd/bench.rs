//! `flaredb bench`: measures a cluster in a scratch namespace.
//!
//! The namespace has a random name, so no other is touched. It is deleted after the last call has
//! returned, because a write can recreate it.

use crate::args::{Shared, duration};
use crate::cmd::ns::{durability_parser, mode_parser};
use crate::exit::{self, Error};
use crate::output::{Item, Output};
use crate::signals::Signals;
use clap::{Args, ValueEnum, value_parser};
use rdb_client::{Client, ClientError, NamespaceOptions, Outcome, PolicyChange};
use rdb_load::{Generator, Load, Measurement, Namespace, Workload};
use rdb_server::config::{ByteSize, show_duration};
use rdb_types::{Durability, Mode};
use serde_json::json;
use std::pin::pin;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;
use tonic::Code;

const LONGEST: Duration = Duration::from_secs(7 * 86_400);
const LARGEST_VALUE: u64 = 64 << 20;
const DELETE_ATTEMPTS: u32 = 3;

#[derive(Args, Debug)]
pub(crate) struct Bench {
    /// The operations to run
    #[arg(long, value_enum, default_value = "put")]
    workload: Workload,
    /// The mode of the scratch namespace
    #[arg(long, default_value = "strong", value_parser = mode_parser())]
    mode: Mode,
    /// When eventual writes are acknowledged [default: sync]
    #[arg(long, value_parser = durability_parser())]
    durability: Option<Durability>,
    /// The number of operations in flight; with --rate, their limit
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = value_parser!(u32).range(1..=4096))]
    callers: u32,
    /// How long to measure, after the keys are written
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = run_time, allow_hyphen_values = true)]
    duration: Duration,
    /// The number of keys to write first and then use
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = value_parser!(u64).range(1..=1_000_000_000))]
    keys: u64,
    /// The size of each value: 256, 4KiB
    #[arg(long, value_name = "SIZE", default_value = "256", value_parser = value_size, allow_hyphen_values = true)]
    value_size: usize,
    /// Start this many operations per second, and count latency from when each was due [default: as fast as possible]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=100_000_000))]
    rate: Option<u32>,
}

fn run_time(text: &str) -> Result<Duration, String> {
    Some(duration(text)?)
        .filter(|time| *time <= LONGEST)
        .ok_or_else(|| "it must be at most 7d".to_owned())
}

fn value_size(text: &str) -> Result<usize, String> {
    match text.parse().map(ByteSize::as_bytes) {
        Ok(bytes @ ..=LARGEST_VALUE) => Ok(bytes as usize),
        Ok(_) => Err("it must be at most 64MiB".to_owned()),
        Err(why) => Err(format!("{why} (examples: 256, 4KiB)")),
    }
}

impl Bench {
    pub(crate) async fn run(self, shared: &Shared) -> Result<ExitCode, Error> {
        if shared.given_namespace().is_some() {
            let text = "bench creates its own scratch namespace; leave out --namespace";
            return Err(Error::Usage(text.to_owned()));
        }
        if self.durability.is_some() && self.mode == Mode::Strong {
            let text = "--durability needs --mode eventual; strong writes are always synced";
            return Err(Error::Usage(text.to_owned()));
        }
        let scratch = Namespace {
            client: shared.routing_client()?,
            name: format!("bench-{}", uuid::Uuid::new_v4().simple()).into(),
            is_eventual: self.mode == Mode::Eventual,
        };
        let generator = Generator::new(self.keys, self.value_size);
        let mut signals = Signals::listen()?;
        let mut work = pin!(self.in_scratch(&scratch, &generator));
        let code = tokio::select! {
            ended = &mut work => {
                let (measured, is_deleted) = ended;
                let measured = measured?;
                self.print(shared, &measured)?;
                let is_clean = is_deleted && measured.errors == 0;
                return Ok(ExitCode::from(if is_clean { 0 } else { exit::ERROR }));
            }
            code = signals.next() => code,
        };
        generator.stop();
        exit::note("interrupted; deleting the scratch namespace");
        tokio::select! {
            _ = work => {}
            _ = signals.next() => note_leftover(&scratch.name, "interrupted again"),
        }
        Ok(ExitCode::from(code))
    }

    /// Creates the namespace, measures and deletes it. Also returns whether it is certainly gone.
    async fn in_scratch(
        &self,
        scratch: &Namespace,
        generator: &Arc<Generator>,
    ) -> (Result<Measurement, ClientError>, bool) {
        let Namespace { client, name, .. } = scratch;
        let policies =
            self.durability.map(|durability| PolicyChange::default().with_durability(durability));
        let created =
            client.create_namespace(name, NamespaceOptions::new(self.mode).with_policies(policies));
        let measured = match created.await {
            Ok(_) => self.measure(scratch, generator).await,
            Err(error) if error.outcome == Outcome::Unknown => Err(error),
            Err(error) if error.code == Code::DeadlineExceeded => Err(error),
            Err(error) => {
                if error.code == Code::PermissionDenied {
                    exit::note("bench needs the grant admin:* to create its scratch namespace");
                }
                return (Err(error), true);
            }
        };
        let deleted = delete(client, name).await;
        if let Err(error) = &deleted {
            note_leftover(name, &error.to_string());
        }
        (measured, deleted.is_ok())
    }

    async fn measure(
        &self,
        scratch: &Namespace,
        generator: &Arc<Generator>,
    ) -> Result<Measurement, ClientError> {
        exit::note(&format!(
            "writing {} keys to the scratch namespace {}, then measuring for {}",
            self.keys,
            scratch.name,
            show_duration(self.duration)
        ));
        let callers = vec![scratch.clone(); self.callers as usize];
        generator.preload(callers.clone()).await?;
        let load = Load {
            workload: self.workload,
            duration: self.duration,
            rate: self.rate.map(f64::from),
        };
        Ok(generator.measure(callers, load).await)
    }

    fn print(&self, shared: &Shared, measured: &Measurement) -> Result<(), Error> {
        const HEADER: &[&str] =
            &["WORKLOAD", "MODE", "CALLERS", "OPS/S", "P50", "P99", "MAX", "ERRORS"];
        let ms = |us: u64| format!("{:.2} ms", us as f64 / 1e3);
        let per_second = format!("{:.0}", measured.per_second);
        let workload = self.workload.to_possible_value();
        let mut output = Output::one(shared.output, HEADER);
        output.add(Item {
            row: vec![
                self.workload.to_string(),
                self.mode.as_str().to_owned(),
                self.callers.to_string(),
                per_second.clone(),
                ms(measured.p50_us),
                ms(measured.p99_us),
                ms(measured.max_us),
                measured.errors.to_string(),
            ],
            json: json!({
                "workload": workload.as_ref().map(|it| it.get_name()),
                "mode": self.mode.as_str(),
                "durability": self.durability.unwrap_or(Durability::Sync).as_str(),
                "callers": self.callers,
                "duration_ms": self.duration.as_millis().to_string(),
                "keys": self.keys.to_string(),
                "value_bytes": self.value_size.to_string(),
                "rate": self.rate,
                "operations": measured.operations.to_string(),
                "errors": measured.errors.to_string(),
                "unsent": measured.unsent.to_string(),
                "per_second": measured.per_second,
                "p50_us": measured.p50_us.to_string(),
                "p99_us": measured.p99_us.to_string(),
                "max_us": measured.max_us.to_string(),
            }),
            raw: per_second.into_bytes(),
        })?;
        output.end()?;
        if let Some(error) = &measured.error {
            let count = measured.errors;
            exit::note(&format!("{count} operations failed, for example: {error}"));
        } else if measured.unsent > 0 {
            exit::note(&format!(
                "{} operations were due but not sent; lower --rate or raise --callers",
                measured.unsent
            ));
        }
        Ok(())
    }
}

/// Deletes the scratch namespace. Nobody else uses its name, so a retry is safe.
async fn delete(client: &Client, name: &str) -> Result<(), ClientError> {
    let mut attempts = 1;
    loop {
        match client.delete_namespace(name).await {
            Err(error) if error.code == Code::NotFound => return Ok(()),
            Err(error) if error.is_unavailable() && attempts < DELETE_ATTEMPTS => attempts += 1,
            ended => return ended,
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

fn note_leftover(name: &str, why: &str) {
    exit::note(&format!(
        "the scratch namespace may remain: {why}\n  Delete it with the same connection options: flaredb ns delete {name} --yes"
    ));
}
