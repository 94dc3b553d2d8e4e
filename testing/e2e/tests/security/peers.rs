//! Connections between stores end with the certificates that opened them.

use super::*;
use rdb_status::verdict::Verdict;
use std::fs;

fn read(authority: &Authority, name: &str) -> String {
    fs::read_to_string(authority.path(name)).unwrap()
}

fn reissue_store_3(secure: &Secure, issuer: &Authority, expires: SystemTime) {
    let hosts = ["127.0.0.1".to_owned()];
    issuer.issue("next", &Identity::Store(3), &hosts, expires).unwrap();
    for kind in ["key", "crt"] {
        let text = read(issuer, &format!("next.{kind}"));
        replace(&secure.ca.path(&format!("store-3.{kind}")), &text);
    }
}

/// Waits until the verdict from a store has a problem with all these parts, or none if there are no parts.
async fn verdict_says(secure: &Secure, store: usize, parts: &[&str]) -> Verdict {
    let client = secure.with_token(store, ROOT_TOKEN);
    eventually(START, "status shows it", async || {
        let status = client.cluster_status().await.map_err(|error| error.to_string())?;
        let verdict = Verdict::of(&status);
        let is_found = match parts {
            [] => verdict.findings().all(|text| is_about_host_disk(text)),
            _ => (verdict.degraded.iter()).any(|text| parts.iter().all(|part| text.contains(part))),
        };
        ensure(is_found, format!("{verdict:?}")).map(|()| verdict)
    })
    .await
}

async fn write_everywhere(secure: &Secure, key: &str) {
    for (store, namespace) in [(0, "shop"), (0, "cart"), (1, "cart")] {
        let client = secure.with_token(store, ROOT_TOKEN);
        let write = async || put(&client, namespace, key).await.map_err(|error| error.to_string());
        eventually(START, "the majority serves", write).await;
    }
}

async fn arrives(client: &Client, key: &str) {
    for namespace in ["shop", "cart"] {
        eventually(START, "the write is replicated", async || {
            let found = get_stale(client, namespace, key).await;
            ensure(matches!(found, Ok(true)), format!("{found:?}"))
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_of_a_removed_ca_gets_and_sends_nothing_and_status_says_why() {
    let mut secure = Secure::prepare(3, &[]);
    let old = Authority::create(secure.cluster.dir().join("old")).unwrap();
    let new_only = read(&secure.ca, "ca.crt");
    replace(&secure.ca.path("ca.crt"), &(new_only.clone() + &read(&old, "ca.crt")));
    reissue_store_3(&secure, &old, in_a_year());
    let bundles = [1, 2, 3].map(|id| secure.ca.path(&format!("ca-{id}.crt")));
    for (node, bundle) in secure.cluster.nodes.iter_mut().zip(&bundles) {
        fs::copy(secure.ca.path("ca.crt"), bundle).unwrap();
        node.set_flag("--tls-ca", bundle.to_str().unwrap());
        secure.ca.require_token(node);
    }
    secure.start(0..3).await;
    let [first, second, third] = [0, 1, 2].map(|store| secure.with_token(store, ROOT_TOKEN));
    write_everywhere(&secure, "early").await;
    arrives(&third, "early").await;

    // Store 2 still reaches both.
    replace(&bundles[0], &new_only);
    verdict_says(&secure, 1, &["store 3 at", "but store 1 cannot connect", "unknown CA"]).await;
    replace(&bundles[1], &new_only);
    let verdict =
        verdict_says(&secure, 0, &["store 3 at", "store 1 and store 2", "unknown CA"]).await;
    assert!(!format!("{verdict:?}").contains("replace it"), "{verdict:?}");
    verdict_says(&secure, 2, &["store 1 at", "rejected this side's certificate"]).await;

    put(&third, "cart", "outsider").await.unwrap();
    write_everywhere(&secure, "late").await;
    arrives(&second, "late").await;
    replace(&bundles[2], &new_only);
    let verdict = verdict_says(&secure, 2, &["store 3 still trusts a CA that was removed"]).await;
    assert!(!format!("{verdict:?}").contains("--recover"), "{verdict:?}");
    for (client, namespace, key) in
        [(&third, "shop", "late"), (&third, "cart", "late"), (&first, "cart", "outsider")]
    {
        assert!(!get_stale(client, namespace, key).await.unwrap(), "{namespace} {key}");
    }

    reissue_store_3(&secure, &secure.ca, in_a_year());
    arrives(&third, "late").await;
    verdict_says(&secure, 0, &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_whose_certificate_expires_is_cut_off_until_it_is_renewed() {
    let mut secure = Secure::with_auth(3, &[]).await;
    secure.cluster.stop(2).await;
    reissue_store_3(&secure, &secure.ca, briefly());
    secure.start(2..3).await;
    write_everywhere(&secure, "early").await;
    arrives(&secure.with_token(2, ROOT_TOKEN), "early").await;

    verdict_says(&secure, 0, &["store 3 at", "store 1 and store 2", "its certificate expired at"])
        .await;
    write_everywhere(&secure, "late").await;
    let (addr, args) = (secure.cluster.http_addr(2), ["--insecure", "--oauth2-bearer", ROOT_TOKEN]);
    let response = http::curl(&secure.ca, addr, "/v1/kv/cart/late", &args).await;
    assert_eq!(response.unwrap().status, 404);

    reissue_store_3(&secure, &secure.ca, in_a_year());
    arrives(&secure.with_token(2, ROOT_TOKEN), "late").await;
    verdict_says(&secure, 0, &[]).await;
}
