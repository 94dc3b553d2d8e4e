//! Serves the ports of a store that cannot open its database yet.

use super::{StartError, duplicate_port};
use crate::config::Config;
use crate::frontend::{candidate, grpc::join_client, http};
use crate::store::discovery::Progress;
use crate::store::joining::SendJoin;
use arc_swap::ArcSwap;
use futures::FutureExt;
use rdb_raft::transport::tcp::{Dial, Tcp, TcpWithTls};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// How long the connections may take to close.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// Answers probes from `progress` while `wait` runs, which gets a way to probe other stores.
pub(super) async fn serve<T, F: Future<Output = Result<T, StartError>>>(
    config: &Config,
    ports: (&TcpListener, &TcpListener),
    progress: &watch::Sender<Progress>,
    wait: impl FnOnce(SendJoin) -> F,
) -> Result<T, StartError> {
    let tls = crate::security::load(config).map_err(StartError::Disk)?;
    let (mut servers, stop) = (JoinSet::new(), CancellationToken::new());
    let _stop_if_dropped = stop.clone().drop_guard();
    servers.spawn(candidate::serve_grpc(
        duplicate_port(ports.0)?,
        tls.clone(),
        config.auth.insecure,
        progress.subscribe(),
        stop.clone(),
    ));
    servers.spawn(http::serve(
        duplicate_port(ports.1)?,
        Arc::new(ArcSwap::from_pointee(config.clone())),
        tls.clone(),
        candidate::http_routes(progress.subscribe(), config.auth.insecure),
        stop.clone(),
    ));
    if let Some(tls) = tls.clone() {
        // A certificate that lacks a listed name can be replaced without a restart.
        servers.spawn(
            stop.clone()
                .run_until_cancelled_owned(async move {
                    loop {
                        tokio::time::sleep(Duration::from_secs(1)).await;
                        let tls = tls.clone();
                        let _ = tokio::task::spawn_blocking(move || tls.reload(None)).await;
                    }
                })
                .map(drop),
        );
    }
    let dial: Arc<dyn Dial> = tls.map_or(Arc::new(Tcp), |tls| Arc::new(TcpWithTls(tls)));
    let result = wait(join_client(dial)).await?;
    stop.cancel();
    let _ =
        tokio::time::timeout(DRAIN_TIMEOUT, async { while servers.join_next().await.is_some() {} })
            .await;
    servers.shutdown().await;
    Ok(result)
}
