//! Compiles the proto files with protox, so the build does not need `protoc`.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let files = [
        "src/kv.proto",
        "src/raft_server.proto",
        "src/peer.proto",
        "src/storage.proto",
        "src/admin.proto",
        "src/auth.proto",
        "src/backup.proto",
        "src/archive.proto",
        "src/scrub.proto",
        "src/slowlog.proto",
        "src/events.proto",
        "src/collections.proto",
        "src/placement.proto",
        "src/diagnostics.proto",
        "src/migrations.proto",
        "src/archives.proto",
    ];
    for file in files {
        println!("cargo:rerun-if-changed={file}");
    }
    let descriptors = protox::compile(files, ["src"])?;
    let out = std::path::PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("descriptors.bin"), {
        use prost::Message;
        descriptors.encode_to_vec()
    })?;
    // With `Bytes`, keys and values are slices of the received message, so they are never copied.
    let generator = || tonic_prost_build::configure().bytes(".").btree_map(".");
    generator().compile_fds(descriptors.clone())?;
    give_txn_a_default(&out.join("flaredb.kv.v1.rs"))?;
    // With default methods, an implementation of `Admin` keeps compiling when the service grows. The option would change
    // the signatures of streaming methods, so the other services do not use it.
    let with_defaults = out.join("defaults");
    std::fs::create_dir_all(&with_defaults)?;
    generator().generate_default_stubs(true).out_dir(with_defaults).compile_fds(descriptors)?;
    Ok(())
}

/// Gives `Kv::txn` a default body, so that an implementation written for release 0.1.0 still compiles.
fn give_txn_a_default(path: &std::path::Path) -> Result<(), Box<dyn std::error::Error>> {
    let mut code = std::fs::read_to_string(path)?;
    let method = code.rfind("async fn txn(").ok_or("no Kv::txn")?;
    let end = method + code[method..].find(';').ok_or("no end of Kv::txn")?;
    let body = r#"{ drop(request); Err(tonic::Status::unimplemented("Txn")) }"#;
    code.replace_range(end..=end, body);
    Ok(std::fs::write(path, code)?)
}
