//! Compiles the proto files with protox, so the build does not need `protoc`.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let files = [
        "src/kv.proto",
        "src/raft_server.proto",
        "src/admin.proto",
        "src/backup.proto",
        "src/scrub.proto",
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
    // Values and keys stay slices of the message that brought them: no copy on the way through.
    tonic_prost_build::configure()
        .bytes(".")
        .btree_map(".")
        .compile_fds(descriptors)?;
    Ok(())
}
