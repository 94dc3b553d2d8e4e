//! Runs `deploy/haproxy/haproxy.cfg`. The stores have no discovery, so only HAProxy closes connections.

use super::{Stores, Tool};
use rdb_e2e::cluster::START;
use rdb_e2e::resp::Resp;
use rdb_e2e::wait::eventually;
use rdb_testkit::ports::Port;
use rdb_testkit::wait::ensure;
use std::collections::BTreeMap;
use tokio::net::TcpStream;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn haproxy_takes_out_a_store_without_a_quorum_and_closes_its_connections() {
    let Some(haproxy) = Tool::find("haproxy") else {
        return;
    };
    let (stores, proxy) = (Stores::start(&[]).await, Port::take().unwrap());
    let mut command = haproxy.command(&["-db", "-f", "deploy/haproxy/haproxy.cfg"]);
    command.env("LISTEN_ADDR", proxy.addr().to_string());
    for (node, port) in stores.cluster.nodes.iter().zip(&stores.ports) {
        command.env(format!("STORE{}_ADDR", node.id()), port.addr().to_string());
        command.env(format!("STORE{}_HTTP_PORT", node.id()), node.http_addr().port().to_string());
    }
    let _haproxy = command.spawn().unwrap();
    let mut connections = writes_reach(&stores, &proxy, &[0, 1, 2]).await;

    stores.cluster.mesh().isolate(0);
    assert_eq!(connections.get_mut(&0).unwrap().reply().await, "closed");
    writes_reach(&stores, &proxy, &[1, 2]).await;
    // The usual check would have kept the store.
    Resp::connect(stores.ports[0].addr()).await.expect(&[("PING", "+PONG")]).await;

    stores.cluster.mesh().heal();
    writes_reach(&stores, &proxy, &[0, 1, 2]).await;
}

/// Waits until two rounds of new connections can all write, and reach exactly these stores. Returns one for each.
async fn writes_reach(stores: &Stores, proxy: &Port, expected: &[usize]) -> BTreeMap<usize, Resp> {
    eventually(START, &format!("HAProxy uses the stores {expected:?}"), async || {
        let mut connections = BTreeMap::new();
        for _ in 0..2 * stores.ports.len() {
            let stream = TcpStream::connect(proxy.addr()).await.map_err(|it| it.to_string())?;
            let mut connection = Resp::over(stream);
            let reply = connection.run("SET key value").await;
            ensure(reply == "+OK", reply)?;
            let info = connection.run("INFO server").await;
            let is_own = |port: &Port| info.contains(&format!("tcp_port:{}", port.addr().port()));
            connections.insert(stores.ports.iter().position(is_own).ok_or(&info)?, connection);
        }
        ensure(connections.keys().eq(expected), format!("{:?}", connections.keys()))?;
        Ok(connections)
    })
    .await
}
