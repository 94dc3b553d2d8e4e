//! The `flaredb` binary. Its code is in the library, which Cargo can compile in parallel with the
//! server.

use std::process::ExitCode;

rdb_commit::rebuild_on_commit!();

/// An import spends a sixth of its time in the C library's allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    rdb_server::version::set_commit(rdb_commit::commit!());
    rdb_cli::main()
}
