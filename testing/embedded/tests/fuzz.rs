//! Feeds mutated input to our decoders. The backup decoder's test is beside it, in `rdb-cli`.

use bytes::Bytes;
use rdb_storage::rocks::wal_check;
use rdb_storage::{Engine, Family, RocksEngine, RocksOptions, WriteBatch};
use rdb_testkit::fuzz::fuzz;
use rdb_types::{
    Epoch, Grant, Keys, Level, NamespaceId, Record, RegionId, SessionToken, StoreId, Timestamp,
    VersionVector,
};

#[test]
fn fuzz_session_tokens() {
    let bare = SessionToken::new(RegionId(2), NamespaceId(7), Epoch(300));
    let vector: VersionVector = [(1, 5), (700, 1 << 40)]
        .map(|(id, at)| (StoreId::new(id).unwrap(), at))
        .into_iter()
        .collect();
    let full = bare
        .clone()
        .issued_by(rdb_types::ClusterTag::of("cluster"))
        .at_revision(9)
        .with_writes(Epoch(4), &vector);
    fuzz(&[bare.encode().into(), full.encode().into()], |bytes| {
        let _ = rdb_region::session::decode(bytes);
        let token = SessionToken::decode(bytes)?;
        assert_eq!(SessionToken::decode(&token.encode()), Some(token));
        Some(())
    });
}

/// A connection yields the same messages however its bytes are divided, and always ends with its input.
#[test]
fn fuzz_frames_between_stores() {
    use futures::FutureExt;
    use prost::Message;
    use rdb_proto::raft::{AppendRequest, Entry, Hello, PeerRequest, peer_request::Body};
    use rdb_raft::transport::tcp::frames::{Frames, PREFACE};

    let read = |buffered: &[u8], rest: &[u8]| {
        let io = tokio::io::join(std::io::Cursor::new(rest.to_vec()), tokio::io::sink());
        let messages = async {
            let mut frames = Frames::open(Box::new(io), buffered.into(), None::<&()>).await.ok()?;
            let mut messages: Vec<PeerRequest> = Vec::new();
            loop {
                match std::future::poll_fn(|context| frames.poll_message(context)).await {
                    Ok(message) => messages.push(message),
                    Err(error) => return Some((messages, error.kind())),
                }
            }
        };
        messages.now_or_never().expect("it waits for no more input")
    };
    let append = AppendRequest { entries: vec![Entry::default(); 3], ..Default::default() };
    let mut seed = PREFACE.to_vec();
    for body in [Some(Body::Hello(Hello::default())), None, Some(Body::Append(append))] {
        let message = PeerRequest { body, ..Default::default() }.encode_to_vec();
        seed.extend((message.len() as u32).to_be_bytes().into_iter().chain(message));
    }
    fuzz(&[seed], |bytes| {
        let (whole, (buffered, rest)) = (read(&[], bytes), bytes.split_at(bytes.len() / 2));
        assert_eq!(read(buffered, rest), whole);
        whole.filter(|(_, end)| *end == std::io::ErrorKind::UnexpectedEof).map(drop)
    });
}

#[test]
fn fuzz_records() {
    let live = Record {
        timestamp: Timestamp(1 << 50),
        origin_sequence: 77,
        epoch: Epoch(3),
        expires_at_ms: 1 << 41,
        value: "value".into(),
        ..Record::default()
    };
    let dead = Record { tombstone: true, revision: 9, create_revision: 8, ..Record::default() };
    fuzz(&[live.encode().into(), dead.encode().into()], |bytes| {
        let record = Record::decode(Bytes::copy_from_slice(bytes)).ok()?;
        assert_eq!(Record::decode(record.encode()).ok(), Some(record));
        Some(())
    });
}

#[test]
fn fuzz_grants() {
    let seeds = ["root", "monitor", "read:*", "write:shop/a/b", "admin:a.b-c/é"].map(Vec::from);
    fuzz(&seeds, |bytes| {
        let text = String::from_utf8_lossy(bytes);
        let grant: Grant = text.parse().ok()?;
        assert_eq!(grant.to_string().parse(), Ok(grant.clone()));
        let is_unlimited = grant.allows(Level::Read, "unnamed", Keys::Prefix(&[]));
        assert_eq!(
            is_unlimited,
            text.eq_ignore_ascii_case("root")
                || text.split_once(':').is_some_and(|(_, scope)| scope == "*")
        );
        Some(())
    });
}

#[test]
fn fuzz_the_wal_check() {
    let (source, dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let engine = RocksEngine::open(source.path(), RocksOptions::default()).unwrap();
    let mut seeds = Vec::new();
    // The second log crosses a block boundary.
    for size in [20, 33_000] {
        for number in 0..3 {
            let mut batch = WriteBatch::new();
            batch.put(
                Family::Data,
                Bytes::from(vec![number]),
                vec![number; if number == 1 { size } else { 20 }],
            );
            engine.write(&batch).unwrap();
        }
        engine.sync().unwrap();
        let files = source.path().read_dir().unwrap().map(|file| file.unwrap().path());
        let log =
            files.filter(|path| path.extension().is_some_and(|it| it == "log")).max().unwrap();
        seeds.push(std::fs::read(log).unwrap());
    }
    let log = std::fs::File::create(dir.path().join("000004.log")).unwrap();
    fuzz(&seeds, |bytes| {
        std::os::unix::fs::FileExt::write_all_at(&log, bytes, 0).unwrap();
        log.set_len(bytes.len() as u64).unwrap();
        let (quick, full) = (
            wal_check::check_directory(dir.path()),
            wal_check::locate_corruption(dir.path()).unwrap(),
        );
        assert!(quick.is_ok() || full.is_some(), "the full check misses {quick:?}");
        assert!(
            full.is_none() || !seeds.iter().any(|seed| seed.starts_with(bytes)),
            "a torn tail is no corruption"
        );
        full.is_none().then_some(())
    });
}
