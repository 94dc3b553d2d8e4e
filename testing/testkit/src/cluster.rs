//! Launches and inspects a cluster of server processes.
//!
//! Stores are indexed from 0, so store `i` has id `i + 1`. To give one store its own binary, flags
//! or environment, change its [`Node`] before launching it. Queries fail with a `String`, so that
//! they can be used as probes for [`eventually`].
//!
//! Invariant: dropping the cluster kills every process. During a panic it also prints their logs.

use crate::node::Node;
use crate::wait::{ensure, eventually};
use crate::{Error, http, metrics, security};
use futures::future::{join_all, try_join_all};
use rdb_proto::admin::admin_client::AdminClient;
use rdb_proto::admin::{ClusterStatusRequest, ClusterStatusResponse, TransferLeaderRequest};
use rdb_proto::raft::{RegionReport, StoreStatus};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;
use tempfile::TempDir;
use tonic::transport::{Channel, Endpoint};

/// The meta region.
pub const META: u64 = 1;
/// The first data region.
pub const DATA: u64 = 2;
/// Default timeout for start-up, elections and catch-up. It allows for a busy machine.
pub const START: Duration = Duration::from_secs(30);

/// A cluster of processes on this machine.
pub struct Cluster {
    /// The stores, ordered by id.
    pub nodes: Vec<Node>,
    /// The timeout of the methods that wait.
    pub timeout: Duration,
    dir: PathBuf,
    temporary: Option<TempDir>,
}

impl Cluster {
    /// Prepares `count` stores with extra `args` in a temporary directory, under `TEST_CLUSTER_DIR` if that is set.
    /// Launches nothing.
    pub fn prepare(program: &Path, count: usize, args: &[&str]) -> Result<Cluster, Error> {
        let parent =
            std::env::var_os("TEST_CLUSTER_DIR").map_or_else(std::env::temp_dir, Into::into);
        let dir = TempDir::with_prefix_in("flaredb-test-", parent)
            .map_err(|error| Error::because("cannot create a temporary directory", error))?;
        let mut cluster = Cluster::prepare_in(program, dir.path(), count, args)?;
        cluster.temporary = Some(dir);
        Ok(cluster)
    }

    /// Like [`Cluster::prepare`], in a directory that the caller owns.
    pub fn prepare_in(
        program: &Path,
        dir: &Path,
        count: usize,
        args: &[&str],
    ) -> Result<Cluster, Error> {
        let nodes = (0..count).map(|store| Node::new(program, dir, store, args));
        let mut nodes = nodes.collect::<Result<Vec<_>, _>>()?;
        if count > 1 {
            let addrs: Vec<_> = nodes.iter().map(Node::addr).collect();
            nodes.iter_mut().for_each(|node| node.set_peers(&addrs));
        }
        Ok(Cluster { nodes, timeout: START, dir: dir.to_owned(), temporary: None })
    }

    /// The number of stores.
    #[allow(clippy::len_without_is_empty, reason = "a cluster is never empty")]
    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    /// The directory that holds the logs and data.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// A store's process.
    pub fn node(&self, store: usize) -> &Node {
        &self.nodes[store]
    }

    /// A store's process.
    pub fn node_mut(&mut self, store: usize) -> &mut Node {
        &mut self.nodes[store]
    }

    /// A store's gRPC address.
    pub fn addr(&self, store: usize) -> SocketAddr {
        self.nodes[store].addr()
    }

    /// A store's HTTP address.
    pub fn http_addr(&self, store: usize) -> SocketAddr {
        self.nodes[store].http_addr()
    }

    /// The gRPC addresses of all stores.
    pub fn endpoints(&self) -> Vec<String> {
        self.nodes.iter().map(|it| it.addr().to_string()).collect()
    }

    /// Resident memory of each running process.
    pub fn resident_bytes(&self) -> Vec<u64> {
        self.nodes.iter().filter_map(Node::resident_bytes).collect()
    }

    /// Launches a store without waiting for it.
    pub fn launch(&mut self, store: usize) -> Result<(), Error> {
        self.nodes[store].launch()
    }

    /// Launches a new store with the next id, which joins through store `seed`. Returns its index without waiting.
    pub fn join(&mut self, seed: usize, args: &[&str]) -> Result<usize, Error> {
        let (store, seed) = (self.len(), self.addr(seed).to_string());
        let mut node = Node::new(self.nodes[0].program(), &self.dir, store, args)?;
        node.set_flag("--join", &seed);
        node.launch()?;
        self.nodes.push(node);
        Ok(store)
    }

    /// Launches all stores and waits until they are ready.
    pub async fn start_all(&mut self) -> Result<(), Error> {
        self.nodes.iter_mut().try_for_each(Node::launch)?;
        self.wait_all_ready().await
    }

    /// Launches a stopped store and waits until it is ready.
    pub async fn restart(&mut self, store: usize) -> Result<(), Error> {
        self.launch(store)?;
        self.wait_ready(store).await
    }

    /// Sends SIGKILL to a store and reaps it.
    pub fn kill(&mut self, store: usize) {
        self.nodes[store].kill();
    }

    /// Kills several stores at the same moment.
    pub fn kill_all(&mut self, stores: &[usize]) {
        for store in stores {
            self.nodes[*store].start_killing();
        }
        stores.iter().for_each(|store| self.kill(*store));
    }

    /// Sends SIGTERM to a store and waits for it to exit.
    pub async fn stop(&mut self, store: usize) -> Result<ExitStatus, Error> {
        self.nodes[store].signal("TERM")?;
        self.nodes[store].wait_exit(Duration::from_secs(15)).await
    }

    /// Polls `probe`, but fails at once if one of `stores` is not running.
    pub async fn wait_for<T>(
        &mut self,
        stores: &[usize],
        what: &str,
        mut probe: impl AsyncFnMut() -> Result<T, String>,
    ) -> Result<T, Error> {
        eventually(self.timeout, what, async || {
            for store in stores {
                if let Err(error) = self.nodes[*store].check_running() {
                    return Ok(Err(error.within(&format!("store {}", store + 1))));
                }
            }
            probe().await.map(Ok)
        })
        .await?
    }

    /// Waits until a store passes its readiness probe.
    pub async fn wait_ready(&mut self, store: usize) -> Result<(), Error> {
        let (addr, what) = (self.http_addr(store), format!("store {} is ready", store + 1));
        let probe = async || {
            let mut response = http::get(addr, "/readyz?verbose").await?;
            // A store with a password keeps the details to itself.
            if response.status == 401 {
                response = http::get(addr, "/readyz").await?;
            }
            ensure(response.status == 200, response.body)
        };
        self.wait_for(&[store], &what, probe).await
    }

    /// Waits until all stores are ready and reach each other.
    pub async fn wait_all_ready(&mut self) -> Result<(), Error> {
        for store in 0..self.len() {
            self.wait_ready(store).await?;
        }
        for store in 0..self.len() {
            let what = format!("store {} reaches all stores", store + 1);
            eventually(self.timeout, &what, async || {
                let status = self.cluster_status(store).await?;
                let reachable = status.stores.iter().filter(|it| it.reachable).count();
                ensure(reachable == self.len(), format!("it reaches {reachable}"))
            })
            .await?;
        }
        Ok(())
    }

    fn admin(&self, store: usize) -> Result<AdminClient<Channel>, String> {
        if let Some(authority) = security::everywhere() {
            return security::channel(self.addr(store), authority.files()).map(AdminClient::new);
        }
        let endpoint = Endpoint::from_shared(format!("http://{}", self.addr(store)));
        let endpoint = endpoint.map_err(|error| error.to_string())?;
        Ok(AdminClient::new(endpoint.connect_lazy()))
    }

    /// One store's view of the cluster.
    pub async fn cluster_status(&self, store: usize) -> Result<ClusterStatusResponse, String> {
        let request = timed(ClusterStatusRequest::default(), Duration::from_secs(4));
        let response = self.admin(store)?.cluster_status(request).await;
        Ok(response.map_err(|status| status.to_string())?.into_inner())
    }

    /// A store's own status.
    pub async fn status(&self, store: usize) -> Result<StoreStatus, String> {
        let id = self.nodes[store].id();
        let stores = self.cluster_status(store).await?.stores.into_iter();
        stores
            .filter_map(|summary| summary.status)
            .find(|status| status.member.as_ref().is_some_and(|it| it.store_id == id))
            .ok_or_else(|| format!("store {id} has not joined yet"))
    }

    /// A store's report on its replica of a region.
    pub async fn report(&self, store: usize, region: u64) -> Result<RegionReport, String> {
        let mut reports = self.status(store).await?.regions.into_iter();
        reports
            .find(|report| report.region_id == region)
            .ok_or_else(|| format!("store {} has no region {region}", store + 1))
    }

    /// The value of a series on a store, written as `name` or `name{label="value"}`.
    pub async fn metric(&self, store: usize, name: &str) -> Result<f64, String> {
        let samples = metrics::scrape(self.http_addr(store)).await?;
        let sample = samples.iter().find(|sample| sample.is(name));
        Ok(sample.ok_or_else(|| format!("no metric {name}"))?.number)
    }

    /// Waits until all replicas of a region have the same applied index, and returns their reports.
    pub async fn wait_caught_up(&self, region: u64) -> Result<Vec<RegionReport>, Error> {
        let what = format!("all replicas of region {region} catch up");
        eventually(self.timeout, &what, async || {
            let mut reports =
                try_join_all((0..self.len()).map(|it| self.report(it, region))).await?;
            let applied: Vec<u64> = reports.iter().map(|it| it.applied_index).collect();
            let equal = applied.iter().all(|index| *index == applied[0]);
            ensure(equal, format!("applied {applied:?}"))?;
            for report in &mut reports {
                report.namespaces.sort_by_key(|it| it.namespace_id);
            }
            Ok(reports)
        })
        .await
    }

    /// Waits until a region has a leader with a quorum, and returns it.
    pub async fn leader_of(&self, region: u64) -> Result<usize, Error> {
        let all = Vec::from_iter(0..self.len());
        self.leader_among(region, &all).await
    }

    /// Like [`Cluster::leader_of`], asking only `stores`. The highest term wins.
    pub async fn leader_among(&self, region: u64, stores: &[usize]) -> Result<usize, Error> {
        let what = format!("region {region} has a leader with a quorum");
        eventually(self.timeout, &what, async || {
            let running = stores.iter().filter(|it| self.nodes[**it].is_running());
            let asked = running.map(|it| async move { (*it, self.report(*it, region).await) });
            let reports = join_all(asked).await;
            let leaders = reports.iter().filter_map(|(store, report)| {
                let report = report.as_ref().ok()?;
                (report.leader == self.nodes[*store].id() && report.quorum)
                    .then_some((report.term, *store))
            });
            Ok(leaders.max().ok_or_else(|| format!("{reports:?}"))?.1)
        })
        .await
    }

    /// Transfers the leadership of a region and waits for it to take effect.
    pub async fn move_leader(&self, region: u64, to: usize) -> Result<(), Error> {
        let what = format!("store {} leads region {region}", to + 1);
        eventually(self.timeout, &what, async || {
            let leader = self.leader_of(region).await.map_err(|it| it.to_string())?;
            if leader == to {
                return Ok(());
            }
            let request =
                TransferLeaderRequest { region_id: region, to_store: self.nodes[to].id() };
            let request = timed(request, Duration::from_secs(5));
            let response = self.admin(leader)?.transfer_leader(request).await;
            Err(format!("store {} answered {response:?}", leader + 1))
        })
        .await
    }
}

impl Drop for Cluster {
    #[allow(clippy::print_stderr, reason = "a failing test shows the server logs")]
    fn drop(&mut self) {
        self.nodes.iter_mut().for_each(Node::kill);
        if std::thread::panicking() {
            for (id, node) in (1..).zip(&self.nodes) {
                eprintln!("---- end of the log of store {id}\n{}", node.log_tail(60));
            }
        }
    }
}

/// A gRPC request with a deadline.
pub fn timed<T>(message: T, timeout: Duration) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(timeout);
    if let Some(Ok(bearer)) =
        security::everywhere().map(|_| format!("Bearer {}", security::ROOT_TOKEN).parse())
    {
        request.metadata_mut().insert("authorization", bearer);
    }
    request
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::process::resident_bytes;

    fn shell(script: &str) -> Cluster {
        let mut cluster = Cluster::prepare(Path::new("/bin/sh"), 1, &[]).unwrap();
        cluster.node_mut(0).replace_flags(&[("-c", script)]);
        cluster.launch(0).unwrap();
        cluster
    }

    #[tokio::test]
    async fn an_unexpected_exit_and_a_missing_binary_are_reported() {
        let mut cluster = shell("echo out; echo why >&2; exit 3");
        let error = cluster.wait_ready(0).await.unwrap_err().to_string();
        assert!(error.contains("store 1: the process exited"), "{error}");
        assert!(error.ends_with("out\nwhy"), "{error}");
        cluster.node_mut(0).set_program(Path::new("/no/such/program"));
        let error = cluster.launch(0).unwrap_err().to_string();
        assert!(error.contains("/no/such/program"), "{error}");
    }

    #[test]
    fn a_killed_process_can_be_relaunched_and_does_not_outlive_the_cluster() {
        let mut cluster = shell("exec sleep 60");
        let first = cluster.node(0).pid().unwrap();
        cluster.kill(0);
        assert_eq!(resident_bytes(first), None);
        assert_eq!(cluster.node_mut(0).ended().unwrap(), None);
        cluster.launch(0).unwrap();
        cluster.node_mut(0).check_running().unwrap();
        let second = cluster.node(0).pid().unwrap();
        assert_ne!(first, second);
        drop(cluster);
        assert_eq!(resident_bytes(second), None);
    }
}
