//! The event log shows a token only what its grants cover.

use super::*;
use rdb_proto::events::ListEventsRequest;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_sees_only_the_events_of_its_grants() {
    let secure = Secure::with_auth(1, &[]).await;
    let shop = secure.with_token(0, &secure.token("clerk", "read:shop/k").await);
    let monitor = secure.with_token(0, &secure.token("pager", "monitor").await);
    let kinds = async |client: &Client, namespace: &str| {
        let request = ListEventsRequest { namespace: namespace.into(), ..Default::default() };
        let events = client.list_events(request).await.unwrap().events.into_iter();
        Vec::from_iter(events.map(|event| format!("{} {}", event.kind, event.namespace)))
    };
    assert_eq!(kinds(&shop, "").await, ["namespace.created shop"]);
    assert_eq!(kinds(&shop, "cart").await, kinds(&shop, "missing").await);
    let one = ListEventsRequest { limit: 1, ..Default::default() };
    assert_eq!(shop.list_events(one).await.unwrap().omitted, 0);

    let (monitored, all) = (kinds(&monitor, "").await, kinds(&secure.root(), "").await);
    for kind in ["store.started ", "cluster.created ", "namespace.created cart"] {
        assert!(monitored.iter().any(|it| it == kind), "{monitored:?}");
    }
    assert!(!monitored.iter().any(|it| it.starts_with("auth")), "{monitored:?}");
    assert_eq!(all.iter().filter(|it| *it == "auth.token_created ").count(), 3, "{all:?}");
}
