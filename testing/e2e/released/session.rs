//! One session of a released `rdb-client`. `scripts/upgrade-check.sh` compiles this file in the tree of release 0.3.0.
//!
//! The arguments are a namespace, a key and the endpoints. Each line of input is an endpoint's position and `get`, `scan`,
//! `delete` or a value to put. Each line of output is `ok`, the value that was read, or the reason of an error.

use rdb_client::{Client, ClientOptions, ReadOptions, ScanOptions};
use std::time::Duration;

#[tokio::main]
async fn main() {
    let args = Vec::from_iter(std::env::args());
    let (request_timeout, options) =
        (Duration::from_secs(5), ClientOptions::new(args[3..].to_vec()));
    let options = ClientOptions { discover: false, request_timeout, ..options };
    let session = Client::new(options).unwrap().session();
    for line in std::io::stdin().lines().map(Result::unwrap) {
        let (store, action) = line.split_once(' ').unwrap();
        let client = session.on_endpoint(store.parse().unwrap());
        let (name, key, ok) = (&args[1], args[2].clone(), "ok".into());
        let result = match action {
            "get" => client.get(name, key, ReadOptions::stale()).await.map(|it| it.value),
            "scan" => {
                let options = ScanOptions {
                    prefix: key.into(),
                    read: ReadOptions::stale(),
                    ..Default::default()
                };
                let page = client.scanner(name, options).next().await.unwrap();
                page.map(|it| it.entries[0].value.clone())
            }
            "delete" => client.delete(name, key, Default::default()).await.map(|_| ok),
            value => client.put(name, key, value.to_owned(), Default::default()).await.map(|_| ok),
        };
        match result {
            Ok(value) => println!("{}", value.escape_ascii()),
            Err(error) => println!("{}", error.reason.map_or("no reason", |it| it.as_str())),
        }
    }
}
