//! A rebuilt store keeps its certificate, and no other holder of a certificate gains anything.

use super::*;
use rdb_proto::raft::join_client::JoinClient;
use rdb_proto::raft::{Inventory, JoinRequest, Member, MemberState, Salvage};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_rebuilt_store_inherits_a_certificate() {
    let mut secure = Secure::with_auth(3, &[]).await;
    secure.root().put("shop", "key", "value", PutOptions::default()).await.unwrap();
    for id in [4, 5] {
        secure.cluster.stop(2).await;
        std::fs::remove_file(secure.cluster.node(2).data_dir().join("db/CURRENT")).unwrap();
        secure.start(2..3).await;
        let members = secure.with_token(2, ROOT_TOKEN).list_members().await.unwrap();
        assert_eq!(members.last().map(|it| (it.store_id, it.state())), Some((id, MemberState::Up)));
    }
    let read = secure.with_token(2, ROOT_TOKEN).get("shop", "key", ReadOptions::default()).await;
    assert_eq!(read.unwrap().value, "value");

    secure.cluster.stop(2).await;
    let replace = |replace| JoinRequest {
        replace,
        certificate_id: 3,
        wire_version: rdb_proto::WIRE_VERSION,
        ..Default::default()
    };
    let inventory = Some(Inventory {
        member: Some(Member { store_id: 5, ..Default::default() }),
        ..Default::default()
    });
    let salvage = JoinRequest {
        salvage: Some(Salvage { inventory, ..Default::default() }),
        probe: true,
        ..replace(0)
    };
    // Stores 3 and 4 are removed, and store 5 has the certificate of store 3.
    for (identity, request) in [
        (Identity::Store(3), replace(3)),
        (Identity::Store(3), replace(0)),
        (Identity::Store(4), replace(5)),
        (Identity::Store(2), replace(5)),
        (Identity::Store(2), salvage),
        (Identity::Client("app".to_owned()), JoinRequest { probe: true, ..replace(0) }),
    ] {
        let channel =
            rdb_testkit::security::channel(secure.cluster.addr(0), secure.certificate(identity));
        match JoinClient::new(channel.unwrap()).join(request).await {
            Ok(reply) => assert!(
                reply
                    .get_ref()
                    .error
                    .as_ref()
                    .is_some_and(|it| it.message.contains("needs that store's certificate")),
                "{reply:?}"
            ),
            Err(status) => assert_eq!(status.code(), Code::PermissionDenied),
        }
    }
}
