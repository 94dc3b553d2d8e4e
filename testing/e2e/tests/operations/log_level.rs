//! Changing the log level at run time, through the Admin service or a reload.

use rdb_e2e::calls::{LONG_TIMEOUT, Plain, channel, refused};
use rdb_e2e::cluster::Cluster;
use rdb_e2e::wait::eventually;
use rdb_proto::admin::admin_client::AdminClient;
use rdb_proto::admin::{SetLogLevelRequest, SetLogLevelResponse};
use rdb_testkit::wait::ensure;
use std::fs;
use tonic::{Code, Status};

async fn set(cluster: &Cluster, level: &str) -> Result<SetLogLevelResponse, Status> {
    let mut admin = AdminClient::new(channel(cluster.addr(0)).await);
    let request = SetLogLevelRequest { level: level.to_owned() };
    Ok(admin.set_log_level(request).await?.into_inner())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_level_changes_at_run_time_and_a_reload_restores_the_configured_one() {
    let mut cluster = Cluster::prepare(1, &[]);
    let file = cluster.dir().join("flaredb.toml");
    let configured = |level: &str| {
        fs::write(&file, format!("[log]\nlevel = \"{level}\"\n")).unwrap();
    };
    configured("info");
    let path = file.display().to_string();
    cluster.node_mut(0).set_flag("--config", &path);
    cluster.restart(0).await;

    let asked = set(&cluster, "").await.unwrap();
    assert_eq!((asked.store_id, &*asked.before, &*asked.level), (1, "info", "info"));
    let debug = |cluster: &Cluster| cluster.log(0).matches("DEBUG").count();
    assert_eq!(debug(&cluster), 0);
    let changed = set(&cluster, "trace").await.unwrap();
    assert_eq!((&*changed.before, &*changed.level), ("info", "trace"));
    let plain = Plain::on(&cluster, 0).await;
    eventually(LONG_TIMEOUT, "it says more", async || {
        plain.put("kQ7zpassport", "vX9wsalary").await.map_err(|status| status.to_string())?;
        let log = cluster.log(0);
        ensure(log.contains("TRACE") || log.contains("DEBUG"), log)
    })
    .await;

    // An invalid level is rejected and changes nothing.
    for wrong in ["verbose", "info,", "a b=info"] {
        refused(set(&cluster, wrong).await)
            .is(Code::InvalidArgument, "INVALID_ARGUMENT")
            .field("level");
    }
    assert_eq!(set(&cluster, "").await.unwrap().level, "trace");

    // The file still says `info`, so a reload restores that level.
    cluster.node(0).signal("HUP").unwrap();
    eventually(LONG_TIMEOUT, "a reload puts info into force", async || {
        let now = set(&cluster, "").await.map_err(|status| status.to_string())?;
        ensure(now.level == "info", now.level)
    })
    .await;
    configured("warn,rdb_server::reload=debug");
    cluster.node(0).signal("HUP").unwrap();
    eventually(LONG_TIMEOUT, "a reload takes up a changed level", async || {
        let now = set(&cluster, "").await.map_err(|status| status.to_string())?;
        ensure(now.level.starts_with("warn"), now.level)
    })
    .await;
    let log = cluster.says(0, "configuration changed").await;
    assert_eq!(log.matches("log level changed").count(), 3, "{log}");
    for secret in ["kQ7zpassport", "vX9wsalary"] {
        assert!(!log.contains(secret), "{secret} in a log at level trace");
    }
}
