//! `flaredb ns`: manages namespaces and their modes.
//!
//! The JSON is that of the HTTP API.

pub(super) mod replicas;
mod set_mode;
mod shards;

use crate::args::{Shared, duration};
use crate::exit::{self, Error};
use crate::output::{Item, Output};
use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, Subcommand};
use rdb_client::{Client, NamespaceOptions, PolicyChange, Sharding};
use rdb_proto::policies::POLICIES;
use rdb_proto::{convert, raft};
use rdb_region::eviction;
use rdb_server::config::{ByteSize, show_duration};
use rdb_server::json;
use rdb_status::text::{mode, state};
use rdb_types::keyspace::Classes;
use rdb_types::sharding::SLOT_SHARDS;
use rdb_types::{Atomics, Durability, Mode, Reads, Reason};
use serde_json::{Value, json};
use set_mode::SetMode;
use std::process::ExitCode;
use std::time::Duration;

/// Parses a mode. Listing the values lets shells complete them.
pub(super) fn mode_parser() -> impl TypedValueParser<Value = Mode> {
    let words = [Mode::Strong, Mode::Eventual].map(|mode| mode.as_str());
    PossibleValuesParser::new(words).try_map(|word| word.to_ascii_lowercase().parse())
}

/// Parses a duration, or `none` as zero.
fn duration_or_none(text: &str) -> Result<Duration, String> {
    match text.trim().eq_ignore_ascii_case("none") {
        true => Ok(Duration::ZERO),
        false => duration(text),
    }
}

/// Like [`duration_or_none`], and also accepts `off`.
fn duration_or_off(text: &str) -> Result<Duration, String> {
    if text.trim().eq_ignore_ascii_case("off") {
        Ok(Duration::ZERO)
    } else {
        duration_or_none(text)
    }
}

/// Parses a quota. Zero is rejected, because it could mean either no limit or no data.
fn quota(text: &str, parse: impl Fn(&str) -> Result<u64, String>) -> Result<u64, String> {
    match text.trim() {
        word if word.eq_ignore_ascii_case("none") => Ok(0),
        text => Some(parse(text)?)
            .filter(|limit| *limit > 0)
            .ok_or_else(|| "a quota is above 0; write none to remove it".to_owned()),
    }
}

fn size_or_none(text: &str) -> Result<u64, String> {
    quota(text, |text| {
        text.parse()
            .map(ByteSize::as_bytes)
            .map_err(|why| format!("{why} (examples: 512MiB, 10GB, none)"))
    })
}

fn count_or_none(text: &str) -> Result<u64, String> {
    quota(text, |text| {
        text.trim_end_matches("/s")
            .parse()
            .map_err(|_| "expected a whole number, or none".to_owned())
    })
}

fn classes_or_none(text: &str) -> Result<Classes, &'static str> {
    if text.eq_ignore_ascii_case("none") { Ok(Classes::default()) } else { text.parse() }
}

/// Parses a conflict log size. Zero is rejected because it means "not set" on the wire.
fn log_size(text: &str) -> Result<ByteSize, String> {
    match text.parse::<ByteSize>() {
        Err(_) if text == "auto" => Ok(ByteSize::from_mib(0)),
        Err(why) => Err(format!("{why} (examples: 4096, 512KiB, 64MiB, 1GB)")),
        Ok(size) if size.as_bytes() == 0 => {
            Err("the conflict log cannot be switched off; use 1KiB for a minimal log".to_owned())
        }
        Ok(size) => Ok(size),
    }
}

/// Like [`mode_parser`], for a durability.
pub(super) fn durability_parser() -> impl TypedValueParser<Value = Durability> {
    let words = [Durability::Sync, Durability::Relaxed].map(|durability| durability.as_str());
    PossibleValuesParser::new(words).try_map(|word| word.to_ascii_lowercase().parse())
}

fn reads_parser() -> impl TypedValueParser<Value = Reads> {
    let words = [Reads::Quorum, Reads::Lease].map(Reads::as_str);
    PossibleValuesParser::new(words).try_map(|word| word.to_ascii_lowercase().parse())
}

fn eviction_parser() -> impl TypedValueParser<Value = raft::SetQuota> {
    PossibleValuesParser::new(rdb_proto::EVICTION_POLICIES)
        .try_map(|word| raft::SetQuota::default().with_policy(&word).ok_or("unknown policy"))
}

fn atomics_parser() -> impl TypedValueParser<Value = Atomics> {
    let words = [Atomics::Reject, Atomics::Local].map(Atomics::as_str);
    PossibleValuesParser::new(words).try_map(|word| word.to_ascii_lowercase().parse())
}

pub(super) fn slot_shards_parser() -> clap::builder::RangedI64ValueParser<u32> {
    clap::value_parser!(u32).range(i64::from(*SLOT_SHARDS.start())..=i64::from(*SLOT_SHARDS.end()))
}

#[derive(Subcommand, Debug)]
pub(crate) enum Ns {
    /// List namespaces
    List,
    /// Create a namespace
    Create(Create),
    /// Show a namespace's mode, policies, replicas and size
    Describe {
        /// The namespace
        name: String,
    },
    /// Show each namespace's mode and any mismatch between stores
    Modes,
    /// Change the given policies, quotas or replicas of a namespace and keep the others
    #[command(group(clap::ArgGroup::new("planned").args(["replicas", "sharded"]).multiple(true)))]
    Update {
        /// The namespace
        name: String,
        /// The number of stores that hold it; the cluster moves the data in the background
        #[arg(long, value_name = "all|N", value_parser = replicas::parse)]
        replicas: Option<u32>,
        /// Let it split by key range, which cannot be undone; a transaction must then stay in one key group
        #[arg(long)]
        sharded: bool,
        /// Confirm --sharded, which is required without a terminal, and let a new cache evict keys at once
        #[arg(long)]
        yes: bool,
        /// Only show the bytes that --replicas moves, or the recent operations that would fail with --sharded (exit
        /// code 1 if there are any)
        #[arg(long, requires = "planned", conflicts_with = "PolicyArgs")]
        dry_run: bool,
        #[command(flatten)]
        policies: PolicyArgs,
    },
    /// Delete a namespace and all of its data
    ///
    /// This cannot be undone. Asks for confirmation, and needs --yes without a terminal. A protected namespace first
    /// needs `ns update --no-protect`.
    Delete {
        /// The namespace
        name: String,
        /// Do not ask for confirmation; required without a terminal
        #[arg(long)]
        yes: bool,
    },
    /// Switch a live namespace to another mode
    ///
    /// Shows progress until every region has switched. A switch to strong waits for every store. If
    /// one does not respond within the stores' `switch_timeout`, the switch is rolled back (exit
    /// code 1). --timeout limits only how long this command tries to reach a store. Interrupting
    /// the command does not stop the switch.
    SetMode(SetMode),
    /// Split a sharded namespace at a key
    ///
    /// The keys from there on get a region of their own, while they stay in use. Exits with code 4 if a
    /// store blocks the split for --timeout. Interrupting the command does not stop the split.
    Split(shards::Split),
}

#[derive(Args, Debug)]
pub(crate) struct Create {
    /// The name of the new namespace
    name: String,
    /// The mode; defaults to the one that all stores declare for it, or else the cluster default
    #[arg(long, value_parser = mode_parser())]
    mode: Option<Mode>,
    /// The number of stores that hold it
    /// [default: the cluster's default if strong, all if eventual]
    #[arg(long, value_name = "all|N", value_parser = replicas::parse)]
    replicas: Option<u32>,
    /// Let it split by key range, so that it can outgrow a store.
    /// A transaction must then stay in one key group
    #[arg(long)]
    sharded: bool,
    /// Divide Redis Cluster's slots among this many shards, 2 to 256, for good.
    /// A transaction must then stay in one slot
    #[arg(long, value_name = "N", conflicts_with = "sharded", value_parser = slot_shards_parser())]
    slot_shards: Option<u32>,
    #[command(flatten)]
    policies: PolicyArgs,
}

#[derive(Args, Debug)]
pub(crate) struct PolicyArgs {
    /// Default time to live of writes: 30s, 7d, or none for no expiry
    #[arg(long, value_name = "DURATION", value_parser = duration_or_none, allow_hyphen_values = true)]
    ttl: Option<Duration>,
    /// Acknowledge an eventual write after (sync) or before (relaxed) it reaches the store's disk
    #[arg(long, value_parser = durability_parser())]
    durability: Option<Durability>,
    /// Lag target of an eventual namespace, or none; a replica that exceeds it is logged and
    /// counted
    #[arg(long, value_name = "DURATION", value_parser = duration_or_none, allow_hyphen_values = true)]
    max_lag: Option<Duration>,
    /// Size limit of the conflict log in each region: 512KiB, 1GiB, bytes, or auto for the default, a tenth of the free disk space
    #[arg(long, value_name = "SIZE", value_parser = log_size)]
    conflict_log: Option<ByteSize>,
    /// While eventual, fail conditions, increments and transactions (reject), or run them
    /// atomically on the store that receives them (local)
    #[arg(long, value_parser = atomics_parser())]
    atomics: Option<Atomics>,
    /// While strong, confirm each read with a round trip (quorum), or let the leader answer alone
    /// (lease). A lease assumes that the stores' clocks run at the same rate, within 10%
    #[arg(long, value_parser = reads_parser())]
    reads: Option<Reads>,
    /// While strong, let Redis connections that sent READONLY read their store's replica, if it is at
    /// most this far behind: 100ms or more, or off
    #[arg(long, value_name = "DURATION", value_parser = duration_or_off, allow_hyphen_values = true)]
    max_staleness: Option<Duration>,
    /// While eventual, a store rejects writes while it holds an older one that no other zone has
    /// synced: 1s or more, or off. This gives up availability in a partition
    #[arg(long, value_name = "DURATION", value_parser = duration_or_off, allow_hyphen_values = true)]
    max_unreplicated: Option<Duration>,
    /// Refuse FLUSHDB, FLUSHALL, a delete of the whole key range and `ns delete`, from any caller
    #[arg(long, conflicts_with = "no_protect")]
    protect: bool,
    /// Allow what --protect refuses
    #[arg(long)]
    no_protect: bool,
    /// Quota on the size of keys and values: 512MiB, 10GiB, or none
    #[arg(long, value_name = "SIZE", value_parser = size_or_none)]
    max_bytes: Option<u64>,
    /// Quota on the number of keys, or none
    #[arg(long, value_name = "COUNT", value_parser = count_or_none)]
    max_keys: Option<u64>,
    /// Quota on reads and writes per second through each store, or none
    #[arg(long, value_name = "COUNT", value_parser = count_or_none)]
    max_rate: Option<u64>,
    /// Make it a cache, which deletes keys to stay within --max-bytes and --max-keys. The volatile
    /// policies delete only keys that have an expiry
    #[arg(long, value_name = "POLICY", value_parser = eviction_parser())]
    evict: Option<raft::SetQuota>,
    /// Keyspace notifications for Redis clients: the letters of notify-keyspace-events, such as KEA, or none
    #[arg(long, value_name = "CLASSES", value_parser = classes_or_none)]
    keyspace_events: Option<Classes>,
}

impl PolicyArgs {
    /// A namespace with its quota before and after this change. `None` if it does not exist, or its sizes and eviction stay.
    async fn quota_change(
        &self,
        client: &Client,
        name: &str,
    ) -> Result<Option<(raft::Namespace, [raft::Quota; 2])>, Error> {
        if self.max_bytes.or(self.max_keys).is_none() && self.evict.is_none() {
            return Ok(None);
        }
        let namespace = match client.describe_namespace(name).await {
            Err(error) if error.reason == Some(Reason::NamespaceNotFound) => return Ok(None),
            described => described?,
        };
        let old = namespace.quota.unwrap_or_default();
        let new = raft::Quota {
            max_bytes: self.max_bytes.unwrap_or(old.max_bytes),
            max_keys: self.max_keys.unwrap_or(old.max_keys),
            evict: self.evict.as_ref().and_then(|it| it.evict).unwrap_or(old.evict),
            ..old
        };
        // A policy without a limit evicts nothing, so it may have been forgotten.
        if new.widens_eviction(&old) && self.evict.is_none() {
            return Err(Error::Usage(format!(
                "namespace {name} has an eviction policy, so this quota would make it a cache: add --evict POLICY or --evict none"
            )));
        }
        Ok(Some((namespace, [old, new])))
    }

    /// Fails if the namespace exists, and this could evict its keys.
    async fn check_creation(&self, client: &Client, name: &str) -> Result<(), Error> {
        match self.quota_change(client, name).await? {
            Some((it, [old, new]))
                if new.evicts_more(&old) && (it.keys > 0 || it.missing_regions > 0) =>
            {
                Err(Error::Usage(format!(
                    "namespace {name} already exists, and this quota could evict its keys. If you intend that, use `flaredb ns update`"
                )))
            }
            _ => Ok(()),
        }
    }

    /// Fails if this may at once evict keys that were safe, unless `yes` consents.
    async fn check_eviction(&self, client: &Client, name: &str, yes: bool) -> Result<(), Error> {
        let change = self.quota_change(client, name).await?;
        let Some((namespace, [_, new])) =
            change.filter(|(_, [old, new])| !yes && new.widens_eviction(old))
        else {
            return Ok(());
        };
        let raft::Namespace { keys, bytes, missing_regions, .. } = namespace;
        let [kept_keys, kept_bytes] = new.size_limits().map(eviction::target);
        let why = if missing_regions > 0 {
            "has regions that do not respond, so its size is unknown and this quota may evict keys"
                .to_owned()
        } else if kept_keys < keys || kept_bytes < bytes {
            format!("has {keys} keys and {bytes} bytes, so this quota would evict some")
        } else {
            return Ok(());
        };
        Err(Error::Usage(format!("namespace {name} {why}. If you intend that, add --yes")))
    }

    /// Sets the given quotas, if any, and returns the namespace as it then is.
    async fn set_quota(
        &self,
        client: &Client,
        namespace: raft::Namespace,
    ) -> Result<raft::Namespace, Error> {
        let PolicyArgs { max_bytes, max_keys, max_rate, .. } = *self;
        let raft::SetQuota { evict, evict_order, .. } = self.evict.clone().unwrap_or_default();
        if max_bytes.or(max_keys).or(max_rate).is_none() && evict.is_none() {
            return Ok(namespace);
        }
        let request = raft::SetQuota {
            namespace: namespace.name.clone(),
            max_bytes,
            max_keys,
            max_rate,
            evict,
            evict_order,
        };
        let note = |_: &_| {
            exit::note(&format!(
                "flaredb: namespace {} exists, but its quota was not set",
                namespace.name
            ))
        };
        let updated = client.set_quota(request).await.inspect_err(note)?;
        let quota = updated.quota.unwrap_or_default();
        if quota.evict != 0 && !quota.evicts() {
            exit::note(&format!(
                "flaredb: {} evicts nothing without a limit: give --evict together with --max-bytes or --max-keys",
                updated.name
            ));
        }
        Ok(updated)
    }

    /// The given policies, except protection, which depends on the order of the requests.
    fn change(&self) -> PolicyChange {
        PolicyChange::default()
            .with_durability(self.durability)
            .with_max_lag(self.max_lag)
            .with_ttl(self.ttl)
            .with_conflict_log_bytes(self.conflict_log.map(ByteSize::as_bytes))
            .with_atomics(self.atomics)
            .with_reads(self.reads)
            .with_max_staleness(self.max_staleness)
            .with_max_unreplicated(self.max_unreplicated)
            .with_keyspace_events(self.keyspace_events.map(|it| it.to_string()))
    }
}

async fn protect(client: &Client, name: &str) -> Result<raft::Namespace, Error> {
    Ok(client.change_policies(name, PolicyChange::default().with_protect(true)).await?)
}

impl Ns {
    pub(crate) async fn run(self, shared: &Shared) -> Result<ExitCode, Error> {
        let client = shared.client()?;
        match self {
            Ns::List => show_namespaces(shared, client.list_namespaces().await?)?,
            Ns::Create(create) => {
                create.policies.check_creation(&client, &create.name).await?;
                // A protected namespace cannot start to evict, so a cache is protected after its quota, even if that fails.
                let protects_last = create.policies.protect && create.policies.evict.is_some();
                let protects = create.policies.protect;
                let protects = (protects || create.policies.no_protect).then_some(protects);
                let sharding = create.slot_shards.map(Sharding::of);
                let options = NamespaceOptions::default()
                    .with_mode(create.mode)
                    .with_policies(
                        create.policies.change().with_protect(protects.filter(|_| !protects_last)),
                    )
                    .with_replicas(create.replicas)
                    .with_sharding(sharding.or(create.sharded.then_some(Sharding::RANGES)));
                let made = client.create_namespace(&create.name, options).await?;
                replicas::warn_of_new(&made);
                let name = made.name.clone();
                let mut made = create.policies.set_quota(&client, made).await;
                if protects_last {
                    made = made.and(protect(&client, &name).await);
                }
                show_namespace(shared, &made?)?;
            }
            Ns::Describe { name } => {
                let namespace = client.describe_namespace(&name).await?;
                warn_of_missing_regions(&namespace);
                show_namespace(shared, &namespace)?;
                show_policies(shared, namespace)?;
            }
            Ns::Modes => show_modes(shared, client.list_modes().await?)?,
            Ns::Update { name, replicas, sharded, dry_run: true, .. } => {
                match (replicas, sharded) {
                    (Some(count), false) => replicas::plan(shared, &client, &name, count).await?,
                    (None, _) => return shards::plan(shared, &client, &name).await,
                    (Some(_), true) => {
                        return Err(Error::Usage(
                            "--dry-run checks either --replicas or --sharded: run it once for each"
                                .to_owned(),
                        ));
                    }
                }
            }
            Ns::Update { name, replicas, sharded, yes, policies, .. } => {
                policies.check_eviction(&client, &name, yes).await?;
                if sharded {
                    shards::convert(&client, &name, yes).await?;
                }
                // The bound needs a second replica, so it is removed before the replicas change, and set afterwards.
                if policies.max_unreplicated == Some(Duration::ZERO) {
                    client
                        .change_policies(
                            &name,
                            PolicyChange::default().with_max_unreplicated(Duration::ZERO),
                        )
                        .await?;
                }
                if let Some(count) = replicas {
                    replicas::change(&client, &name, count).await?;
                }
                let change = policies.change().with_protect(policies.no_protect.then_some(false));
                let updated = client.change_policies(&name, change).await?;
                let mut updated = policies.set_quota(&client, updated).await?;
                // Last, because it can fail after taking effect.
                if policies.protect {
                    updated = protect(&client, &name).await?;
                }
                show_namespace(shared, &updated)?;
            }
            Ns::Delete { name, yes } => {
                exit::confirm(&format!("delete namespace {name} and all of its data"), yes)?;
                client.delete_namespace(&name).await?;
                exit::note(&format!("flaredb: namespace {name} is deleted"));
            }
            Ns::SetMode(set) => return set.run(shared, &client).await,
            Ns::Split(split) => return split.run(shared, &client).await,
        }
        Ok(ExitCode::SUCCESS)
    }
}

const NAMESPACE: &[&str] = &[
    "NAME",
    "MODE",
    "STATE",
    "KEYS",
    "BYTES",
    "REGIONS",
    "TTL",
    "DURABILITY",
    "QUOTA",
    "ATOMICS",
    "REPLICAS",
];

fn show_namespaces(shared: &Shared, namespaces: Vec<raft::Namespace>) -> Result<(), Error> {
    let mut out = Output::list(shared.output, NAMESPACE);
    for namespace in &namespaces {
        warn_of_missing_regions(namespace);
        out.add(namespace_item(namespace))?;
    }
    out.end()
}

fn warn_of_missing_regions(namespace: &raft::Namespace) {
    let raft::Namespace { name, regions, missing_regions, .. } = namespace;
    if *missing_regions > 0 {
        exit::note(&format!(
            "flaredb: the counts of {name} are incomplete, because {missing_regions} of its {} regions did not respond: see `flaredb region list -n {name}`",
            regions + missing_regions
        ));
    }
}

fn show_namespace(shared: &Shared, namespace: &raft::Namespace) -> Result<(), Error> {
    let mut out = Output::one(shared.output, NAMESPACE);
    out.add(namespace_item(namespace))?;
    out.end()
}

/// Prints a table of all policies. In JSON they are part of the namespace.
fn show_policies(shared: &Shared, namespace: raft::Namespace) -> Result<(), Error> {
    let mut out = Output::list(shared.output, &["POLICY", "VALUE", "DEFAULT", "APPLIES IN"]);
    if !out.is_table() {
        return Ok(());
    }
    let Classes(keyspace_events) = namespace.keyspace_events.parse().unwrap_or_default();
    let raft::Namespace { policies, quota, .. } = namespace;
    let stored = raft::NamespaceRow { policies, quota, keyspace_events, ..Default::default() };
    out.blank_line()?;
    for policy in POLICIES {
        let (name, value) = policy.show(&stored, show_duration);
        let modes = policy.only_in.map_or("both modes", Mode::as_str);
        let row = [name, &value, policy.default, modes].map(str::to_owned).into();
        out.add(Item { row, json: Value::Null, raw: Vec::new() })?;
    }
    out.end()
}

fn namespace_item(namespace: &raft::Namespace) -> Item {
    let policies = namespace.policies.clone().unwrap_or_default();
    let quota @ raft::Quota { max_bytes, max_keys, max_rate, evict, .. } =
        namespace.quota.unwrap_or_default();
    let limits = [(max_bytes, "bytes"), (max_keys, "keys"), (max_rate, "ops/s")]
        .into_iter()
        .filter(|(limit, _)| *limit > 0);
    let mut limits: Vec<_> = limits.map(|(limit, unit)| format!("{limit} {unit}")).collect();
    limits.extend((evict != 0).then(|| format!("evicts {}", quota.policy())));
    let ttl = match u64::try_from(policies.ttl_ms) {
        Ok(ms @ 1..) => show_duration(Duration::from_millis(ms)),
        _ => "never expires".to_owned(),
    };
    // No replica has reported a size.
    let known = |count: u64| match (namespace.regions, namespace.replicas) {
        (0, 1..) => "unknown".to_owned(),
        (1.., _) if namespace.missing_regions > 0 => format!("{count}+"),
        _ => count.to_string(),
    };
    let json = json!(json::Namespace::from(namespace.clone()));
    Item {
        row: vec![
            namespace.name.clone(),
            mode(namespace.mode).to_owned(),
            if namespace.restoring { "restoring" } else { state(namespace.state) }.to_owned(),
            known(namespace.keys),
            known(namespace.bytes),
            format!(
                "{}{}",
                namespace.regions + namespace.missing_regions,
                match (namespace.slot_shards, namespace.sharded) {
                    (0, false) => "",
                    (0, true) => " (sharded)",
                    _ => " (slots)",
                }
            ),
            ttl,
            policies.durability.clone(),
            if limits.is_empty() { "none".to_owned() } else { limits.join(", ") },
            convert::atomics(Some(&policies)).to_string(),
            rdb_status::text::replicas(namespace.replicas),
        ],
        json,
        raw: namespace.name.clone().into_bytes(),
    }
}

fn show_modes(shared: &Shared, namespaces: Vec<raft::NamespaceMode>) -> Result<(), Error> {
    let mut out =
        Output::list(shared.output, &["NAME", "MODE", "TARGET", "EPOCH", "STATE", "MISMATCH"]);
    for namespace in &namespaces {
        out.add(Item {
            row: vec![
                namespace.namespace.clone(),
                mode(namespace.mode).to_owned(),
                mode(namespace.target).to_owned(),
                namespace.epoch.to_string(),
                state(namespace.state).to_owned(),
                match (namespace.mismatched, &*namespace.given_up) {
                    (true, _) => namespace.mismatch.clone(),
                    (false, "") => "none".to_owned(),
                    (false, given_up) => format!("none; {given_up}"),
                },
            ],
            json: json!(json::NamespaceMode::from(namespace.clone())),
            raw: format!("{}\t{}", namespace.namespace, mode(namespace.mode)).into_bytes(),
        })?;
    }
    out.end()
}
