//! Prints a configuration as TOML, optionally with the origin of each value.
//!
//! Invariant: the output loads as the same configuration.

use std::collections::BTreeMap;

use super::error::Origin;
use super::keys::{KEYS, NAMESPACE_KEYS, PEERS, namespace_path};
use super::layer::is_peer_path;
use super::reload::show_peers;
use super::schema::Config;

/// The origin of each value in a configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Origins(pub(super) BTreeMap<String, Origin>);

impl Origins {
    /// The origin of a dotted key.
    #[must_use]
    pub fn of(&self, key: &str) -> Origin {
        self.0.get(key).cloned().unwrap_or(Origin::Default)
    }

    /// Like [`Origins::of`], as one line. Each peer can have its own origin.
    fn describe(&self, key: &str) -> String {
        let peers = self.0.iter().filter(|(path, _)| is_peer_path(key) && is_peer_path(path));
        let mut origins: Vec<String> = peers.map(|(_, origin)| origin.to_string()).collect();
        origins.dedup();
        if origins.is_empty() {
            origins.push(self.of(key).to_string());
        }
        origins.join(", ").replace(char::is_control, "?")
    }
}

impl Config {
    /// The whole configuration as a file, defaults included.
    #[must_use]
    pub fn to_toml(&self) -> String {
        self.print(|_, name, value| Some(format!("{name} = {}", value?)))
    }

    /// Like [`Config::to_toml`], with each value's origin in a comment. Keys without a value appear
    /// as comments.
    #[must_use]
    pub fn to_toml_with_origins(&self, origins: &Origins) -> String {
        self.print(|path, name, value| match value {
            Some(value) => {
                let setting = format!("{name} = {value}");
                Some(format!("{setting:<39} # {}", origins.describe(path)))
            }
            None => Some(format!("# {name} is not set")),
        })
    }

    /// Prints the sections. `line` formats a key from its dotted path, name and value.
    fn print(&self, line: impl Fn(&str, &str, Option<String>) -> Option<String>) -> String {
        let mut lines = Vec::new();
        let mut section = "";
        for key in KEYS {
            if key.section != section {
                let gap = if section.is_empty() { "" } else { "\n" };
                section = key.section;
                lines.push(format!("{gap}[{section}]"));
                if section == "cluster" {
                    lines.extend(line(&format!("{section}.{PEERS}"), PEERS, show_peers(self)));
                }
            }
            lines.extend(line(&key.path(), key.name, (key.show)(self)));
        }
        for (name, namespace) in &self.namespaces {
            lines.push(format!("\n[{}]", namespace_path(name, "")));
            for key in NAMESPACE_KEYS {
                let path = namespace_path(name, key.name);
                lines.extend(line(&path, key.name, (key.show)(namespace)));
            }
        }
        lines.join("\n") + "\n"
    }
}
