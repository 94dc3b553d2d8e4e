//! A counter, a lock and a shopping cart with the `redis` crate. Usage: `shop redis://HOST:PORT`

use redis::{Commands, Connection, RedisResult};
use std::error::Error;
use std::io::Write;

/// Deletes a lock only for its owner: it may have expired and been acquired by another client.
const RELEASE: &str =
    "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end return 0";

fn main() -> Result<(), Box<dyn Error>> {
    let url = std::env::args().nth(1);
    run(&url.ok_or("usage: shop redis://HOST:PORT")?, &mut std::io::stdout())
}

pub(crate) fn run(url: &str, out: &mut impl Write) -> Result<(), Box<dyn Error>> {
    let client = redis::Client::open(url)?;

    // Database 0 is strong: a quorum has each acknowledged write, so counters and locks survive a
    // failover.
    let mut strong = client.get_connection()?;
    let order: i64 = strong.incr("orders", 1)?;
    writeln!(out, "order number: {order}")?;

    let lock = "lock:checkout";
    let token = acquire(&mut strong, lock)?.ok_or("another checkout is in progress")?;
    let rival = acquire(&mut strong, lock)?.map_or("rejected", |_| "acquired");
    writeln!(out, "second lock attempt: {rival}")?;
    redis::cmd("EVAL").arg((RELEASE, 1, lock, token)).exec(&mut strong)?;

    // Database 1 is eventual: every store accepts writes, even during a partition. The last write
    // to a key wins, so each item has its own key.
    let mut cart = client.get_connection()?;
    redis::cmd("SELECT").arg(1).exec(&mut cart)?;
    let () = cart.mset(&[("alice:apples", 3), ("alice:pears", 2)])?;
    let mut keys: Vec<String> = cart.scan_match("alice:*")?.collect::<RedisResult<_>>()?;
    keys.sort();
    for key in keys {
        let quantity: u32 = cart.get(&key)?;
        writeln!(out, "cart: {key} = {quantity}")?;
    }
    Ok(())
}

/// Returns the owner's token, or `None` if the lock is held.
fn acquire(connection: &mut Connection, name: &str) -> RedisResult<Option<String>> {
    let token = rand::random::<u128>().to_string();
    let is_acquired: bool =
        redis::cmd("SET").arg((name, &token, "NX", "EX", 30)).query(connection)?;
    Ok(is_acquired.then_some(token))
}
