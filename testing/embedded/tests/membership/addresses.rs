//! Stores whose addresses change, or name no machine.

use super::*;
use rdb_testkit::ports::Port;

/// Gives every stopped store new ports, which the caller must hold.
fn move_all(cluster: &mut Cluster) -> Vec<[Port; 2]> {
    let nodes = cluster.nodes.iter_mut();
    let moved = nodes.map(|node| {
        let ports = [Port::take().unwrap(), Port::take().unwrap()];
        node.set_addrs(ports[0].addr(), ports[1].addr());
        ports
    });
    moved.collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_grown_cluster_forms_again_when_join_lists_the_new_addresses() {
    let mut cluster = Cluster::start(1, &[]).await;
    join(&mut cluster, 0, &[]).await;
    join(&mut cluster, 0, &[]).await;
    put(&Plain::on(&cluster, 0).await, "k", "v").await;
    cluster.kill_all(&[0, 1, 2]);
    let _ports = move_all(&mut cluster);
    let all = cluster.endpoints().join(",");
    for node in &mut cluster.nodes {
        node.set_flag("--join", &all);
    }
    cluster.start_all().await.unwrap();
    let client = cluster.client();
    for store in 0..3 {
        holds(&Plain::on(&cluster, store).await, "k", Some("v")).await;
        let address = cluster.addr(store).to_string();
        member(&client, store, |it| it.address == address).await;
    }
}

/// The two voters know only the address of a store that cannot lead.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moved_stores_find_each_other_through_one_join_address() {
    let mut cluster = Cluster::start(1, &[]).await;
    let voter = join(&mut cluster, 0, &[]).await;
    let seed = join(&mut cluster, 0, &["--non-voting"]).await;
    put(&Plain::on(&cluster, 0).await, "k", "v").await;
    cluster.kill_all(&[0, voter, seed]);
    let _ports = move_all(&mut cluster);
    let address = cluster.addr(seed).to_string();
    for node in &mut cluster.nodes {
        node.set_flag("--join", &address);
    }
    cluster.start_all().await.unwrap();
    holds(&Plain::on(&cluster, voter).await, "k", Some("v")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wildcard_address_neither_uses_up_an_id_nor_cuts_a_member_off() {
    let mut cluster = Cluster::prepare(1, &[]);
    let address = cluster.addr(0).to_string();
    let wildcard = format!("0.0.0.0:{}", cluster.addr(0).port());
    cluster.node_mut(0).set_flag("--advertise-addr", &wildcard);
    cluster.restart(0).await;
    let name = Port::take().unwrap();
    let name = format!("localhost:{}", name.addr().port());
    let second = cluster.join(0, &["--advertise-addr", &name]).unwrap();
    let line = rejection(&mut cluster, second).await;
    assert!(line.contains("restart store 1 with --advertise-addr"), "{line}");
    let client = client_of(&cluster, &[0]);
    assert_eq!(client.list_members().await.unwrap().len(), 1);

    // The same id and directory can join once that is done.
    cluster.stop(0).await;
    cluster.node_mut(0).remove_flag("--advertise-addr");
    cluster.node_mut(second).remove_flag("--advertise-addr");
    cluster.start_all().await.unwrap();

    cluster.stop(0).await;
    cluster.node_mut(0).set_flag("--advertise-addr", &wildcard);
    cluster.restart(0).await;
    assert_eq!(cluster.status(0).await.unwrap().member.unwrap().address, address);
}
