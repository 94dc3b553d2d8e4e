//! `flaredb cluster`: sets the default number of replicas, pauses and resumes moves, and sets the preferred zones
//! and the Redis databases.

mod databases;

use super::ns::replicas;
use crate::args::Shared;
use crate::exit::{self, Error};
use crate::output::{Item, Output};
use clap::{Args, Subcommand};
use rdb_proto::placement::EnablePlacementRequest;
use rdb_status::json::replicas_json;
use rdb_status::text;
use serde_json::json;
use std::process::ExitCode;

#[derive(Subcommand, Debug)]
pub(crate) enum Cluster {
    /// Set the default number of replicas of new strong namespaces
    ///
    /// Until then they are on all stores. Existing namespaces keep their replicas until you run
    /// `flaredb ns update NAME --replicas N`.
    EnablePlacement(Enable),
    /// Start no more automatic moves; those that have begun still finish
    ///
    /// This also pauses automatic splits and merges, the replacement of dead stores' replicas, and drains. `flaredb region move`
    /// still works.
    PauseMoves,
    /// Resume automatic moves
    ResumeMoves,
    /// Keep leaders and the Redis primary in the first of these zones that is healthy
    ///
    /// They move in the background, and return after an outage once the zone has been healthy for 30 s. `flaredb status`
    /// says why any are elsewhere. Without arguments, shows the list.
    PreferZones(PreferZones),
    /// Map Redis database numbers to namespaces, on all stores
    ///
    /// No key moves. The connections to a database that changes are closed, so that their clients select it again. Without
    /// arguments, shows the mapping.
    Databases(databases::Databases),
}

#[derive(Args, Debug)]
pub(crate) struct PreferZones {
    /// The zones, separated by commas, the best first
    #[arg(value_name = "ZONES", value_delimiter = ',')]
    zones: Vec<String>,
    /// End the preference; leaders stay where they are
    #[arg(long, conflicts_with = "zones")]
    none: bool,
}

#[derive(Args, Debug)]
pub(crate) struct Enable {
    /// Replicas of new strong namespaces [default: the current number, or else 3, or all with fewer than three voting stores]
    #[arg(long, value_name = "all|N", value_parser = replicas::parse)]
    default_replicas: Option<u32>,
    /// Has no effect, because this command does not ask
    #[arg(long = "yes", short = 'y', hide = true)]
    _yes: bool,
    /// Check the request and describe it, without changing anything
    #[arg(long)]
    dry_run: bool,
}

impl Cluster {
    pub(crate) async fn run(self, shared: &Shared) -> Result<ExitCode, Error> {
        match self {
            Cluster::EnablePlacement(enable) => enable.run(shared).await,
            Cluster::PauseMoves => set_paused(shared, true).await,
            Cluster::ResumeMoves => set_paused(shared, false).await,
            Cluster::PreferZones(prefer) => prefer.run(shared).await,
            Cluster::Databases(databases) => databases.run(shared).await,
        }
    }
}

impl PreferZones {
    async fn run(self, shared: &Shared) -> Result<ExitCode, Error> {
        let client = shared.client()?;
        let (zones, previous, warnings) = if self.zones.is_empty() && !self.none {
            let zones = client.cluster_status().await?.preferred_zones;
            (zones.clone(), zones, Vec::new())
        } else {
            let answer = client.prefer_zones(self.zones.clone()).await?;
            (self.zones, answer.previous, answer.warnings)
        };
        warnings.iter().for_each(|it| exit::note(&format!("flaredb: warning: {it}")));
        let list = zones.join(",");
        let mut out = Output::one(shared.output, &["PREFERRED ZONES"]);
        out.add(Item {
            row: vec![if list.is_empty() { "none".to_owned() } else { list.clone() }],
            json: json!({ "zones": zones, "previous": previous, "warnings": warnings }),
            raw: list.into(),
        })?;
        out.end().map(|()| ExitCode::SUCCESS)
    }
}

impl Enable {
    async fn run(self, shared: &Shared) -> Result<ExitCode, Error> {
        let Enable { default_replicas, dry_run, .. } = self;
        let request = EnablePlacementRequest { dry_run, default_replicas };
        let set = shared.client()?.enable_placement(request).await?;
        let replicas = text::replicas(set.default_replicas);
        exit::note(&format!(
            "flaredb: new strong namespaces will get --replicas {replicas}, and new eventual ones --replicas all"
        ));
        set.warnings.iter().for_each(|it| exit::note(&format!("flaredb: warning: {it}")));
        if dry_run {
            exit::note("flaredb: dry run: the request is possible, and nothing was changed");
        }
        let mut out = Output::one(shared.output, &["DEFAULT REPLICAS"]);
        out.add(Item {
            row: vec![replicas],
            json: json!({
                "enabled": true,
                "was_enabled": set.was_enabled,
                "default_replicas": replicas_json(set.default_replicas),
                "voters": set.voters,
                "demoted": set.demoted,
                "warnings": set.warnings,
            }),
            raw: "enabled".into(),
        })?;
        out.end().map(|()| ExitCode::SUCCESS)
    }
}

async fn set_paused(shared: &Shared, paused: bool) -> Result<ExitCode, Error> {
    let was_paused = shared.client()?.set_placement_paused(paused).await?.was_paused;
    if paused {
        exit::note(
            "flaredb: no replica is replaced, drained or balanced, and no region splits or merges by itself, until you run `flaredb cluster resume-moves`",
        );
    }
    let state = if paused { "paused" } else { "running" };
    let mut out = Output::one(shared.output, &["MOVES"]);
    out.add(Item {
        row: vec![state.to_owned()],
        json: json!({ "paused": paused, "was_paused": was_paused }),
        raw: state.into(),
    })?;
    out.end().map(|()| ExitCode::SUCCESS)
}
