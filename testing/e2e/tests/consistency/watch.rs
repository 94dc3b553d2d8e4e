//! Strong watches deliver every change once and in order, despite crashes. Eventual watches deliver
//! every visible change. Expired history and slow consumers get an error.

use super::switches::declared_meshed;
use bytes::Bytes;
use futures::StreamExt;
use rdb_client::{Client, ClientError, ClientOptions, PutOptions, WatchOptions, WatchResponse};
use rdb_e2e::calls::{CallError, LONG_TIMEOUT, Plain, channel, timed};
use rdb_e2e::cluster::{Cluster, DATA};
use rdb_e2e::modes::{EVENTUAL, NAME, STRONG, switch};
use rdb_e2e::wait::eventually;
use rdb_proto::kv::kv_client::KvClient;
use rdb_proto::kv::watch_response::{Event, event::Type};
use rdb_proto::kv::{PutRequest, WatchRequest};
use rdb_types::Reason;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status, Streaming};

/// A raw watch stream on one store, without the client's automatic resume.
struct Stream(Streaming<WatchResponse>);

impl Stream {
    async fn open(
        cluster: &Cluster,
        store: usize,
        request: WatchRequest,
    ) -> Result<Stream, Status> {
        let mut kv = KvClient::new(channel(cluster.addr(store)).await);
        Ok(Stream(kv.watch(request).await?.into_inner()))
    }

    /// Opens a watch and waits for its first message, which carries the starting position.
    async fn begin(cluster: &Cluster, store: usize, namespace: &str) -> (Stream, WatchResponse) {
        let request = WatchRequest { namespace: namespace.to_owned(), ..Default::default() };
        let mut stream = Stream::open(cluster, store, request).await.unwrap();
        let first = stream.message().await.unwrap();
        assert!(first.events.is_empty(), "{first:?}");
        (stream, first)
    }

    async fn message(&mut self) -> Result<WatchResponse, Status> {
        let message = timeout(LONG_TIMEOUT, self.0.message()).await;
        message.expect("a message every 2 s").map(Option::unwrap)
    }

    /// Reads `count` events. Also returns the message that carried the last one.
    async fn events(&mut self, count: usize) -> (Vec<String>, WatchResponse) {
        let mut events = Vec::new();
        loop {
            let message = self.message().await.unwrap();
            events.extend(message.events.iter().map(shown));
            if events.len() >= count {
                assert_eq!(events.len(), count, "{events:?}");
                return (events, message);
            }
        }
    }

    /// Reads until the stream fails, and returns the error.
    async fn rejection(&mut self) -> CallError {
        loop {
            if let Err(status) = self.message().await {
                return CallError::of(&status);
            }
        }
    }
}

async fn refused(cluster: &Cluster, store: usize, request: WatchRequest) -> CallError {
    match Stream::open(cluster, store, request).await {
        Ok(mut stream) => stream.rejection().await,
        Err(status) => CallError::of(&status),
    }
}

fn shown(event: &Event) -> String {
    let kv = event.kv.as_ref().unwrap();
    let text = |bytes: &Bytes| String::from_utf8_lossy(bytes).into_owned();
    let key = text(&kv.key);
    match event.r#type() {
        Type::Put => format!("{key}={}", text(&kv.value)),
        Type::Delete => format!("-{key}"),
        Type::Expire => format!("~{key}"),
    }
}

fn put_with_ttl(key: &str, ttl_ms: i64) -> PutRequest {
    PutRequest { key: key.to_owned().into(), value: "v".into(), ttl_ms, ..Default::default() }
}

async fn metric(cluster: &Cluster, store: usize, name: &str) -> u64 {
    cluster.metric(store, name).await.unwrap() as u64
}

/// Writes numbers until `stop` is set. Returns each acknowledged write by revision.
async fn write(client: Client, namespace: &str, stop: Arc<AtomicBool>) -> BTreeMap<u64, String> {
    let mut written = BTreeMap::new();
    for number in 0u64.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let (key, value) = (format!("k{}", number % 7), number.to_string());
        let put = client.put(namespace, key.clone(), value.clone(), PutOptions::default());
        let receipt = put.await.unwrap().receipt.unwrap();
        written.insert(receipt.revision, format!("{key}={value}"));
        sleep(Duration::from_millis(1)).await;
    }
    written
}

/// Reads until an event is displayed as `last`.
async fn read_until(
    mut messages: impl futures::Stream<Item = Result<WatchResponse, ClientError>> + Unpin,
    last: &str,
) -> Vec<Event> {
    let mut events: Vec<Event> = Vec::new();
    let all = async {
        while let Some(message) = messages.next().await {
            events.extend(message.unwrap_or_else(|error| panic!("{error}: {error:?}")).events);
            if events.iter().any(|event| shown(event) == last) {
                return;
            }
        }
    };
    if timeout(LONG_TIMEOUT * 2, all).await.is_err() {
        panic!("{last} is not told; the last of {}: {:?}", events.len(), events.last().map(shown));
    }
    events
}

/// The in-memory history starts over at each restart. A watch still resumes if the skipped entries, such as elections,
/// changed no record.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_resumes_after_restarts_with_no_write_between_them() {
    let mut cluster = Cluster::start(1, &[]).await;
    let plain = Plain::on(&cluster, 0).await;
    plain.put("k", "before").await.unwrap();
    let (_, first) = Stream::begin(&cluster, 0, "").await;
    for _ in 0..3 {
        cluster.kill(0);
        cluster.restart(0).await;
        plain.get("k").await.unwrap();
    }
    plain.put("k", "after").await.unwrap();
    let request = WatchRequest { session: first.session, ..Default::default() };
    let mut watch = Stream::open(&cluster, 0, request).await.unwrap();
    assert_eq!(watch.events(1).await.0, ["k=after"]);
}

/// Uses the options of the CLI, which does not wait for stores to start.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_waits_for_its_only_store_until_its_timeout() {
    let mut cluster = Cluster::start(1, &[]).await;
    let mut options = rdb_client::ClientOptions::new(cluster.endpoints_from(0));
    options.wait_for_ready = false;
    options.retry.max_attempts = Some(5);
    let watch_for = |seconds| {
        let watcher = Client::new(options.clone()).unwrap();
        let options = WatchOptions::default().with_timeout(Duration::from_secs(seconds));
        watcher.watch("default", options)
    };
    let (mut long_watch, mut short_watch) = (watch_for(60), watch_for(2));
    for watch in [&mut long_watch, &mut short_watch] {
        watch.next().await.unwrap().unwrap();
    }
    let client = cluster.client();
    client.put("default", "a", "1", PutOptions::default()).await.unwrap();
    cluster.kill(0);
    let down = Instant::now();
    let ended = async { while let Some(Ok(_)) = short_watch.next().await {} };
    timeout(LONG_TIMEOUT, ended).await.expect("its time is up");
    // Five attempts take at most 200 ms. The last backoff, at most 500 ms, is skipped if it would end after the
    // deadline.
    assert!(down.elapsed() >= Duration::from_secs(1), "it gave up");
    cluster.restart(0).await;
    client.put("default", "b", "2", PutOptions::default()).await.unwrap();
    let events = read_until(long_watch, "b=2").await;
    let events: Vec<String> = events.iter().map(shown).collect();
    assert_eq!(events, ["a=1", "b=2"]);
}

/// One watch stays open while the leader is killed twice. Another starts afterwards.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_strong_watch_delivers_each_change_once_across_leader_kills() {
    let mut cluster = Cluster::start(3, &[]).await;
    let client = cluster.client();
    let first = client.put("default", "first", "", PutOptions::default()).await.unwrap();
    let from_revision = first.receipt.unwrap().revision;
    // Watch on the leader, so that the kill breaks the stream.
    let leader = cluster.leader_of(DATA).await;
    let watcher =
        Client::new(rdb_client::ClientOptions::new(cluster.endpoints_from(leader))).unwrap();
    let options = WatchOptions::default().with_from_revision(from_revision);
    let early = tokio::spawn(read_until(watcher.watch("default", options.clone()), "end="));
    let stop = Arc::new(AtomicBool::new(false));
    let writer = tokio::spawn({
        let (client, stop) = (cluster.client(), stop.clone());
        async move { write(client, "default", stop).await }
    });
    for _ in 0..2 {
        sleep(Duration::from_millis(400)).await;
        let leader = cluster.leader_of(DATA).await;
        cluster.kill(leader);
        sleep(Duration::from_millis(400)).await;
        cluster.restart(leader).await;
    }
    stop.store(true, Ordering::Relaxed);
    let written = writer.await.unwrap();
    client.put("default", "end", "", PutOptions::default()).await.unwrap();
    let late = tokio::spawn(read_until(cluster.client().watch("default", options), "end="));
    for (which, watch) in [("early", early), ("late", late)] {
        let events = watch.await.unwrap();
        let revision = |event: &Event| event.kv.as_ref().unwrap().revision;
        let revisions: Vec<u64> = events.iter().map(revision).collect();
        let expected: Vec<u64> = (from_revision..from_revision + revisions.len() as u64).collect();
        assert_eq!(revisions, expected, "{which}: every revision once, in order");
        let received: BTreeMap<u64, String> =
            events.iter().map(|event| (revision(event), shown(event))).collect();
        for (revision, write) in &written {
            assert_eq!(received.get(revision), Some(write), "{which}");
        }
        println!("{which}: {} changes, {} acknowledged", events.len(), written.len());
    }
}

/// Covers key and prefix watches, followers, deletes, compare-and-swaps, revisions, tokens and progress notifications.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_store_honors_the_watch_filter_and_start_position() {
    let cluster = Cluster::start(3, &["--watch-history", "40"]).await;
    let leader = cluster.leader_of(DATA).await;
    let follower = (leader + 1) % 3;
    let store = Plain::on(&cluster, leader).await;
    let begin = store.put("a", "1").await.unwrap().receipt.unwrap();
    let whole = WatchRequest { session: begin.session.clone(), ..Default::default() };
    let mut whole = Stream::open(&cluster, follower, whole).await.unwrap();
    let one = WatchRequest { key: "b".into(), from_revision: begin.revision, ..Default::default() };
    let mut one = Stream::open(&cluster, follower, one).await.unwrap();
    let prefix =
        WatchRequest { prefix: "a".into(), session: begin.session.clone(), ..Default::default() };
    let mut prefix = Stream::open(&cluster, leader, prefix).await.unwrap();
    let version = store.put("b", "1").await.unwrap().version;
    store.cas("b", 1, "lost", "").await.unwrap();
    store.cas("b", version, "2", "").await.unwrap();
    store.delete("a", "").await.unwrap();
    store.delete("nothing", "").await.unwrap();
    store.put("ab", "1").await.unwrap();
    let (events, last) = whole.events(4).await;
    assert_eq!(events, ["b=1", "b=2", "-a", "ab=1"]);
    assert_eq!(last.revision, begin.revision + 4);
    assert_eq!(one.events(2).await.0, ["b=1", "b=2"]);
    assert_eq!(prefix.events(2).await.0, ["-a", "ab=1"]);
    // Changes outside the watched key also advance its revision.
    let quiet = one.message().await.unwrap();
    assert!(quiet.events.is_empty() && quiet.revision == last.revision, "{quiet:?}");
    // A watch token works as the session token of a read.
    let read =
        rdb_proto::kv::ReadOptions { session: last.session.clone(), ..rdb_e2e::calls::stale() };
    let read = Plain::on(&cluster, follower).await.get_as("ab", read).await.unwrap();
    assert!(read.found);

    // Resume from a position that the history no longer covers.
    let mut before_last = Bytes::new();
    for number in 0..59 {
        before_last = store.put("c", &number.to_string()).await.unwrap().receipt.unwrap().session;
    }
    store.put("c", "59").await.unwrap();
    for (store, session) in [(leader, Bytes::new()), (follower, last.session)] {
        // The oldest revision moves until this store's history has the last write.
        let tail = WatchRequest { session: before_last.clone(), ..Default::default() };
        let mut tail = Stream::open(&cluster, store, tail).await.unwrap();
        assert_eq!(tail.events(1).await.0, ["c=59"]);
        let from_revision = if session.is_empty() { begin.revision } else { 0 };
        let again = WatchRequest { from_revision, session, ..Default::default() };
        let rejection = refused(&cluster, store, again).await;
        rejection.is(Code::OutOfRange, "COMPACTED");
        let oldest: u64 = rejection.meta("oldest_revision").parse().unwrap();
        let held = WatchRequest { from_revision: oldest, ..Default::default() };
        let mut held = Stream::open(&cluster, store, held).await.unwrap();
        let (events, _) = held.events(40).await;
        assert_eq!((&events[0][..], &events[39][..]), ("c=20", "c=59"));
    }
    let options = WatchOptions::default().with_from_revision(begin.revision);
    let error = cluster.client().watch("default", options).next().await.unwrap().unwrap_err();
    assert_eq!(error.reason, Some(Reason::Compacted), "{error}");

    let (a, both) = (Bytes::from_static(b"a"), begin.session);
    let key = |key: &Bytes| WatchRequest { key: key.clone(), ..Default::default() };
    for (request, field) in [
        (WatchRequest { prefix: a.clone(), ..key(&a) }, "prefix"),
        (WatchRequest { from_revision: 3, session: both, ..key(&a) }, "from_revision"),
        (WatchRequest { session: a.clone(), ..key(&a) }, "session"),
        (key(&vec![b'k'; (1 << 20) + 1].into()), "key"),
    ] {
        let rejection = refused(&cluster, leader, request).await;
        rejection.is(Code::InvalidArgument, "INVALID_ARGUMENT").field(field);
    }
    let nowhere = WatchRequest { namespace: "nowhere".into(), ..Default::default() };
    refused(&cluster, leader, nowhere).await.is(Code::NotFound, "NAMESPACE_NOT_FOUND");
    let ahead = WatchRequest { from_revision: 1 << 40, ..Default::default() };
    let mut there = BTreeSet::new();
    for store in [leader, follower] {
        let rejection = refused(&cluster, store, ahead.clone()).await;
        rejection.is(Code::InvalidArgument, "INVALID_ARGUMENT").field("from_revision");
        there.insert(rejection.metadata["revision"].parse::<u64>().unwrap());
    }
    assert_eq!(there.len(), 1, "{there:?}");
    // The next revision is accepted although it does not exist yet.
    let next = WatchRequest { from_revision: there.first().unwrap() + 1, ..Default::default() };
    let mut next = Stream::open(&cluster, follower, next).await.unwrap();
    Plain::on(&cluster, leader).await.put("a", "next").await.unwrap();
    assert_eq!(next.events(1).await.0, ["a=next"]);
    assert!(metric(&cluster, follower, "flaredb_watch_events_total").await >= 6);
}

/// Events from different regions interleave, and the token resumes each region.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_spans_regions_and_resumes_in_each() {
    let cluster = Cluster::start(3, &[]).await;
    cluster.split("default", "m").await;
    let store = Plain::on(&cluster, 0).await;
    store.put("a", "0").await.unwrap();
    // The watch starts at the store's current state, so make sure that the store has applied the write.
    Plain::on(&cluster, 1).await.get("a").await.unwrap();
    let (mut stream, _) = Stream::begin(&cluster, 1, "").await;
    for key in ["b", "x", "c", "y"] {
        store.put(key, "1").await.unwrap();
    }
    let (mut events, last) = stream.events(4).await;
    let of = |keys: [&str; 2], events: &[String]| {
        let of: Vec<_> =
            events.iter().filter(|event| keys.contains(&&event[..1])).cloned().collect();
        assert_eq!(of, keys.map(|key| format!("{key}=1")));
    };
    of(["b", "c"], &events);
    of(["x", "y"], &events);
    assert_eq!(last.revision, 0, "several regions have no one revision");
    for key in ["d", "z"] {
        store.put(key, "1").await.unwrap();
    }
    let request = WatchRequest { session: last.session, ..Default::default() };
    let mut on = Stream::open(&cluster, 2, request).await.unwrap();
    events = on.events(2).await.0;
    events.sort();
    assert_eq!(events, ["d=1", "z=1"]);
    let several = WatchRequest { from_revision: 1, ..Default::default() };
    refused(&cluster, 0, several).await.field("from_revision");
    // A single key is in one region, so `from_revision` is allowed.
    let one = WatchRequest { from_revision: 1, key: "y".into(), ..Default::default() };
    let mut one = Stream::open(&cluster, 0, one).await.unwrap();
    assert_eq!(one.events(1).await.0, ["y=1"]);
}

/// Covers local and remote writes during and after a partition, expiry, and resuming on another store.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_eventual_watch_delivers_locally_visible_changes() {
    let cluster = declared_meshed("eventual", &[]).await;
    let mut stores = Vec::new();
    for store in 0..3 {
        stores.push(Plain::on(&cluster, store).await.namespace(NAME));
    }
    let (mut here, _) = Stream::begin(&cluster, 0, NAME).await;
    stores[0].put("own", "1").await.unwrap();
    assert_eq!(here.events(1).await.0, ["own=1"]);
    stores[1].put("theirs", "1").await.unwrap();
    assert_eq!(here.events(1).await.0, ["theirs=1"]);
    stores[2].delete("theirs", "").await.unwrap();
    stores[2].put_as(put_with_ttl("short", 300)).await.unwrap();
    let (events, _) = here.events(3).await;
    assert_eq!(events, ["-theirs", "short=v", "~short"]);

    cluster.mesh().isolate(2);
    stores[2].put("cut", "off").await.unwrap();
    stores[0].put("own", "2").await.unwrap();
    let (events, token) = here.events(1).await;
    assert_eq!(events, ["own=2"]);
    drop(here);
    stores[1].put("theirs", "2").await.unwrap();
    let request =
        WatchRequest { namespace: NAME.to_owned(), session: token.session, ..Default::default() };
    // A partitioned store that is behind the token delivers what it has, and the rest once it arrives.
    let mut elsewhere = Stream::open(&cluster, 2, request.clone()).await.unwrap();
    assert_eq!(elsewhere.events(1).await.0, ["cut=off"]);
    let mut on = Stream::open(&cluster, 1, request).await.unwrap();
    assert_eq!(on.events(1).await.0, ["theirs=2"]);
    cluster.mesh().heal();
    assert_eq!(on.events(1).await.0, ["cut=off"]);
    let (mut events, _) = elsewhere.events(2).await;
    events.sort();
    assert_eq!(events, ["own=2", "theirs=2"]);

    let revision =
        WatchRequest { namespace: NAME.to_owned(), from_revision: 1, ..Default::default() };
    refused(&cluster, 0, revision).await.is(Code::FailedPrecondition, "WRONG_MODE");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_strong_watch_delivers_expirations() {
    let cluster = Cluster::start(1, &[]).await;
    let store = Plain::on(&cluster, 0).await;
    store.put("a", "1").await.unwrap();
    let (mut stream, _) = Stream::begin(&cluster, 0, "").await;
    let put = store.put_as(put_with_ttl("short", 200)).await.unwrap();
    let (events, last) = stream.events(2).await;
    assert_eq!(events, ["short=v", "~short"]);
    let expiry = last.events.last().unwrap().kv.clone().unwrap();
    assert_eq!(expiry.version, put.version);
    // A token records that the expiry was delivered. A revision does not.
    let on = |request: WatchRequest| Stream::open(&cluster, 0, request);
    let mut by_token =
        on(WatchRequest { session: last.session, ..Default::default() }).await.unwrap();
    let from_revision = put.receipt.unwrap().revision + 1;
    let mut by_revision = on(WatchRequest { from_revision, ..Default::default() }).await.unwrap();
    store.put("b", "1").await.unwrap();
    assert_eq!(by_token.events(1).await.0, ["b=1"]);
    assert_eq!(by_revision.events(2).await.0, ["~short", "b=1"]);
}

/// An unread watch does not accumulate events in the store, and ends with `OVERLOADED`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unread_watch_is_disconnected_and_memory_stays_bounded() {
    let cluster = Cluster::start(3, &["--watch-history", "100"]).await;
    let leader = cluster.leader_of(DATA).await;
    let store = Plain::on(&cluster, leader).await;
    let term = cluster.report(leader, DATA).await.unwrap().term;
    store.put("k", "first").await.unwrap();
    let mut unread = Vec::new();
    for _ in 0..20 {
        unread.push(Stream::begin(&cluster, leader, "").await.0);
    }
    let memory = || cluster.node(leader).resident_bytes().unwrap() >> 20;
    let before_mib = memory();
    let (value, began) = ("x".repeat(64 << 10), Instant::now());
    for _ in 0..400 {
        store.put("k", &value).await.unwrap();
    }
    println!(
        "400 writes of 64 KiB in {:?} under 20 watches that are not read; {before_mib} MiB before, {} after",
        began.elapsed(),
        memory()
    );
    // 20 readers at 25 MiB each would be half a GiB.
    assert!(memory() < before_mib + 200);
    assert_eq!(cluster.report(leader, DATA).await.unwrap().term, term, "no election");
    for stream in &mut unread {
        let rejection = stream.rejection().await;
        rejection.is(Code::ResourceExhausted, "OVERLOADED");
        assert!(rejection.retry_after.is_some());
    }
    assert_eq!(metric(&cluster, leader, "flaredb_watch_cuts_total").await, 20);
    drop(unread);
    eventually(LONG_TIMEOUT, "no watch is left", async || {
        match metric(&cluster, leader, "flaredb_watch_streams").await {
            0 => Ok(()),
            open => Err(format!("{open} are")),
        }
    })
    .await;
}

/// A switch ends a stream after all earlier events. The client resumes and misses nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_switch_ends_a_watch_and_the_client_resumes() {
    let cluster = declared_meshed("strong", &[]).await;
    let client = cluster.client();
    let first = client.put(NAME, "first", "", PutOptions::default()).await.unwrap();
    let session = first.receipt.unwrap().session;
    let options = WatchOptions::default().with_session(session);
    let watch = tokio::spawn(read_until(client.watch(NAME, options), "end="));
    let stop = Arc::new(AtomicBool::new(false));
    let writer = tokio::spawn({
        let (client, stop) = (cluster.client().on_endpoint(0), stop.clone());
        async move {
            let mut written = Vec::new();
            for number in 0u64.. {
                if stop.load(Ordering::Relaxed) {
                    return written;
                }
                let (key, value) = (format!("k{number}"), number.to_string());
                written.push(format!("{key}={value}"));
                client.put(NAME, key, value, PutOptions::default()).await.unwrap();
            }
            written
        }
    });
    for (mode, state) in [(EVENTUAL, "eventual"), (STRONG, "strong"), (EVENTUAL, "eventual")] {
        // The writer is running, so the first message may already have events.
        let request = WatchRequest { namespace: NAME.to_owned(), ..Default::default() };
        let mut plain = Stream::open(&cluster, 1, request).await.unwrap();
        while plain.message().await.unwrap().events.is_empty() {}
        switch(&cluster, 0, mode).await;
        let rejection = plain.rejection().await;
        rejection.is(Code::Unavailable, "MODE_CHANGED");
        assert_eq!((rejection.meta("state"), rejection.meta("namespace")), (state, NAME));
        assert!(rejection.retry_after.is_some());
    }
    sleep(Duration::from_millis(150)).await;
    stop.store(true, Ordering::Relaxed);
    let written = writer.await.unwrap();
    let end = client.on_endpoint(0);
    end.put(NAME, "end", "", PutOptions::default()).await.unwrap();
    let events: Vec<String> = watch.await.unwrap().iter().map(shown).collect();
    let received: BTreeSet<&String> = events.iter().collect();
    let missing: Vec<_> = written.iter().filter(|write| !received.contains(write)).collect();
    assert!(missing.is_empty(), "{} of {}: {missing:?}", missing.len(), written.len());
    println!("{} writes, {} changes told", written.len(), events.len());
}

/// A watch ends at the caller's deadline, or with `NOT_READY` when its store shuts down.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_ends_at_its_deadline_or_on_shutdown() {
    let mut cluster = Cluster::start(1, &[]).await;
    let mut kv = KvClient::new(channel(cluster.addr(0)).await);
    let request = timed(WatchRequest::default(), Duration::from_millis(700));
    let mut short = Stream(kv.watch(request).await.unwrap().into_inner());
    short.rejection().await.is(Code::DeadlineExceeded, "DEADLINE_EXCEEDED");
    let (mut open, _) = Stream::begin(&cluster, 0, "").await;
    let ended = tokio::spawn(async move { open.rejection().await });
    let began = Instant::now();
    cluster.stop(0).await;
    println!("the store left within {:?}", began.elapsed());
    ended.await.unwrap().is(Code::Unavailable, "NOT_READY");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_strong_watch_leaves_a_partitioned_store_and_misses_nothing() {
    let cluster = declared_meshed("strong", &[]).await;
    let (mut direct, _) = Stream::begin(&cluster, 0, NAME).await;
    // Without discovery, the client starts at its first endpoint.
    let client = Client::new(
        ClientOptions::new(cluster.endpoints_from(0))
            .with_discover(false)
            .with_request_timeout(LONG_TIMEOUT),
    );
    let mut resumed = client.unwrap().watch(NAME, WatchOptions::default());
    resumed.next().await.unwrap().unwrap();
    assert_eq!(metric(&cluster, 0, "flaredb_watch_streams").await, 2);

    cluster.mesh().isolate(0);
    cluster.leader_among(DATA, &[1, 2]).await;
    let majority = cluster.client().on_endpoint(1);
    let mut written = Vec::new();
    for number in 0..5 {
        let put = majority.put(NAME, "k", number.to_string(), PutOptions::default());
        put.await.unwrap();
        written.push(format!("k={number}"));
    }

    let ended = timeout(LONG_TIMEOUT, direct.rejection()).await;
    ended.expect("the watch stays silent").is(Code::Unavailable, "NO_QUORUM");
    let request = WatchRequest { namespace: NAME.to_owned(), ..Default::default() };
    refused(&cluster, 0, request).await.is(Code::Unavailable, "NO_QUORUM");
    let mut delivered = Vec::new();
    let read = async {
        while delivered.len() < written.len() {
            delivered.extend(resumed.next().await.unwrap().unwrap().events.iter().map(shown));
        }
    };
    timeout(LONG_TIMEOUT, read).await.unwrap();
    assert_eq!(delivered, written);
}
