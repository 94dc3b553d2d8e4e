//! Macros that name the commit being built. A build outside a git checkout may set `RDB_COMMIT`.
//!
//! A build script would rebuild its whole package, and all that depend on it, after every commit.

use proc_macro::TokenStream;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A string literal with the abbreviated commit, or `unknown`.
#[proc_macro]
pub fn commit(_: TokenStream) -> TokenStream {
    let given = std::env::var("RDB_COMMIT").ok().filter(|commit| !commit.is_empty());
    let commit = given.or_else(|| branch().and(git(&["rev-parse", "--short=12", "HEAD"])));
    format!("{:?}", commit.as_deref().unwrap_or("unknown")).parse().unwrap_or_default()
}

/// Makes cargo rebuild the calling crate when the commit changes. Use it only in a small binary.
#[proc_macro]
pub fn rebuild_on_commit(_: TokenStream) -> TokenStream {
    let mut items = r#"const _: Option<&str> = option_env!("RDB_COMMIT");"#.to_owned();
    for name in branch().iter().flat_map(|branch| ["HEAD", "logs/HEAD", branch]) {
        let path = git(&["rev-parse", "--git-path", name]).map(|path| package().join(path));
        if let Some(path) = path.as_deref().filter(|path| path.exists()).and_then(Path::to_str) {
            items += &format!("const _: &[u8] = include_bytes!({path:?});");
        }
    }
    items.parse().unwrap_or_default()
}

fn branch() -> Option<String> {
    // An unpacked source archive may lie inside an unrelated repository.
    git(&["ls-files", "--error-unmatch", "Cargo.toml"])?;
    git(&["rev-parse", "--symbolic-full-name", "HEAD"])
}

/// The directory of the package that calls the macro.
fn package() -> PathBuf {
    std::env::var_os("CARGO_MANIFEST_DIR").unwrap_or_default().into()
}

fn git(args: &[&str]) -> Option<String> {
    let output = Command::new("git").args(args).current_dir(package()).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}
