//! Runs the guide for undoing a mistake.

use super::{blocks, failed_commands, run_script};
use rdb_e2e::repository;

#[test]
fn the_guide_for_undoing_a_mistake_works_as_documented() {
    if rdb_e2e::tool::find_tool("redis-cli").is_none() {
        return;
    }
    let page = std::fs::read_to_string(repository().join("docs/operate/undo.md")).unwrap();
    let page = String::from_iter(blocks(&page).into_iter().map(|it| it.commands));
    let before = r#"trap 'echo "failed: $BASH_COMMAND" >&2' ERR
        rdb-server --addr 127.0.0.1:50051 --http-addr 127.0.0.1:50061 --resp-addr 127.0.0.1:50054 2>store.log &
        until curl -fs http://127.0.0.1:50061/readyz; do sleep 0.2; done
        export FLAREDB_ENDPOINTS=127.0.0.1:50051
        redis-cli() { command redis-cli -u redis://127.0.0.1:50054 "$@"; }"#;
    let (_, output) = run_script(&format!("{before}\n{page}kill $(jobs -pr); wait"));
    assert_eq!(failed_commands(&output), [""; 0], "{output}");
    for said in [
        "--no-protect",
        "went from 6 keys to 0",
        "using the point of",
        "\nshipped\n",
        "shipped\npaid\nshipped\n",
    ] {
        assert!(output.contains(said), "it does not say {said:?}: {output}");
    }
}
