//! Tests who may change the record of an archive, and which points are audited.

use super::Secure;
use rdb_proto::archive::{Point, PointRequest, part::Kind};
use std::time::Duration;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reader_cannot_silence_the_archive_of_another_token() {
    let secure = Secure::with_auth(1, &[]).await;
    let (root, every) = (secure.root(), Duration::from_secs(1));
    let reader = secure.with_token(0, &secure.token("reader", "read:shop").await);
    root.report_archive("/all", "", 1, every).await.unwrap();
    for archive in ["/all", "/own"] {
        reader.report_archive(archive, "shop", 2, every).await.unwrap();
    }
    assert!(reader.forget_archive("/all").await.unwrap_err().is_denied());
    assert!(reader.forget_archive("/own").await.unwrap());
    let archives = root.cluster_status().await.unwrap().archives;
    let archives = Vec::from_iter(archives.iter().map(|it| (&*it.namespace, it.through_ms)));
    assert_eq!(archives, [("", 1), ("shop", 2)]);
    // An admin takes a record over, even without progress.
    for archive in ["/all", "/shop"] {
        root.report_archive(archive, "shop", 2, every).await.unwrap();
        assert!(reader.report_archive(archive, "shop", 3, every).await.unwrap_err().is_denied());
        assert!(reader.forget_archive(archive).await.unwrap_err().is_denied());
    }
    let admin = secure.with_token(0, &secure.token("admin", "admin:shop").await);
    assert!(admin.forget_archive("/shop").await.unwrap());
    assert!(root.forget_archive("/all").await.unwrap());
    assert_eq!(root.cluster_status().await.unwrap().archives, []);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_point_is_audited_if_it_sends_a_whole_shard_or_the_tokens() {
    let secure = Secure::with_auth(1, &[]).await;
    let root = secure.root();
    super::put(&root, "shop", "k").await.unwrap();
    let take = async |last| {
        let mut parts = root.take_point(PointRequest { last, ..Default::default() }).await.unwrap();
        let Some(Kind::Point(point)) = parts.next().await.unwrap().unwrap().kind else { panic!() };
        while parts.next().await.unwrap().is_some() {}
        let is_backup =
            |it: &&super::Value| it["operation"] == "CreateBackup" && it["token"] == "root";
        (point, secure.audit(0).iter().filter(is_backup).count())
    };
    let (first, _) = take(None).await;
    super::put(&root, "shop", "k").await.unwrap();
    let (last, audited) = take(Some(first)).await;
    assert_eq!(audited, 1);
    assert_eq!(take(Some(Point { catalog_hash: Default::default(), ..last.clone() })).await.1, 2);
    assert_eq!(take(Some(Point { namespaces: Vec::new(), ..last })).await.1, 3);
}
