//! Gives the Redis databases the `maxmemory`, `maxmemory-policy` and `notify-keyspace-events` of this store's configuration.
//!
//! [`history`] decides which directives a start or a reload applies. They become ordinary requests, so the meta region
//! checks protection. A database that rejects them keeps its policies, and the store serves nevertheless.

mod history;

use super::NamespaceService;
use crate::api::handles::Handles;
use crate::api::rdb::write_list;
use crate::cluster::Cluster;
use crate::config::{Config, EngineKind};
use crate::namespace::databases;
use crate::startup::Step;
use crate::store::StoreCore;
use history::{Directives, History, Occasion};
use rdb_proto::raft::{Quota, SetQuota};
use rdb_redis_server::directives::Setting;
use rdb_region::meta;
use rdb_request::context::{Caller, RequestContext};
use rdb_runtime::error::Error;
use rdb_runtime::{tasks, watch};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The [`History`], in the data directory.
const HISTORY_FILE: &str = "applied-directives";
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// What a start or a reload has done to the databases.
#[derive(Clone, Default)]
pub(in crate::api) struct Report {
    /// The number of reloads that it covers.
    reloads: u64,
    /// The namespaces, by the change that they got.
    changes: BTreeMap<String, Vec<String>>,
    pub(in crate::api) warnings: BTreeSet<String>,
}

impl Report {
    pub(in crate::api) fn changed(&self) -> Vec<String> {
        self.changes.iter().map(|(what, names)| format!("{what} in {}", names.join(", "))).collect()
    }
}

/// Applies the directives at the start and after each reload.
pub(in crate::api) struct DirectiveService {
    handles: Handles,
    cluster: Arc<Cluster>,
    catalog: Arc<NamespaceService>,
    latest: watch::Sender<Report>,
}

impl DirectiveService {
    pub(in crate::api) fn new(
        core: &StoreCore,
        handles: &Handles,
        catalog: &Arc<NamespaceService>,
    ) -> Arc<Self> {
        Arc::new(Self {
            handles: handles.clone(),
            cluster: core.cluster().clone(),
            catalog: catalog.clone(),
            latest: watch::channel(Report::default()).0,
        })
    }

    /// Waits for the result of the latest reload, and leaves the caller time to respond.
    pub(in crate::api) async fn report(&self, deadline: Instant) -> Report {
        // Only a start like that of redis-server has directives.
        if self.handles.config.load().resp.directives.rdb_file.is_none() {
            return Report::default();
        }
        let (reloads, mut latest) = (self.handles.reloader.count(), self.latest.subscribe());
        let applied = async {
            while latest.borrow_and_update().reloads < reloads && latest.changed().await.is_ok() {}
        };
        match timeout(deadline.saturating_duration_since(Instant::now()) / 2, applied).await {
            Ok(()) => self.latest.borrow().clone(),
            Err(_) => {
                let text = "the databases do not have the directives yet. The store keeps trying, and logs the result; `flaredb status` shows what differs";
                Report { warnings: [text.to_owned()].into(), ..Report::default() }
            }
        }
    }

    /// Finishes [`Step::Settings`], and then follows the reloads for as long as the store runs.
    pub(in crate::api) async fn follow(&self) {
        let store = self.handles.config.load().store.clone();
        let path = (store.engine == EngineKind::Rocksdb).then(|| store.data_dir.join(HISTORY_FILE));
        let text = path.as_ref().and_then(|path| std::fs::read_to_string(path).ok());
        let (mut history, mut reloads) =
            (text.as_deref().map(History::parse), self.handles.reloader.subscribe());
        loop {
            let (mut report, mut last_error) = (Report::default(), None);
            let next = loop {
                report.reloads = *reloads.borrow_and_update();
                match self.apply(history.as_ref(), &mut report).await {
                    Ok(next) => break next,
                    Err(error) if last_error.replace(error.reason) != Some(error.reason) => {
                        tracing::info!(%error, "waiting to apply the directives of the databases");
                    }
                    Err(_) => {}
                }
                sleep(RETRY_INTERVAL).await;
            };
            if let Some(path) = path.clone().filter(|_| history.as_ref() != Some(&next)) {
                let text = next.to_text();
                if let Err(error) =
                    tasks::blocking(move || write_list(&path, &text)).await.flatten()
                {
                    tracing::warn!(%error, "cannot write {HISTORY_FILE}");
                }
            }
            history = Some(next);
            report.changed().iter().for_each(|change| tracing::info!(%change, "policy changed"));
            report.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
            self.latest.send_if_modified(|latest| {
                *latest = report;
                true
            });
            self.handles.access.startup().finish(Step::Settings);
            if reloads.changed().await.is_err() {
                return;
            }
        }
    }

    /// Returns the next history. It needs no quorum unless a database must change. After an error, call it again.
    async fn apply(&self, last: Option<&History>, report: &mut Report) -> Result<History, Error> {
        let (config, namespaces) = (self.handles.config.load_full(), &self.handles.namespaces);
        namespaces.tables().cluster.as_ref().ok_or_else(meta::not_initialised)?;
        let (file, reloads) = (config.database_directives(), report.reloads);
        let plan = || last.cloned().unwrap_or_default().plan(&file, self.occasion(last, reloads));
        if !plan().0.is_empty() {
            // The local metadata may lack a member, or a change that is to be undone.
            namespaces.refresh_or_local(deadline(&config)).await?;
        }
        let (due, next) = plan();
        let databases = databases(&config, self.handles.store_id, &namespaces.tables());
        for namespace in databases.unwrap_or_default().into_values() {
            for group in history::groups() {
                let row = namespaces.tables().namespace(&namespace).cloned().unwrap_or_default();
                let wanted = history::missing_in(&row, group, &file, &due);
                if wanted.is_empty() {
                    continue;
                }
                let changes = Vec::from_iter(group.iter().filter_map(|(name, value_in)| {
                    Some(format!("{name} {:?} became {:?}", value_in(&row), wanted.get(*name)?))
                }));
                match self.set(&namespace, &wanted, deadline(&config)).await {
                    Ok(()) => changes.into_iter().for_each(|change| {
                        report.changes.entry(change).or_default().push(namespace.clone());
                    }),
                    Err(error) if error.is_transient() || error.is_unknown() => return Err(error),
                    Err(error) => {
                        let names = Vec::from_iter(wanted.into_keys()).join(" and ");
                        let text = format!("{namespace} keeps its {names}: {}", error.message);
                        report.warnings.insert(text);
                    }
                }
            }
        }
        Ok(next)
    }

    fn occasion(&self, last: Option<&History>, reloads: u64) -> Occasion {
        let me = u32::from(self.handles.store_id.get());
        let founders = self.cluster.bootstrap_config().unwrap_or_default().members;
        let is_founder = founders.iter().any(|it| it.store_id == me);
        match last {
            None if !is_founder => Occasion::Join,
            _ if reloads > 0 => Occasion::Reload,
            _ if self.handles.namespaces.tables().stores.len() == 1 => Occasion::LoneStart,
            _ => Occasion::MemberStart,
        }
    }

    async fn set(&self, name: &str, wanted: &Directives, deadline: Instant) -> Result<(), Error> {
        self.handles.namespaces.find_or_create(name, |_| true, deadline).await?;
        let context = RequestContext::new(Caller::Local, None);
        let mut quota = SetQuota { namespace: name.to_owned(), ..SetQuota::default() };
        for (directive, value) in wanted {
            match Setting::parse(directive, value).map_err(|why| Error::invalid(directive, why))? {
                Some(Setting::MaxMemory(bytes)) => quota.max_bytes = Some(bytes),
                Some(Setting::Policy(it)) => {
                    quota = quota.clone().with_policy(&it).unwrap_or(quota)
                }
                _ => {
                    let set = self.catalog.set_keyspace_events(&context, name, value).await;
                    return set.map(drop).map_err(|it| it.error);
                }
            }
        }
        // A file cannot name a limit on keys, so its policy was not meant for one.
        let tables = self.handles.namespaces.tables();
        let old = tables.namespace(name).and_then(|it| it.quota).unwrap_or_default();
        let new = Quota { evict: quota.evict.unwrap_or(old.evict), ..old };
        if old.max_keys > 0 && new.widens_eviction(&old) {
            let text = "it would start to evict down to its --max-keys; if you intend that, use `flaredb ns update`";
            return Err(meta::members::refused(text.to_owned()));
        }
        self.catalog.set_quota(&context, quota).await.map(drop).map_err(|it| it.error)
    }
}

fn deadline(config: &Config) -> Instant {
    Instant::now() + config.consistency.request_timeout
}
