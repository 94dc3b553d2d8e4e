//! Compiles the file system of `src/rocks/page_cache.rs` against the headers of the RocksDB that is linked.

use std::env::{VarError, var};

fn main() -> Result<(), VarError> {
    const SOURCE: &str = "src/rocks/page_cache.cc";
    println!("cargo::rerun-if-changed={SOURCE}");
    if var("CARGO_CFG_TARGET_OS")? == "linux" {
        let headers = var("DEP_ROCKSDB_CARGO_MANIFEST_DIR")? + "/rocksdb/include";
        // RocksDB is built without assertions, and its inline functions must be the same here.
        cc::Build::new()
            .cpp(true)
            .std("c++20")
            .opt_level(2)
            .define("NDEBUG", None)
            .flags(["-fno-rtti", "-isystem", &headers])
            .file(SOURCE)
            .compile("page_cache");
    }
    Ok(())
}
