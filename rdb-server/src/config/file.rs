//! Parses the TOML file into settings with line numbers.
//!
//! Every error has a line number, and all errors in a well-formed file are reported. Invalid TOML
//! yields the parser's first error and no settings, because guessing would only add misleading errors.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::domain::{is_namespace_name, parse_store_id};
use super::error::{Origin, Problem};
use super::keys::{self, NAMESPACES, PEERS, SECTIONS, dotted};
use super::layer::{Layer, NAMESPACES_TABLE, Target, illegal_name, illegal_store_id};
use super::suggest::nearest;
use super::value::Value;

/// Parses the text of a file. `path` is used in error messages.
pub(crate) fn read(path: &Path, text: &str) -> Layer {
    let mut reader = Reader { path: Arc::new(path.to_owned()), text, layer: Layer::default() };
    match DeTable::parse(text) {
        Ok(root) => reader.root(root.get_ref()),
        Err(error) => {
            // The error's `Display` quotes the line, which may hold a password.
            let span = error.span().unwrap_or(0..0);
            let before = text.get(..span.start).unwrap_or(text);
            let column = before.chars().rev().take_while(|c| *c != '\n').count() + 1;
            let problem = Problem::Syntax(format!("{} (column {column})", error.message()));
            reader.layer.error(reader.at(reader.line(&span)), "", problem);
        }
    }
    reader.layer.settings.sort_by(|a, b| a.origin.cmp(&b.origin));
    reader.layer
}

/// The layer of a file that could not be read.
pub(crate) fn unreadable(path: &Path, error: &std::io::Error) -> Layer {
    let mut layer = Layer::default();
    let origin = Origin::File { path: Arc::new(path.to_owned()), line: None };
    layer.error(origin, "", Problem::Unreadable(error.to_string()));
    layer
}

/// The layer of a file that is not UTF-8. `invalid_offset` is the offset of the first invalid byte.
pub(crate) fn not_utf8(path: &Path, bytes: &[u8], invalid_offset: usize) -> Layer {
    let before = bytes.get(..invalid_offset).unwrap_or(bytes);
    let line_start = before.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
    let mut layer = Layer::default();
    let origin = Origin::File {
        path: Arc::new(path.to_owned()),
        line: Some(before.iter().filter(|byte| **byte == b'\n').count() + 1),
    };
    let problem = Problem::NoText {
        position: invalid_offset - line_start + 1,
        byte: bytes.get(invalid_offset).copied().unwrap_or_default(),
    };
    layer.error(origin, "", problem);
    layer
}

struct Reader<'a> {
    path: Arc<PathBuf>,
    text: &'a str,
    layer: Layer,
}

type Key<'a> = Spanned<std::borrow::Cow<'a, str>>;
type Node<'a> = Spanned<DeValue<'a>>;

impl Reader<'_> {
    /// The line, from 1, on which `span` begins.
    fn line(&self, span: &Range<usize>) -> usize {
        let before = &self.text.as_bytes()[..span.start.min(self.text.len())];
        1 + before.iter().filter(|byte| **byte == b'\n').count()
    }

    fn at(&self, line: usize) -> Origin {
        Origin::File { path: Arc::clone(&self.path), line: Some(line) }
    }

    fn origin(&self, key: &Key<'_>) -> Origin {
        self.at(self.line(&key.span()))
    }

    fn error(&mut self, key: &Key<'_>, path: impl Into<String>, problem: Problem) {
        let origin = self.origin(key);
        self.layer.error(origin, path, problem);
    }

    fn set(&mut self, key: &Key<'_>, target: Target, node: &Node<'_>) {
        let origin = self.origin(key);
        self.layer.set(target, value(node.get_ref()), origin);
    }

    fn root(&mut self, root: &DeTable<'_>) {
        for (key, node) in root {
            let name = key.get_ref().as_ref();
            let Some(section) = SECTIONS.into_iter().find(|section| *section == name) else {
                let problem = unknown_at_top(name, node.get_ref());
                self.error(key, dotted(name), problem);
                continue;
            };
            match node.get_ref() {
                DeValue::Table(table) if section == NAMESPACES => self.namespaces(table),
                DeValue::Table(table) => self.section(section, table),
                other if section == NAMESPACES => {
                    self.error(key, NAMESPACES, value(other).wrong_type(NAMESPACES_TABLE));
                }
                // The value is not shown, because `auth = "..."` may be meant as a password.
                _ => {
                    let expected = "a section ([NAME] and keys below it)";
                    self.error(key, section, Value::Other("value").wrong_type(expected));
                }
            }
        }
    }

    fn section(&mut self, section: &'static str, table: &DeTable<'_>) {
        for (key, node) in table {
            let name = key.get_ref().as_ref();
            if section == "cluster" && name == PEERS {
                self.peers(key, node);
            } else if let Some(row) = keys::find(section, name) {
                self.set(key, Target::Key(row), node);
            } else {
                let suggestion = nearest(name, keys::names_in(section)).map(str::to_owned);
                let suggestion = suggestion.or_else(|| key_in_other_section(name));
                self.error(
                    key,
                    format!("{section}.{}", dotted(name)),
                    Problem::UnknownKey { suggestion },
                );
            }
        }
    }

    fn peers(&mut self, key: &Key<'_>, node: &Node<'_>) {
        let DeValue::Table(table) = node.get_ref() else {
            const EXPECTED: &str =
                r#"a table of store ids and addresses ({ 1 = "127.0.0.1:50051" })"#;
            self.error(key, format!("cluster.{PEERS}"), value(node.get_ref()).wrong_type(EXPECTED));
            return;
        };
        for (key, node) in table {
            let id = key.get_ref().as_ref();
            match parse_store_id(id) {
                Some(id) => self.set(key, Target::Peer(id), node),
                None => {
                    self.error(key, format!("cluster.{PEERS}.{}", dotted(id)), illegal_store_id(id))
                }
            }
        }
    }

    fn namespaces(&mut self, table: &DeTable<'_>) {
        for (key, node) in table {
            let name = key.get_ref().as_ref();
            let legal = is_namespace_name(name);
            if !legal {
                self.error(key, keys::namespace_path(name, ""), illegal_name(name));
            }
            let DeValue::Table(table) = node.get_ref() else {
                const EXPECTED: &str = r#"a table of its keys ({ mode = "eventual" })"#;
                let problem = value(node.get_ref()).wrong_type(EXPECTED);
                self.error(key, keys::namespace_path(name, ""), problem);
                continue;
            };
            if legal {
                self.set(key, Target::Namespace(name.to_owned()), node);
            }
            self.namespace(name, table);
        }
    }

    /// Reads the keys of one namespace. This also runs for an invalid name, so that all errors are reported at once.
    /// That is safe, because a configuration with an error is never used.
    fn namespace(&mut self, namespace: &str, table: &DeTable<'_>) {
        for (key, node) in table {
            let name = key.get_ref().as_ref();
            match keys::find_namespace_key(name) {
                Some(row) => self.set(key, Target::NamespaceKey(namespace.to_owned(), row), node),
                None => {
                    let suggestion = match node.get_ref() {
                        // A namespace name may contain a dot, which TOML reads as a nested table.
                        DeValue::Table(_) => Some(format!("[namespaces.\"{namespace}.{name}\"]")),
                        _ => {
                            let names = keys::NAMESPACE_KEYS.iter().map(|row| row.name);
                            nearest(name, names).map(str::to_owned)
                        }
                    };
                    let path = keys::namespace_path(namespace, name);
                    self.error(key, path, Problem::UnknownKey { suggestion });
                }
            }
        }
    }
}

/// The problem with a top-level name that is not a section.
fn unknown_at_top(name: &str, value: &DeValue<'_>) -> Problem {
    if matches!(value, DeValue::Table(_)) {
        Problem::UnknownSection {
            suggestion: nearest(name, SECTIONS).map(|section| format!("[{section}]")),
        }
    } else {
        Problem::UnknownKey { suggestion: key_in_other_section(name) }
    }
}

/// Finds a key with this exact name in another section.
fn key_in_other_section(name: &str) -> Option<String> {
    keys::KEYS.iter().find(|key| key.name == name).map(keys::Key::path)
}

/// A TOML value without its spans.
fn value(node: &DeValue<'_>) -> Value {
    match node {
        DeValue::String(text) => Value::Text(text.as_ref().to_owned()),
        DeValue::Integer(number) => {
            let parsed = i128::from_str_radix(number.as_str(), number.radix());
            parsed.map_or(Value::Other("number of more than 128 bits"), Value::Integer)
        }
        DeValue::Boolean(flag) => Value::Boolean(*flag),
        DeValue::Array(items) => {
            Value::List(items.iter().map(|item| value(item.get_ref())).collect())
        }
        DeValue::Table(_) => Value::Other("table"),
        DeValue::Float(_) => Value::Other("floating-point number"),
        DeValue::Datetime(_) => Value::Other("date or time"),
    }
}
