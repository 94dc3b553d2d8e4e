//! Guesses the section and key of each line of a TOML file that failed to parse.
//!
//! Only error messages use the result. A wrong guess, such as for a bracket inside a multi-line
//! string, only misnames a key.

use std::collections::BTreeMap;

use super::keys::NAMESPACES;

/// Headers and keys of a text, by line.
pub(crate) struct Outline<'a> {
    /// Per line: the current section, and the key and value that the line sets.
    lines: Vec<(String, Option<(&'a str, &'a str)>)>,
    /// The first line that opened a section or set a key, by path.
    first_lines: BTreeMap<String, usize>,
}

/// The key or section that an error refers to.
pub(crate) struct Location {
    /// The dotted path, or empty if there is none.
    pub(crate) path: String,
    is_header: bool,
}

impl<'a> Outline<'a> {
    /// Builds the outline in one pass over `text`.
    pub(crate) fn of(text: &'a str) -> Self {
        let mut outline = Self { lines: Vec::new(), first_lines: BTreeMap::new() };
        let mut section = String::new();
        for (index, line) in text.lines().enumerate() {
            let line = line.trim();
            let mut key = None;
            if let Some(header) = line.strip_prefix('[') {
                section =
                    unquoted(header.trim_start_matches('[').split(']').next().unwrap_or_default());
                outline.first_lines.entry(section.clone()).or_insert(index + 1);
            } else if let Some((name, value)) = line.split_once('=')
                && !line.starts_with('#')
            {
                key = Some((name.trim(), value.split('#').next().unwrap_or_default().trim()));
                outline.first_lines.entry(join(&section, &unquoted(name))).or_insert(index + 1);
            }
            outline.lines.push((section.clone(), key));
        }
        outline
    }

    /// Locates an error about `token`, which begins on `line` (starting at 1).
    pub(crate) fn location(&self, line: usize, token: &str) -> Location {
        let Some((section, key)) = line.checked_sub(1).and_then(|index| self.lines.get(index))
        else {
            return Location { path: String::new(), is_header: false };
        };
        let Some((key, _)) = key else {
            return Location { path: section.clone(), is_header: true };
        };
        let path = join(section, &unquoted(key));
        // A token that is not part of the text before `=` is a key inside an inline table.
        let inner = unquoted(token);
        let is_inner = !inner.is_empty()
            && !key.contains(token)
            && inner.bytes().all(|b| b.is_ascii_alphanumeric() || b"_-.".contains(&b));
        Location { path: if is_inner { join(&path, &inner) } else { path }, is_header: false }
    }

    /// The value on `line` as written, without a comment. `None` if the line sets no key.
    pub(crate) fn value(&self, line: usize) -> Option<&'a str> {
        let (_, set) = line.checked_sub(1).and_then(|index| self.lines.get(index))?;
        set.map(|(_, value)| value)
    }

    /// The first line before `line` that defines the same key or section as `location`.
    pub(crate) fn first_line(&self, location: &Location, line: usize) -> Option<usize> {
        self.first_lines.get(&location.path).copied().filter(|first| *first < line)
    }
}

impl Location {
    /// The location's name in a duplicate error.
    pub(crate) fn noun(&self) -> &'static str {
        let is_namespace = |name: &str| !name.is_empty() && !name.contains('.');
        let rest = self.path.strip_prefix(NAMESPACES).and_then(|rest| rest.strip_prefix('.'));
        if rest.is_some_and(|rest| self.is_header || is_namespace(rest)) {
            "namespace"
        } else if self.path.starts_with("cluster.peers.") {
            "peer"
        } else if self.is_header {
            "section"
        } else {
            "key"
        }
    }
}

/// Strips whitespace and quotes from a key.
fn unquoted(written: &str) -> String {
    written.chars().filter(|c| !matches!(c, ' ' | '\t' | '"' | '\'')).collect()
}

fn join(section: &str, key: &str) -> String {
    if section.is_empty() { key.to_owned() } else { format!("{section}.{key}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "\
top = 1
[store]
id = 1
# id = 2
  id = 3
[ namespaces . \"logs\" ]
mode = \"strong\"
[cluster]
peers = { 1 = \"a:1\", 1 = \"b:1\" }
[namespaces.logs]
";

    #[test]
    fn names_locations() {
        let outline = Outline::of(TEXT);
        for (line, token, path, noun) in [
            (1, "top", "top", "key"),
            (2, "store", "store", "section"),
            (5, "id", "store.id", "key"),
            (7, "mode", "namespaces.logs.mode", "key"),
            (9, "1", "cluster.peers.1", "peer"),
            (10, "logs", "namespaces.logs", "namespace"),
            (99, "x", "", "key"),
        ] {
            let location = outline.location(line, token);
            assert_eq!((location.path.as_str(), location.noun()), (path, noun), "line {line}");
        }
    }

    #[test]
    fn finds_the_first_of_two() {
        let outline = Outline::of(TEXT);
        assert_eq!(outline.first_line(&outline.location(5, "id"), 5), Some(3));
        assert_eq!(outline.first_line(&outline.location(10, "logs"), 10), Some(6));
        assert_eq!(outline.first_line(&outline.location(2, "store"), 2), None);
    }
}
