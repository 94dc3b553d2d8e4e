//! Merges the settings of each source by precedence and records the origin of each value.
//!
//! A later layer overrides earlier ones key by key. The peer list is replaced as a whole, because a
//! mix of two memberships is never intended. A duplicate within one layer is an error.

use std::collections::BTreeMap;

use super::error::{ConfigError, Origin, Problem};
use super::keys::{Key, PEERS, namespace_path};
use super::print::Origins;
use super::schema::{Config, NamespaceConfig};
use super::value::Value;

/// The keys that accept a host name in place of an IP address.
const LISTEN_KEYS: [&str; 5] =
    ["store.addr", "store.http_addr", "resp.addr", "resp.sentinel_addr", "resp.cluster_addr"];

/// The item that a setting applies to.
pub(crate) enum Target {
    /// A key of the table.
    Key(&'static Key<Config>),
    /// The address of a peer.
    Peer(u16),
    /// A namespace declaration. Keys that are not set keep their defaults.
    Namespace(String),
    /// A key of a namespace.
    NamespaceKey(String, &'static Key<NamespaceConfig>),
}

/// One value and its origin.
pub(crate) struct Setting {
    pub(crate) target: Target,
    pub(crate) value: Value,
    pub(crate) origin: Origin,
}

/// The settings, errors and warnings of one source.
#[derive(Default)]
pub(crate) struct Layer {
    pub(crate) settings: Vec<Setting>,
    pub(crate) errors: Vec<ConfigError>,
    pub(crate) warnings: Vec<String>,
}

impl Layer {
    pub(crate) fn set(&mut self, target: Target, value: Value, origin: Origin) {
        self.settings.push(Setting { target, value, origin });
    }

    pub(crate) fn error(&mut self, origin: Origin, key: impl Into<String>, problem: Problem) {
        self.errors.push(ConfigError { origin, key: key.into(), problem });
    }
}

impl Target {
    /// The dotted path of the key.
    pub(crate) fn path(&self) -> String {
        match self {
            Self::Key(key) => key.path(),
            Self::Peer(id) => peer_path(*id),
            Self::Namespace(name) => namespace_path(name, ""),
            Self::NamespaceKey(name, key) => namespace_path(name, key.name),
        }
    }

    /// The target's name in a duplicate error.
    fn noun(&self) -> &'static str {
        match self {
            Self::Peer(_) => "peer",
            Self::Namespace(_) => "namespace",
            Self::Key(_) | Self::NamespaceKey(..) => "key",
        }
    }
}

/// The dotted path of a peer.
pub(crate) fn peer_path(id: u16) -> String {
    format!("cluster.{PEERS}.{id}")
}

/// Whether `path` is [`peer_path`] of some store, or the whole list.
pub(crate) fn is_peer_path(path: &str) -> bool {
    path.strip_prefix("cluster.").and_then(|rest| rest.strip_prefix(PEERS)).is_some()
}

/// Builds a configuration layer by layer.
#[derive(Default)]
pub(crate) struct Builder {
    pub(crate) config: Config,
    pub(crate) origins: Origins,
    /// The listen addresses that name a host, by path, until `host` resolves them.
    pub(crate) host_names: BTreeMap<String, String>,
    pub(crate) errors: Vec<ConfigError>,
    pub(crate) warnings: Vec<String>,
}

impl Builder {
    /// Applies `layer` on top of the earlier ones.
    pub(crate) fn apply(&mut self, layer: Layer) {
        self.errors.extend(layer.errors);
        self.warnings.extend(layer.warnings);
        if layer.settings.iter().any(|setting| matches!(setting.target, Target::Peer(_))) {
            self.config.cluster.peers.clear();
            self.origins.0.retain(|path, _| !is_peer_path(path));
        }
        let mut seen: BTreeMap<String, Origin> = BTreeMap::new();
        for Setting { target, value, origin } in layer.settings {
            let path = target.path();
            let result = match seen.get(&path) {
                Some(first) => {
                    let first_line = match first {
                        Origin::File { line, .. } => *line,
                        Origin::Default | Origin::Env(_) | Origin::Flag(_) => None,
                    };
                    Err(Problem::Duplicate { what: target.noun(), first_line })
                }
                None => self.set(&target, &value),
            };
            seen.entry(path.clone()).or_insert_with(|| origin.clone());
            match result {
                Ok(()) => {
                    self.origins.0.insert(path, origin);
                }
                Err(problem) => self.errors.push(ConfigError { origin, key: path, problem }),
            }
        }
    }

    fn set(&mut self, target: &Target, value: &Value) -> Result<(), Problem> {
        match target {
            Target::Key(key) => {
                let path = key.path();
                self.host_names.remove(&path);
                match value.listen_host().filter(|_| LISTEN_KEYS.contains(&path.as_str())) {
                    Some(name) => {
                        self.host_names.insert(path, name);
                        Ok(())
                    }
                    None => (key.set)(&mut self.config, value),
                }
            }
            Target::Peer(id) => {
                self.config.cluster.peers.insert(*id, value.host_port()?);
                Ok(())
            }
            Target::Namespace(name) => {
                self.namespace(name);
                Ok(())
            }
            Target::NamespaceKey(name, key) => (key.set)(self.namespace(name), value),
        }
    }

    fn namespace(&mut self, name: &str) -> &mut NamespaceConfig {
        self.config.namespaces.entry(name.to_owned()).or_default()
    }

    /// The origin of the value of `path`.
    pub(crate) fn origin(&self, path: &str) -> Origin {
        self.origins.of(path)
    }

    /// Reports a problem with the value of `path`, at the place that set it.
    pub(crate) fn reject(&mut self, path: &str, problem: Problem) {
        self.errors.push(ConfigError { origin: self.origin(path), key: path.to_owned(), problem });
    }

    /// Whether no error was reported for `path`, so that its value is the one that the user wrote.
    pub(crate) fn is_sound(&self, path: &str) -> bool {
        !self.errors.iter().any(|error| error.key == path)
    }
}

/// The problem with a namespace's name.
pub(crate) fn illegal_name(name: &str) -> Problem {
    super::value::bad(name, "a namespace name (1 to 64 of a-z 0-9 _ . -, starting with a letter)")
}

/// The problem with a store's id.
pub(crate) fn illegal_store_id(id: &str) -> Problem {
    super::value::bad(id, "a store id (1 to 1023)")
}

/// The expected type of the `namespaces` section, for error messages.
pub(crate) const NAMESPACES_TABLE: &str = "a table for each namespace ([namespaces.NAME])";
