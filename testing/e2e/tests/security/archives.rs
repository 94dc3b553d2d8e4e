//! Tests who may change the record of an archive.

use super::Secure;
use std::time::Duration;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reader_cannot_silence_the_archive_of_all_namespaces() {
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
    assert!(root.forget_archive("/all").await.unwrap());
    assert_eq!(root.cluster_status().await.unwrap().archives, []);
}
