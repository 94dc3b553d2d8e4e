//! Runs the guide for several sites.

use super::{blocks, failed_commands, run_script};
use rdb_e2e::repository;

#[test]
fn the_guide_for_several_sites_works_as_documented() {
    if rdb_e2e::tool::find_tool("redis-cli").is_none() {
        return;
    }
    let page = std::fs::read_to_string(repository().join("docs/operate/sites.md")).unwrap();
    let page = String::from_iter(blocks(&page).into_iter().map(|it| it.commands));
    let before =
        "trap 'echo \"failed: $BASH_COMMAND\" >&2' ERR; export FLAREDB_PLACEMENT__RETURN_AFTER=1s";
    let after =
        r#"echo "kept $(flaredb get balance) $(flaredb -n cart get item)"; kill $(jobs -pr); wait"#;
    let (_, output) = run_script(&format!("{before}\n{page}{after}"));
    assert_eq!(failed_commands(&output), [""; 0], "{output}");
    for said in ["TO osaka", "OK\nOK\n5\n", "store 1 is unreachable", "kept 100 1"] {
        assert!(output.contains(said), "it does not say {said:?}: {output}");
    }
}
