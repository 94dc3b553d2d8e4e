//! Converts the parsed flags to a configuration layer.

use super::cli::Cli;
use super::domain::is_namespace_name;
use super::env::peer;
use super::error::Origin;
use super::keys::{self, KEYS, NAMESPACES};
use super::layer::{Layer, Target, illegal_name};
use super::value::{Value, bad};

/// The settings of the flags that were given.
pub(super) fn read(cli: &Cli) -> Layer {
    let mut layer = Layer::default();
    for row in KEYS {
        if let Some(value) = (row.flag_value)(cli) {
            let flag = format!("--{}", row.flag.replace('_', "-"));
            layer.set(Target::Key(row), value, Origin::Flag(flag));
        }
    }
    for entry in &cli.peers {
        peer(&mut layer, origin_with_value("--peer", entry), entry);
    }
    for entry in &cli.namespace_mode {
        namespace_mode(&mut layer, origin_with_value("--namespace-mode", entry), entry);
    }
    layer
}

/// The origin of a repeatable flag. It includes the value, to identify the occurrence.
fn origin_with_value(flag: &str, value: &str) -> Origin {
    const SHOWN_CHARS: usize = 100;
    let shown: String = value.chars().filter(|c| !c.is_control()).take(SHOWN_CHARS).collect();
    Origin::Flag(format!("{flag} {shown}"))
}

/// One `NAME=MODE`.
fn namespace_mode(layer: &mut Layer, origin: Origin, entry: &str) {
    match (
        entry.split_once('=').map(|(name, mode)| (name.trim(), mode)),
        keys::find_namespace_key("mode"),
    ) {
        (Some((name, _)), _) if !is_namespace_name(name) => {
            layer.error(origin, keys::namespace_path(name, ""), illegal_name(name));
        }
        (Some((name, mode)), Some(row)) => {
            layer.set(
                Target::NamespaceKey(name.to_owned(), row),
                Value::Bare(mode.to_owned()),
                origin,
            );
        }
        (None, _) | (_, None) => {
            let problem = bad(entry, "a namespace and its mode (NAME=MODE, such as logs=eventual)");
            layer.error(origin, NAMESPACES, problem);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn no_flag_sets_two_keys() {
        let flags: BTreeSet<_> = KEYS.iter().map(|row| row.flag).collect();
        assert_eq!(flags.len(), KEYS.len());
    }
}
