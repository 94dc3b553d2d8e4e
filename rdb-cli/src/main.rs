//! The `flaredb` binary. Its code is in the library, which Cargo can compile in parallel with the
//! server.

use std::process::ExitCode;

fn main() -> ExitCode {
    rdb_cli::main()
}
