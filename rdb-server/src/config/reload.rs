//! Compares two configurations and applies the keys that `keys` marks as live.
//!
//! Invariant: `a.reloaded(&b)` differs from `a` in exactly the live changes of
//! `a.diff_reloadable(&b)`, and from `b` in exactly the changes that need a restart.

use rdb_proto::policies::{DIRECTIVES, redis_policy};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::keys::{KEYS, NAMESPACE_KEYS, PEERS, Reload, namespace_path};
use super::schema::{Config, NamespaceConfig};

/// One key whose value differs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyChange {
    /// The key, dotted.
    pub key: String,
    /// The current value as TOML, or `None` if it was not set.
    pub from: Option<String>,
    /// The new value as TOML, or `None` if it is no longer set.
    pub to: Option<String>,
    /// Set if the change affects nothing that exists. It describes what the new value applies to instead.
    pub only_for: Option<&'static str>,
}

/// The scope of a declaration's policies.
const NEW_NAMESPACES: &str = "a namespace that is created by its declaration; change an existing one with `flaredb ns update`";
/// The scope of the default mode.
const NEW_CLUSTERS: &str = "a new cluster; this one keeps its current default";

impl fmt::Display for KeyChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let show = |value: &Option<String>| value.clone().unwrap_or_else(|| "(not set)".to_owned());
        write!(f, "{}: {} -> {}", self.key, show(&self.from), show(&self.to))
    }
}

impl Config {
    /// The given directives among [`DIRECTIVES`], with their values as `CONFIG GET` shows them.
    pub(crate) fn database_directives(&self) -> BTreeMap<String, String> {
        let given = &self.resp.directives;
        let values = [
            given.max_memory.map(|it| it.to_string()),
            given.policy.as_deref().map(|it| redis_policy(it).to_owned()),
            given.events.map(|it| it.to_string()),
        ];
        let pairs = DIRECTIVES.into_iter().zip(values);
        pairs.filter_map(|((name, _), value)| Some((name.to_owned(), value?))).collect()
    }

    /// Compares the current configuration with `new`. Returns the changes that a reload applies, and those that need a
    /// restart.
    #[must_use]
    pub fn diff_reloadable(&self, new: &Self) -> (Vec<KeyChange>, Vec<KeyChange>) {
        let (mut live, mut restart) = (Vec::new(), Vec::new());
        for key in KEYS {
            let mut change = change(key.path(), (key.show)(self), (key.show)(new));
            if let Some(change) = change.as_mut().filter(|_| key.name == "default_mode") {
                change.only_for = Some(NEW_CLUSTERS);
            }
            match key.reload {
                Reload::Live => live.extend(change),
                Reload::Restart => restart.extend(change),
            }
        }
        restart.extend(change(format!("cluster.{PEERS}"), show_peers(self), show_peers(new)));
        let (from, to) = (self.database_directives(), new.database_directives());
        for (name, _) in DIRECTIVES {
            live.extend(change(name.to_owned(), from.get(name).cloned(), to.get(name).cloned()));
        }
        let [from, to] =
            [self, new].map(|it| Some(format!("{:?}", it.resp.directives.save.to_string())));
        live.extend(change("save".to_owned(), from, to));
        // An ordered set keeps the log lines in a stable order.
        let names: BTreeSet<&String> =
            self.namespaces.keys().chain(new.namespaces.keys()).collect();
        for name in names {
            let (from, to) = (self.namespaces.get(name), new.namespaces.get(name));
            let declared =
                |namespace: Option<&NamespaceConfig>| namespace.map(|_| "declared".to_owned());
            live.extend(change(namespace_path(name, ""), declared(from), declared(to)));
            for key in NAMESPACE_KEYS {
                let show = |namespace: Option<&NamespaceConfig>| {
                    namespace.and_then(|namespace| (key.show)(namespace))
                };
                let change = change(namespace_path(name, key.name), show(from), show(to));
                if key.name == "mode" {
                    // The mode is reported even for an added or dropped declaration, because it casts or withdraws a
                    // vote.
                    live.extend(change);
                } else if from.is_some() && to.is_some() {
                    live.extend(
                        change.map(|change| KeyChange { only_for: Some(NEW_NAMESPACES), ..change }),
                    );
                }
            }
        }
        (live, restart)
    }

    /// The configuration in force after a reload: this one, with the live keys of `new`.
    #[must_use]
    pub fn reloaded(&self, new: &Self) -> Self {
        let mut next = self.clone();
        for key in KEYS.iter().filter(|key| key.reload == Reload::Live) {
            (key.copy)(new, &mut next);
        }
        next.namespaces = new.namespaces.clone();
        let (to, from) = (&mut next.resp.directives, &new.resp.directives);
        (to.max_memory, to.policy, to.events) = (from.max_memory, from.policy.clone(), from.events);
        (to.save, to.saves_on_signal) = (from.save.clone(), from.saves_on_signal);
        next
    }
}

fn change(key: String, from: Option<String>, to: Option<String>) -> Option<KeyChange> {
    (from != to).then_some(KeyChange { key, from, to, only_for: None })
}

pub(super) fn show_peers(config: &Config) -> Option<String> {
    let peers = &config.cluster.peers;
    let entries: Vec<String> = peers.iter().map(|(id, addr)| format!("{id} = {addr:?}")).collect();
    (!peers.is_empty()).then(|| format!("{{ {} }}", entries.join(", ")))
}
