//! Reads `FLAREDB_SECTION__KEY` environment variables.
//!
//! An unknown `FLAREDB_*` variable is only a warning, because orchestrators inject some
//! (`FLAREDB_SERVICE_HOST`). One that may be meant to protect the store is an error. Other variables
//! are ignored, and order does not matter.

use std::collections::BTreeMap;
use std::path::PathBuf;

use super::domain::{is_namespace_name, parse_store_id};
use super::error::{ConfigError, Origin, Problem, did_you_mean};
use super::keys::{self, NAMESPACES, PEERS, SECTIONS};
use super::layer::{Builder, Layer, Target, illegal_name, illegal_store_id};
use super::suggest::nearest;
use super::value::{Value, bad};

/// The prefix of all FlareDB variables.
pub(crate) const PREFIX: &str = "FLAREDB_";
/// Names the configuration file, as `--config` does.
pub(crate) const CONFIG_FILE: &str = "FLAREDB_CONFIG";
/// Variables that the `flaredb` client reads.
const CLIENT_VARIABLES: [&str; 16] = [
    "FLAREDB_FENCING_TOKEN",
    "FLAREDB_ENDPOINTS",
    "FLAREDB_CLUSTER_ID",
    "FLAREDB_PASSWORD",
    "FLAREDB_PASSWORD_FILE",
    "FLAREDB_SENTINEL_PASSWORD",
    "FLAREDB_SENTINEL_USER",
    "FLAREDB_SOURCE_PASSWORD",
    "FLAREDB_TARGET_PASSWORD",
    "FLAREDB_TLS_CA",
    "FLAREDB_TLS_CERT",
    "FLAREDB_TLS_KEY",
    "FLAREDB_TLS_SERVER_NAME",
    "FLAREDB_TOKEN",
    "FLAREDB_TOKEN_FILE",
    "FLAREDB_USER",
];
/// Separates the section from the key.
const SEPARATOR: &str = "__";

/// Returns this process's `FLAREDB_*` variables, to pass to [`super::load`].
///
/// Invalid UTF-8 is replaced, where `std::env::vars` would panic.
pub fn process_env() -> impl Iterator<Item = (String, String)> {
    std::env::vars_os()
        .map(|(name, value)| {
            (name.to_string_lossy().into_owned(), value.to_string_lossy().into_owned())
        })
        .filter(|(name, _)| name.starts_with(PREFIX))
}

/// The configuration file that the environment names.
pub(crate) fn config_file(variables: &BTreeMap<String, String>) -> Option<PathBuf> {
    variables
        .get(CONFIG_FILE)
        .map(|path| path.trim_end_matches('\r'))
        .filter(|path| !path.is_empty())
        .map(PathBuf::from)
}

/// Reads all `FLAREDB_*` variables into a layer.
pub(crate) fn read(variables: &BTreeMap<String, String>) -> Layer {
    let mut layer = Layer::default();
    for (name, value) in variables {
        let Some(suffix) = name.strip_prefix(PREFIX) else {
            continue;
        };
        if name == CONFIG_FILE || CLIENT_VARIABLES.contains(&name.as_str()) {
            continue;
        }
        let suffix = suffix.to_ascii_lowercase();
        let is_known = suffix
            .split_once(SEPARATOR)
            .is_some_and(|(section, key)| add_variable(&mut layer, name, section, key, value));
        if !is_known {
            let hint = did_you_mean(suggestion(&suffix).as_deref());
            if names_credential(&suffix) {
                let why =
                    format!("unknown variable, which may be meant to protect the store{hint}");
                layer.error(Origin::Env(name.clone()), "", Problem::Inconsistent(why));
            } else {
                layer.warnings.push(format!("{name}: unknown variable, ignored{hint}"));
            }
        }
    }
    layer
}

/// Whether an unknown variable may hold a credential. Kubernetes sets harmless ones for a service such as `flaredb-users`.
fn names_credential(suffix: &str) -> bool {
    const PARTS: [&str; 7] = ["acl", "auth", "pass", "secret", "tls", "token", "user"];
    let is_injected = !suffix.contains(SEPARATOR)
        && (suffix.ends_with("_service_host") || suffix.split('_').any(|word| word == "port"));
    !is_injected && PARTS.iter().any(|part| suffix.contains(part))
}

/// Reports a password for the CLI that the owner may have meant for a store which has none.
pub(crate) fn check_client_password(variables: &BTreeMap<String, String>, builder: &mut Builder) {
    let is_set = |name: &&str| variables.get(*name).is_some_and(|it| !it.is_empty());
    for name in ["FLAREDB_PASSWORD", "FLAREDB_PASSWORD_FILE"].into_iter().filter(is_set) {
        if crate::security::declares_login(&builder.config) {
            return;
        }
        let own = name.replace("PASSWORD", "AUTH__REQUIREPASS");
        let why = format!("only the CLI reads it: set {own} to protect this store, or unset it");
        // A shell that has it for another cluster can still start a store for its own host.
        match crate::security::is_exposed(&builder.config) {
            true => builder.errors.push(ConfigError {
                origin: Origin::Env(name.to_owned()),
                key: String::new(),
                problem: Problem::Inconsistent(why),
            }),
            false => builder.warnings.push(format!("{name}: {why}")),
        }
    }
}

/// Adds one variable to the layer. Returns `false` if it names no key.
fn add_variable(layer: &mut Layer, name: &str, section: &str, key: &str, value: &str) -> bool {
    let origin = Origin::Env(name.to_owned());
    let bare = || Value::Bare(value.to_owned());
    if section == NAMESPACES {
        // Split from the right: a namespace name may contain the separator, but a key never does.
        let Some((namespace, key)) = key.rsplit_once(SEPARATOR) else {
            return false;
        };
        let Some(row) = keys::find_namespace_key(key) else {
            return false;
        };
        if is_namespace_name(namespace) {
            layer.set(Target::NamespaceKey(namespace.to_owned(), row), bare(), origin);
        } else {
            layer.error(origin, keys::namespace_path(namespace, ""), illegal_name(namespace));
        }
    } else if section == "cluster" && key == PEERS {
        peers(layer, &origin, value);
    } else if let Some(id) = key.strip_prefix(PEERS).and_then(|rest| rest.strip_prefix(SEPARATOR))
        && section == "cluster"
    {
        match parse_store_id(id) {
            Some(id) => layer.set(Target::Peer(id), bare(), origin),
            None => layer.error(origin, format!("cluster.{PEERS}"), illegal_store_id(id)),
        }
    } else if let Some(row) = keys::find(section, key) {
        layer.set(Target::Key(row), bare(), origin);
    } else {
        return false;
    }
    true
}

/// All peers in one variable: `1=host:port,2=host:port`.
fn peers(layer: &mut Layer, origin: &Origin, value: &str) {
    for entry in value.trim().trim_end_matches(',').split(',') {
        peer(layer, origin.clone(), entry.trim());
    }
}

/// One `ID=ADDR`.
pub(crate) fn peer(layer: &mut Layer, origin: Origin, entry: &str) {
    match entry.split_once('=') {
        None => {
            let problem = bad(entry, "a peer (ID=ADDR, such as 2=db2.example:50051)");
            layer.error(origin, format!("cluster.{PEERS}"), problem);
        }
        Some((id, addr)) => match parse_store_id(id.trim()) {
            Some(id) => layer.set(Target::Peer(id), Value::Bare(addr.to_owned()), origin),
            None => layer.error(origin, format!("cluster.{PEERS}"), illegal_store_id(id)),
        },
    }
}

/// The name of the variable for a key.
pub(crate) fn variable_of(section: &str, key: &str) -> String {
    format!("{PREFIX}{}{SEPARATOR}{}", section.to_ascii_uppercase(), key.to_ascii_uppercase())
}

/// Suggests a known variable for `FLAREDB_{rest}`. `rest` is in lower case.
fn suggestion(rest: &str) -> Option<String> {
    if let Some((namespace, key)) =
        rest.strip_prefix("namespaces__").and_then(|rest| rest.rsplit_once(SEPARATOR))
    {
        let key = nearest(key, keys::NAMESPACE_KEYS.iter().map(|row| row.name))?;
        return Some(format!(
            "{}{SEPARATOR}{}",
            variable_of(NAMESPACES, namespace),
            key.to_ascii_uppercase()
        ));
    }
    let known: Vec<(String, String)> = SECTIONS
        .into_iter()
        .flat_map(|section| keys::names_in(section).map(move |key| (section, key)))
        .map(|(section, key)| (format!("{section}{SEPARATOR}{key}"), variable_of(section, key)))
        .collect();
    // The most common typo is one underscore instead of two.
    let one_underscore = known.iter().find(|(name, _)| name.replacen(SEPARATOR, "_", 1) == rest);
    let nearest_name = || nearest(rest, known.iter().map(|(name, _)| name.as_str()));
    let name = one_underscore.map(|(name, _)| name.as_str()).or_else(nearest_name)?;
    known.iter().find(|(known, _)| known == name).map(|(_, variable)| variable.clone())
}
