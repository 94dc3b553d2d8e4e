//! Reads a `redis.conf`, with the files that it includes.

use super::super::error::{ConfigError, Origin, Problem};
use super::super::host::Host;
use super::super::suggest;
use rdb_redis::glob::Glob;
use rdb_redis_server::directives;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Also ends a cycle of includes.
const MAX_FILES: usize = 256;
const MAX_ERRORS: usize = 20;

/// A directive that is in the table, with a value that is not refused.
pub(super) struct Line {
    pub(super) name: &'static str,
    pub(super) values: Vec<String>,
    pub(super) origin: Origin,
}

pub(super) struct Reader<'a> {
    pub(super) read_file: &'a dyn Fn(&Path) -> io::Result<Vec<u8>>,
    pub(super) host: &'a dyn Host,
    pub(super) lines: Vec<Line>,
    pub(super) errors: &'a mut Vec<ConfigError>,
    pub(super) files: usize,
}

/// Splits a line into words, with the quotes and escapes of Redis.
pub(super) fn split(line: &[u8]) -> Option<Vec<Vec<u8>>> {
    let (mut words, mut rest) = (Vec::new(), line.trim_ascii_start());
    while !rest.is_empty() {
        let (mut word, mut quote) = (Vec::new(), None);
        loop {
            let hex = |digits: &[u8]| u8::from_str_radix(str::from_utf8(digits).ok()?, 16).ok();
            let (byte, after) = match (quote, rest) {
                (None, []) => break,
                (None, [space, ..]) if space.is_ascii_whitespace() => break,
                (Some(_), []) => return None,
                (None, [opening @ (b'"' | b'\''), after @ ..]) => {
                    (quote, rest) = (Some(*opening), after);
                    continue;
                }
                (Some(closing), [byte, after @ ..]) if *byte == closing => {
                    rest = after.first().is_none_or(u8::is_ascii_whitespace).then_some(after)?;
                    break;
                }
                (Some(b'"'), [b'\\', b'x', high, low, after @ ..])
                    if high.is_ascii_hexdigit() && low.is_ascii_hexdigit() =>
                {
                    (hex(&[*high, *low])?, after)
                }
                (Some(b'"'), [b'\\', code, after @ ..]) => {
                    let escapes =
                        [(b'n', b'\n'), (b'r', b'\r'), (b't', b'\t'), (b'b', 8), (b'a', 7)];
                    (escapes.iter().find(|it| it.0 == *code).map_or(*code, |it| it.1), after)
                }
                (Some(b'\''), [b'\\', b'\'', after @ ..]) => (b'\'', after),
                (_, [byte, after @ ..]) => (*byte, after),
            };
            word.push(byte);
            rest = after;
        }
        words.push(word);
        rest = rest.trim_ascii_start();
    }
    Some(words)
}

impl Reader<'_> {
    fn reject(&mut self, origin: &Origin, key: &str, problem: Problem) {
        if self.errors.len() < MAX_ERRORS {
            self.errors.push(ConfigError { origin: origin.clone(), key: key.to_owned(), problem });
        }
    }

    pub(super) fn read(&mut self, path: &Path) {
        let shared = Arc::new(path.to_owned());
        let at = |line| Origin::File { path: shared.clone(), line };
        self.files += 1;
        let why = match (self.read_file)(path) {
            _ if self.files > MAX_FILES => {
                "too many files are included, perhaps in a cycle".to_owned()
            }
            Err(error) => error.to_string(),
            Ok(_) if path.extension().is_some_and(|it| it == "toml") => {
                "a first argument names a redis.conf: give a TOML file with --config".to_owned()
            }
            Ok(bytes) if bytes.contains(&0) => "it is not text: save it as UTF-8".to_owned(),
            Ok(bytes) => {
                let text = bytes.strip_prefix(b"\xef\xbb\xbf").unwrap_or(&bytes);
                for (number, line) in crate::inputs::lines(text) {
                    let words = split(line).ok_or("its quotes are unbalanced").and_then(|words| {
                        let words = words.into_iter().map(String::from_utf8);
                        words.collect::<Result<_, _>>().map_err(|_| "it is not UTF-8")
                    });
                    match words {
                        Ok(words) => self.add(words, at(Some(number))),
                        Err(why) => {
                            self.reject(&at(Some(number)), "", Problem::Inconsistent(why.into()))
                        }
                    }
                }
                return;
            }
        };
        self.reject(&at(None), "", Problem::Unreadable(why));
    }

    /// Adds a directive, given as its name and its values.
    pub(super) fn add(&mut self, mut words: Vec<String>, origin: Origin) {
        let given = words.remove(0);
        let Some((name, treatment)) = directives::find(&given) else {
            // The word may be a misplaced password, so it is not shown.
            let suggestion = suggest::nearest(&given, directives::all().map(|it| it.0));
            let hint = super::super::error::did_you_mean(suggestion);
            return self.reject(
                &origin,
                "",
                Problem::Inconsistent(format!("unknown directive{hint}")),
            );
        };
        let values = Vec::from_iter(words.iter().map(String::as_str));
        match (directives::check(name, treatment, &values), &words[..]) {
            (Err(why), _) => self.reject(&origin, name, Problem::Inconsistent(why)),
            (_, [pattern]) if name == "include" => self.include(Path::new(pattern)),
            _ => self.lines.push(Line { name, values: words, origin }),
        }
    }

    /// As in Redis, a relative path starts at the last `dir`, and wildcards may match nothing.
    fn include(&mut self, pattern: &Path) {
        let dir = self.lines.iter().rfind(|it| it.name == "dir").map(|it| &it.values[0]);
        let pattern = dir.map_or_else(PathBuf::new, PathBuf::from).join(pattern);
        let name = pattern.file_name().unwrap_or_default().as_encoded_bytes();
        let glob = Glob::new(&name.to_vec().into()).ok().filter(|it| it.prefix() != name);
        let Some(glob) = glob else { return self.read(&pattern) };
        let directory = pattern.parent().filter(|it| !it.is_empty()).unwrap_or(".".as_ref());
        if directory.to_string_lossy().contains(['*', '?', '[']) {
            return self.read(&pattern);
        }
        let mut paths = match self.host.list(directory) {
            Ok(paths) => paths,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return,
            // One of its files may hold the password.
            Err(error) => {
                let origin = Origin::File { path: Arc::new(pattern.clone()), line: None };
                return self.reject(&origin, "", Problem::Unreadable(error.to_string()));
            }
        };
        paths.retain(|it| {
            it.file_name()
                .map(|it| it.as_encoded_bytes())
                .is_some_and(|it| it[0] != b'.' && glob.matches(it))
        });
        paths.sort();
        for path in paths.iter().take(MAX_FILES.saturating_sub(self.files) + 1) {
            self.read(path);
        }
    }
}
