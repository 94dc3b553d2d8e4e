//! Tests where functions are stored. [`super::differential`] compares their replies with Valkey's.

use super::Redis;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_library_belongs_to_its_database_on_all_stores_and_outlasts_their_restart() {
    let mut redis = Redis::start(3, &[]).await;
    let mut cart = redis.select(0, "1").await;
    assert_eq!(cart.load_library().await, r#""lib""#);
    cart.expect(&[("FCALL put 1 k v", "-WRONGMODE"), ("FCALL get 1 k", "$-1")]).await;
    for code in [
        "redis.call('SET', 'k', 'v')",
        "while true do end",
        "x = 1",
        "(",
        "redis.register_function('a b', type)",
    ] {
        let code = format!("#!lua name=lib\nredis.register_function('f', type); {code}");
        assert!(
            cart.call(&["FUNCTION", "LOAD", "REPLACE", &code]).await.starts_with("-ERR"),
            "{code}"
        );
    }
    redis
        .connect(1)
        .await
        .expect(&[
            ("FCALL get 1 k", "-ERR Function not found"),
            ("EVAL return(redis.register_function) 0", "$-1"),
        ])
        .await;
    redis.cluster.kill_all(&[0, 1, 2]);
    redis.cluster.start_all().await.unwrap();
    redis.allow_atomics().await;
    let mut cart = redis.select(2, "1").await;
    cart.pipeline(&[("FCALL put 1 k v", "+OK"), ("FCALL_RO get 1 k", r#""v""#)]).await;
    let mut binary = redis::Client::open(format!("redis://{}/1", redis.addr(2))).unwrap();
    let payload: Vec<u8> = tokio::task::block_in_place(|| {
        redis::cmd("FUNCTION").arg("DUMP").query(&mut binary).unwrap()
    });
    let mut other = redis.connect(1).await;
    for (policy, reply) in [
        ("APPEND", "+OK"),
        ("APPEND", "-ERR Library 'lib' already"),
        ("REPLACE", "+OK"),
        ("FLUSH", "+OK"),
    ] {
        let restored =
            other.call(&[&b"FUNCTION"[..], b"RESTORE", &payload, policy.as_bytes()]).await;
        assert!(restored.starts_with(reply), "{restored}");
    }
    other
        .expect(&[("FUNCTION RESTORE junk FLUSH", "-ERR DUMP payload"), ("FCALL put 1 k v", "+OK")])
        .await;
    for name in ["a", "b", "c", "d", "e"] {
        let code = format!(
            "#!lua name={name}\nredis.register_function('{name}', type){}",
            " ".repeat(250_000)
        );
        assert_eq!(
            cart.call(&["FUNCTION", "LOAD", &code]).await.contains("may have 1 MiB"),
            name == "e"
        );
    }
}
