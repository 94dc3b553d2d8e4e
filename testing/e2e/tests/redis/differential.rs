//! Compares a store with Valkey, with the cases of `rdb-cases`. This adds `WATCH`, `DISCARD` and pipelines, and an
//! eventual namespace.

use super::Redis;
use rdb_cases::{Connection, Plan, Target};
use rdb_e2e::cluster::START;
use rdb_e2e::process::server;
use rdb_e2e::resp::Resp;
use rdb_e2e::tool::find_tool;
use rdb_e2e::wait::eventually;
use rdb_testkit::node::Node;
use std::net::SocketAddr;

/// Writes of every kind, with some that change nothing.
const WRITES: &str = "SET s 1; SET s 2 EX 999; SET s 3 NX; SET s 3 KEEPTTL; SETEX s 999 4; GETSET s 5; SETNX n 1; INCR s; DECRBY s 2; \
    INCRBYFLOAT s 1; APPEND s x; SETRANGE s 0 y; SETBIT s 99 1; BITFIELD s SET u8 0 7; BITOP NOT n s; BITOP AND n no; GETEX s EX 999; \
    GETEX s PERSIST; PEXPIRE s 999999; PERSIST s; PERSIST s; MSET z 1 a 2; RENAME z b; COPY b c; GETDEL b; DEL c no a; UNLINK s; DEL s; \
    MSETEX 2 a 1 ex 2; MSETEX 2 b 1 c 2 NX EX 999; DELIFEQ ex 1; DELIFEQ ex 2; EXPIRE a -1; SET b 1 PXAT 1; GETEX c EXAT 1; SET no 1 PXAT 1; \
    PFADD p a; PFADD p a; PFMERGE q p; HSET h f 1; HMSET h g 1; HSETNX h g 2; HINCRBY h f 1; HINCRBYFLOAT h f 1; HDEL h no; HDEL h f g; \
    RPUSH l a b c d e f g h i; LPUSHX l a; LPOP l; BRPOP l 0; LSET l 0 x; LINSERT l AFTER x y; LREM l 0 y; LTRIM l 1 -1; LMOVE l l LEFT RIGHT; \
    RPOPLPUSH l m; BLMOVE m l LEFT LEFT 0; LMPOP 2 no l RIGHT COUNT 99; SADD e a b c; SADD e a; SREM e a; SMOVE e f b; \
    SUNIONSTORE g e f; SDIFFSTORE g g e; SINTERSTORE g e f; SPOP e; ZADD z 1 a 2 b 3 c 4 d 5 e 6 f 7 g 8 h; ZADD z 1 a; ZINCRBY z 9 a; \
    ZREM z a; ZPOPMIN z; BZPOPMAX z 0; ZMPOP 1 z MIN; ZUNIONSTORE y 1 z; ZINTERSTORE y 1 z; ZRANGESTORE y z 0 0; ZDIFFSTORE y 2 z z; \
    ZREMRANGEBYRANK z 0 0; ZREMRANGEBYSCORE z 0 9; XADD x 1 f v; XADD x MAXLEN 1 2 f v; XADD x 3 f v; XGROUP CREATE x g 0; \
    XREADGROUP GROUP g c STREAMS x >; XCLAIM x g d 0 2; XACK x g 2; XGROUP CREATECONSUMER x g e; XGROUP DELCONSUMER x g e; XGROUP SETID x g 0; \
    XGROUP DESTROY x g; XDEL x 2; XTRIM x MAXLEN 0; XSETID x 9; EVAL redis.call('SET','v',1)redis.call('DEL','v') 0; DEL p q f x; \
    GEOADD g 1 2 a; GEORADIUS g 1 2 9 m STORE y; GEOSEARCHSTORE y g FROMMEMBER a BYRADIUS 1 m; SORT g ALPHA STORE l; DEL g y l; SET last v";

/// The messages that [`WRITES`] cause, first one by one and then as a transaction.
async fn keyspace_events(addr: SocketAddr) -> Vec<String> {
    let (mut writer, mut listener, mut heard) =
        (Resp::connect(addr).await, Resp::connect(addr).await, Vec::new());
    writer.expect(&[("CONFIG SET notify-keyspace-events KEA", "+OK")]).await;
    listener.expect(&[("PSUBSCRIBE *", "[")]).await;
    for command in format!("{WRITES}; MULTI; {WRITES}; EXEC; DEL last").split("; ") {
        assert!(!writer.run(command).await.starts_with('-'), "{command}");
    }
    while !heard.last().is_some_and(|it: &String| it.ends_with(r#"del", "last"]"#)) {
        heard.push(listener.reply().await);
    }
    heard
}

/// The replies to a pipeline that turns them off and on.
async fn muted_replies(addr: SocketAddr) -> Vec<String> {
    let commands = "CLIENT REPLY OFF; INCR muted; HGET muted f; CLIENT REPLY SKIP; INCR muted; INCR muted; SUBSCRIBE a b; UNSUBSCRIBE a b; \
        CLIENT REPLY ON; CLIENT REPLY SKIP; INCR muted; INCR muted; CLIENT REPLY SKIP; BLPOP none 0.01; CLIENT REPLY x; CLIENT REPLY SKIP; \
        CLIENT REPLY ON; CLIENT REPLY OFF; MULTI; INCR muted; EXEC; RESET; GETDEL muted; QUIT; ";
    let (mut client, mut replies) = (Resp::connect(addr).await, Vec::new());
    client.write(commands.replace("; ", "\r\n").as_bytes()).await;
    while replies.last().is_none_or(|it| it != "closed") {
        replies.push(client.reply().await);
    }
    replies
}

async fn function_replies(addr: SocketAddr) -> Vec<String> {
    let mut client = Resp::connect(addr).await;
    let mut replies = vec![client.load_library().await, client.load_library().await];
    let register = |name| {
        format!(
            "#!lua name=two\nredis.register_function{{function_name='{name}', callback=function(k, a) return {{k, a}} end, description='d', flags={{'no-writes'}}}}"
        )
    };
    for code in [
        "return 1",
        "#!lua\n",
        "#!js name=a\n",
        "#!lua name=a-b\n",
        "#!lua name=a x=y\n",
        "#!lua name=a\n",
        &register("put"),
        &register("old"),
        &register("echo"),
    ] {
        replies.push(client.call(&["FUNCTION", "LOAD", "REPLACE", code]).await);
    }
    let commands = "FCALL put 1 k v; FCALL_RO GET 1 k; FCALL_RO put 1 k v; FCALL old 0; FCALL echo 0; FCALL echo 1 a b c; FCALL echo 1; \
        FCALL echo -1; FCALL echo x; MULTI; FCALL no 0; FCALL put 1 k w GET; EXEC; FUNCTION STATS; FUNCTION LIST LIBRARYNAME t* WITHCODE; \
        FUNCTION DELETE lib; FUNCTION DELETE lib; FLUSHALL; FUNCTION LIST; FUNCTION FLUSH x; FUNCTION LIST x; \
        FUNCTION FLUSH SYNC; FCALL echo 0";
    for command in commands.split("; ") {
        replies.push(client.run(command).await);
    }
    replies
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replies_and_keyspace_events_match_those_of_valkey() {
    let Some(program) = find_tool("valkey-server") else { return };
    let flaredb = Redis::start(1, &[]).await;
    let mut valkey = Node::new(server(), flaredb.cluster.dir(), 1, &[]).unwrap();
    valkey.set_program(&program);
    let (port, dir) =
        (valkey.addr().port().to_string(), flaredb.cluster.dir().display().to_string());
    valkey.replace_flags(&[
        ("--port", &port),
        ("--bind", "127.0.0.1"),
        ("--dir", &dir),
        ("--save", ""),
        ("--hz", "500"),
    ]);
    valkey.launch().unwrap();
    eventually(START, "Valkey listens", async || {
        std::net::TcpStream::connect(valkey.addr()).map_err(|error| error.to_string())
    })
    .await;

    assert_eq!(muted_replies(flaredb.addr(0)).await, muted_replies(valkey.addr()).await);
    let (ours, theirs) =
        (keyspace_events(flaredb.addr(0)).await, keyspace_events(valkey.addr()).await);
    ours.windows(5).zip(theirs.windows(5)).for_each(|(ours, theirs)| assert_eq!(ours, theirs));

    assert_eq!(function_replies(flaredb.addr(0)).await, function_replies(valkey.addr()).await);

    let [mut ours, mut theirs] = [flaredb.addr(0), valkey.addr()].map(Connection::open);
    let plan = Plan { sequences: 64, has_session: true, is_eventual: false };
    tokio::task::block_in_place(|| rdb_cases::compare(&mut ours, &mut theirs, plan));

    flaredb.allow_atomics().await;
    let plan = Plan { sequences: 64, has_session: true, is_eventual: true };
    tokio::task::block_in_place(|| {
        ours.send(&[&vec![b"SELECT".to_vec(), b"1".to_vec()]]);
        rdb_cases::compare(&mut ours, &mut theirs, plan);
    });
}
