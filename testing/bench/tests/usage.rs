//! Tests the arguments of `rdb-bench`. This test also makes Cargo build the program for `testing/e2e`.

use std::process::Command;

#[test]
fn usage_error_exits_with_2() {
    for args in [
        &["--seconds=0"][..],
        &["--callers=0"],
        &["--target=redis"],
        &["--value-bytes=0"],
        &["--keys=0"],
        &["--sections=none"],
        &["--commands=del"],
    ] {
        let run = Command::new(env!("CARGO_BIN_EXE_rdb-bench")).args(args).output().unwrap();
        assert_eq!(run.status.code(), Some(2), "{args:?}");
    }
}
