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
    let mut reads = Vec::new();
    for file in &descriptors.file {
        for service in &file.service {
            for method in &service.method {
                let level = method.options.as_ref().map(|it| it.idempotency_level().as_str_name());
                if level == Some("NO_SIDE_EFFECTS") {
                    reads.push(format!("/{}.{}/{}", file.package(), service.name(), method.name()));
                }
            }
        }
    }
    std::fs::write(out.join("read_methods.rs"), format!("{reads:?}"))?;
    // With `Bytes`, keys and values are slices of the received message, so they are never copied.
    tonic_prost_build::configure().bytes(".").btree_map(".").compile_fds(descriptors)?;
    Ok(())
}
