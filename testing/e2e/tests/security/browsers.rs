//! DNS rebinding, cross-origin writes, and values that look like pages.

use super::*;

const FIREFOX: &str =
    "User-Agent: Mozilla/5.0 (X11; Linux x86_64; rv:140.0) Gecko/20100101 Firefox/140.0";

async fn send(cluster: &Cluster, method: &str, host: &str, headers: &[&str]) -> http::Response {
    let headers: String = headers.iter().map(|header| format!("{header}\r\n")).collect();
    let request = format!(
        "{method} /v1/kv/default/k HTTP/1.1\r\nHost: {host}\r\n{headers}Content-Length: 8\r\nConnection: close\r\n\r\n<script>"
    );
    http::send_raw(cluster.http_addr(0), request.as_bytes()).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_sites_page_can_neither_write_nor_rebind() {
    let cluster = Cluster::start(1, &[]).await;
    for (method, host, headers, status) in [
        ("PUT", "proxy.example", &["User-Agent: curl/8.5.0"][..], 200),
        ("PUT", "proxy.example", &["User-Agent: node", "Sec-Fetch-Mode: cors"], 200),
        ("PUT", "localhost:1", &[FIREFOX, "Origin: http://localhost:1"], 200),
        (
            "PUT",
            "[::1]:1",
            &[FIREFOX, "Origin: https://proxy.example", "Sec-Fetch-Site: same-origin"],
            200,
        ),
        ("DELETE", "other.example", &["Origin: http://other.example"], 403),
        ("GET", "other.example:1", &[FIREFOX], 403),
        ("GET", "localhost.other.example", &["Sec-Fetch-Site: same-origin"], 403),
        ("DELETE", "127.0.0.1:1", &["Origin: http://other.example"], 403),
        ("DELETE", "127.0.0.1:1", &["Origin: http://127.0.0.1:2"], 403),
        ("DELETE", "127.0.0.1:1", &["Origin: null"], 403),
        ("DELETE", "127.0.0.1:1", &["Sec-Fetch-Site: same-site"], 403),
        ("GET", "127.0.0.1:1", &[FIREFOX, "Sec-Fetch-Site: cross-site"], 200),
    ] {
        assert_eq!(
            send(&cluster, method, host, headers).await.status,
            status,
            "{method} {host} {headers:?}"
        );
    }
    let value = send(&cluster, "GET", "localhost", &[FIREFOX, "Accept: text/html"]).await;
    let headers = ["content-type", "x-content-type-options", "content-security-policy"]
        .map(|name| value.header(name));
    assert_eq!(headers, ["application/octet-stream", "nosniff", "sandbox; default-src 'none'"]);
    let audit = std::fs::read_to_string(cluster.node(0).data_dir().join("audit.log")).unwrap();
    assert!(audit.contains("origin=http://other.example"), "{audit}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn allowed_hosts_decide_for_every_request() {
    let cluster = Cluster::start(1, &["--allowed-hosts", "db.example,127.0.0.1"]).await;
    assert_eq!(
        send(&cluster, "PUT", "DB.example:1", &[FIREFOX, "Origin: https://db.example:1"])
            .await
            .status,
        200
    );
    assert_eq!(send(&cluster, "GET", "localhost", &[]).await.status, 403);
    assert_eq!(
        send(&cluster, "PUT", "db.example", &["Origin: https://other.example"]).await.status,
        403
    );
}
