//! `flaredb cluster`: enables placement, pauses and resumes its moves, and sets the preferred zones.

use super::ns::replicas;
use crate::args::Shared;
use crate::exit::{self, Error};
use crate::output::{Item, Output};
use clap::{Args, Subcommand};
use rdb_proto::placement::{EnablePlacementRequest, EnablePlacementResponse};
use rdb_status::json::replicas_json;
use rdb_status::text;
use serde_json::json;
use std::process::ExitCode;

#[derive(Subcommand, Debug)]
pub(crate) enum Cluster {
    /// Let namespaces have fewer replicas than there are stores, and let the cluster move them
    ///
    /// This cannot be undone. Every store must be upgraded and respond. Existing namespaces stay on
    /// all stores until you run `flaredb ns update NAME --replicas N`. Run it again to change the
    /// default number of replicas.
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
    /// Replicas of new strong namespaces [default: 3, or all with fewer than three voting stores]
    #[arg(long, value_name = "all|N", value_parser = replicas::parse)]
    default_replicas: Option<u32>,
    /// Do not ask for confirmation; required without a terminal
    #[arg(long, short)]
    yes: bool,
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
        let client = shared.client()?;
        let request =
            EnablePlacementRequest { dry_run: true, default_replicas: self.default_replicas };
        let mut plan = client.enable_placement(request).await?;
        let was_enabled = plan.was_enabled;
        for line in consequences(&plan) {
            exit::note(&format!("flaredb: {line}"));
        }
        if self.dry_run {
            exit::note("flaredb: dry run: the request is possible, and nothing was changed");
        } else {
            if !was_enabled {
                exit::confirm("enable placement permanently", self.yes)?;
            }
            plan = client
                .enable_placement(EnablePlacementRequest { dry_run: false, ..request })
                .await?;
        }
        let is_enabled = was_enabled || !self.dry_run;
        let state = if is_enabled { "enabled" } else { "not enabled" };
        let mut out = Output::one(shared.output, &["PLACEMENT", "DEFAULT REPLICAS"]);
        out.add(Item {
            row: vec![state.to_owned(), text::replicas(plan.default_replicas)],
            json: json!({
                "enabled": is_enabled,
                "was_enabled": was_enabled,
                "default_replicas": replicas_json(plan.default_replicas),
                "voters": plan.voters,
                "demoted": plan.demoted,
                "warnings": plan.warnings,
            }),
            raw: state.into(),
        })?;
        out.end().map(|()| ExitCode::SUCCESS)
    }
}

fn consequences(plan: &EnablePlacementResponse) -> Vec<String> {
    let mut lines =
        Vec::from_iter(plan.was_enabled.then(|| "placement is enabled already".to_owned()));
    lines.push(format!(
        "new strong namespaces will get --replicas {}, and new eventual ones --replicas all",
        text::replicas(plan.default_replicas)
    ));
    if !plan.was_enabled {
        lines.extend([
            "existing namespaces will stay on all stores, until you run `flaredb ns update NAME --replicas N`",
            "the cluster will replace the votes of dead stores, balance replicas and leaders, and split large regions",
            "this cannot be undone, and release 0.2.0 can then neither join the cluster nor open its data",
        ].map(str::to_owned));
    }
    if !plan.demoted.is_empty() {
        lines.push(format!(
            "only {} will vote in the existing regions; the others keep their replicas",
            text::stores(&plan.voters)
        ));
    }
    lines.extend(plan.warnings.iter().map(|warning| format!("warning: {warning}")));
    lines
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
