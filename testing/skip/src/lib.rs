//! Reports a test that cannot run, so that it does not pass in silence. This crate has no dependencies, so any test can use it.
//!
//! | Variable | Set by | Effect |
//! |---|---|---|
//! | `FLAREDB_SKIPPED` | `scripts/test.sh`, `.ci/run` | names the list of skips, which the script prints at its end |
//! | `TEST_TOOLS_REQUIRED` | `.ci/run` | a missing tool fails the test |

use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::{env, thread};

/// What a test lacks.
#[derive(Clone, Copy, Debug)]
pub enum Missing<'a> {
    /// A program or a library that `scripts/test-setup.sh` installs.
    Tool(&'a str),
    /// Something that CI may lack too, such as data from outside the project or a kernel feature.
    Optional(&'a str),
}

/// Lists the current test as skipped, wholly or in part.
///
/// # Panics
/// A required tool is missing, or the list cannot be written.
pub fn skip(missing: Missing<'_>) {
    let list = env::var_os("FLAREDB_SKIPPED").filter(|it| !it.is_empty());
    report(missing, env::var_os("TEST_TOOLS_REQUIRED").is_some(), list.as_ref().map(Path::new));
}

#[allow(clippy::print_stdout, reason = "without a list, only the test's output shows the skip")]
fn report(missing: Missing<'_>, are_tools_required: bool, list: Option<&Path>) {
    let what = match missing {
        Missing::Tool(tool) if are_tools_required => {
            panic!("{tool} is not installed: see the output of scripts/test-setup.sh")
        }
        Missing::Tool(what) | Missing::Optional(what) => what.replace('\n', " "),
    };
    let line =
        format!("{}, because it lacks {what}\n", thread::current().name().unwrap_or("a test"));
    print!("SKIPPED: {line}");
    if let Some(list) = list {
        // A single write, because other tests append at the same time.
        let file = File::options().create(true).append(true).open(list);
        if let Err(error) = file.and_then(|mut file| file.write_all(line.as_bytes())) {
            panic!("cannot append to {}: {error}", list.display());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_skip_adds_one_line() {
        let list = tempfile::NamedTempFile::new().unwrap();
        report(Missing::Tool("age"), false, Some(list.path()));
        report(Missing::Optional("some\ndata"), true, Some(list.path()));
        let text = std::fs::read_to_string(list).unwrap();
        let reasons = text.lines().map(|line| line.split_once(", because it lacks ").unwrap().1);
        assert_eq!(Vec::from_iter(reasons), ["age", "some data"]);
    }

    #[test]
    #[should_panic(expected = "age is not installed")]
    fn a_required_tool_fails_the_test() {
        report(Missing::Tool("age"), true, None);
    }
}
