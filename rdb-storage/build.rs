//! Empty build script. Cargo ignores `[build-dependencies]` without one; Cargo.toml explains why
//! they are needed.

fn main() {
    // Without this line Cargo would run the script again whenever any file of the package changes.
    println!("cargo::rerun-if-changed=build.rs");
}
