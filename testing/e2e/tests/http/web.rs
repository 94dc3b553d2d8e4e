//! A request builder and response assertions on top of the test kit's HTTP client.

use rdb_e2e::cluster::Cluster;
use rdb_e2e::http;
use serde_json::Value;
use std::net::SocketAddr;

/// An HTTP request builder.
#[derive(Clone, Debug)]
pub(crate) struct Ask {
    addr: SocketAddr,
    method: String,
    path: String,
    headers: Vec<(String, String)>,
    body: Vec<u8>,
}

#[derive(Clone, Debug)]
pub(crate) struct Answer(http::Response);

impl std::ops::Deref for Answer {
    type Target = http::Response;

    fn deref(&self) -> &http::Response {
        &self.0
    }
}

/// Starts a request to the store at index `store`.
pub(crate) fn ask(cluster: &Cluster, store: usize, method: &str, path: &str) -> Ask {
    Ask {
        addr: cluster.http_addr(store),
        method: method.to_owned(),
        path: path.to_owned(),
        headers: Vec::new(),
        body: Vec::new(),
    }
}

/// GET from the first store.
pub(crate) async fn get(cluster: &Cluster, path: &str) -> Answer {
    ask(cluster, 0, "GET", path).send().await
}

/// PUT of a value to the first store.
pub(crate) async fn put(cluster: &Cluster, path: &str, value: &[u8]) -> Answer {
    ask(cluster, 0, "PUT", path).body(value).send().await
}

impl Ask {
    pub(crate) fn header(mut self, name: &str, value: &str) -> Ask {
        self.headers.push((name.to_owned(), value.to_owned()));
        self
    }

    pub(crate) fn body(mut self, body: &[u8]) -> Ask {
        self.body = body.to_vec();
        self
    }

    pub(crate) fn json(self, body: &str) -> Ask {
        self.header("Content-Type", "application/json").body(body.as_bytes())
    }

    pub(crate) async fn send(&self) -> Answer {
        let sent = http::send(self.addr, &self.method, &self.path, &self.headers, &self.body);
        Answer(sent.await.unwrap())
    }

    /// For responses that must have no body (HEAD, 304). An HTTP client would hide a stray one.
    pub(crate) async fn send_raw(&self) -> Answer {
        let mut head = format!("{} {} HTTP/1.1\r\n", self.method, self.path);
        for (name, value) in &self.headers {
            head += &format!("{name}: {value}\r\n");
        }
        head += &format!("Host: {}\r\nConnection: close\r\n\r\n", self.addr);
        Answer(http::send_raw(self.addr, head.as_bytes()).await.unwrap())
    }
}

/// Sends raw bytes and reads one complete response.
pub(crate) async fn raw(addr: SocketAddr, bytes: &[u8]) -> Answer {
    let answer = http::send_raw(addr, bytes).await.unwrap();
    assert_eq!(answer.header("content-length").parse(), Ok(answer.bytes.len()));
    Answer(answer)
}

impl Answer {
    pub(crate) fn text(&self) -> String {
        self.body.clone()
    }

    #[track_caller]
    pub(crate) fn json(&self) -> Value {
        serde_json::from_slice(&self.bytes).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    /// Asserts the status code.
    #[track_caller]
    pub(crate) fn is(&self, status: u16) -> &Answer {
        assert_eq!(self.status, status, "{} {:?}", self.text(), self.headers);
        self
    }

    /// Asserts a well-formed problem document with this status and reason, and returns it.
    #[track_caller]
    pub(crate) fn refused(&self, status: u16, reason: &str) -> Value {
        self.is(status);
        assert_eq!(self.header("content-type"), "application/problem+json");
        let problem = self.json();
        assert_eq!(problem["reason"], reason, "{problem}");
        assert_eq!(problem["status"], status, "{problem}");
        assert_eq!(problem["type"], format!("urn:flaredb:reason:{reason}"));
        assert!(problem["detail"].as_str().is_some_and(|it| !it.is_empty()), "{problem}");
        // `Retry-After` and `retry_after_ms` are both present or both absent.
        assert_eq!(
            self.headers.contains_key("retry-after"),
            problem.get("retry_after_ms").is_some(),
            "{self:?}"
        );
        problem
    }

    /// Asserts a 400 `INVALID_ARGUMENT` error that names `field`.
    #[track_caller]
    pub(crate) fn invalid(&self, field: &str) -> Value {
        let problem = self.refused(400, "INVALID_ARGUMENT");
        assert_eq!(problem["field"], field, "{problem}");
        problem
    }
}
