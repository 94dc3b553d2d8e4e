//! Gives the fields of a few hashes deadlines through all stores, in both modes, and renews some just as they expire.

use super::jobs::send;
use crate::client::{Client, Workload};
use crate::operator::Operator;
use parking_lot::Mutex;
use rand::RngExt;
use rand::seq::IndexedRandom;
use rdb_redis::reply::Reply;
use std::sync::Arc;

pub(crate) const FIELDS: &str = "fields";
pub(crate) const NAME: &str = "expiry removes the fields that are due, and no others";
/// Every field of the hashes with this prefix expires soon.
pub(crate) const VOLATILE_PREFIX: &str = "volatile";

/// Jobs after which replicas must agree, and have consistent rows. `K` is a key, `F` a field and `T` a short time.
const MIXED: &[&str] = &[
    "HSETEX K PX T FIELDS 1 F 1",
    "HSETEX K EX 9000T FIELDS 1 F 1",
    "HSETEX volatileK PX T FIELDS 1 F 1",
    "HSETEX K KEEPTTL FIELDS 1 F 2",
    "HPEXPIRE K T FIELDS 2 F 0",
    "HPERSIST K FIELDS 1 F",
    "HINCRBY K F 1",
    "HINCRBY K F 1 ; HPEXPIRE K T NX FIELDS 1 F",
    "HSET K F 3",
    "HDEL K F",
    "PEXPIRE K T",
    "DEL K",
    "COPY K K2 REPLACE",
    "RENAME K2 K",
    "HLEN y{1} ; HSET b{1} F 4",
    "EVAL redis.pcall('restore','K2',T,redis.call('dump','K'),'replace') 1 K",
    "GEOADD Kgeo F F F ; GEOSEARCHSTORE K2 Kgeo FROMMEMBER F BYRADIUS T km ; SORT_RO Kgeo",
];

/// The key and name of each field that was acknowledged without a deadline.
pub(crate) type Renewed = Arc<Mutex<Vec<String>>>;

pub(crate) struct Fields {
    pub(crate) renewed: Renewed,
    /// Switches the namespace.
    pub(crate) operator: Option<Operator>,
}

impl Workload for Fields {
    async fn step(&mut self, client: &mut Client) {
        if let Some(operator) = self.operator.as_ref().filter(|_| client.rng.random_ratio(1, 80)) {
            return drop(operator.switch(FIELDS, None).await);
        }
        let (key, ttl_ms) =
            (["b{1}", "y{1}"][client.rng.random_range(0..2)], client.rng.random_range(5..400_u64));
        let [first, second] =
            [client.pick_store(), client.pick_store()].map(|store| (FIELDS, store));
        if client.rng.random_ratio(1, 12) {
            let (key, field) =
                (format!("{key}kept{}", client.now_ms() / 1000), client.rng.random::<u32>());
            if send(client, first, "lease", &format!("HSETEX {key} PX {ttl_ms} FIELDS 1 {field} 0"))
                .await
                .is_ok()
            {
                client.sleep_ms(ttl_ms / 2..ttl_ms + 300).await;
                let result = send(client, second, "renew", &format!("HSET {key} {field} 1")).await;
                // A store that has not seen the lease may give the renewal an older timestamp.
                if result.is_ok_and(|it| first == second || it == [Reply::Integer(0)]) {
                    self.renewed.lock().push(format!("{key} {field}"));
                }
            }
            return;
        }
        let field = client.rng.random_range(0..4).to_string();
        let words =
            MIXED.choose(&mut client.rng).into_iter().flat_map(|job| job.split(' ')).map(|word| {
                match word {
                    _ if word.len() > 1
                        && !word.contains(|it: char| it.is_lowercase() || it.is_numeric()) =>
                    {
                        word.to_owned()
                    }
                    _ => word
                        .replace('K', key)
                        .replace('F', &field)
                        .replace('T', &ttl_ms.to_string()),
                }
            });
        drop(send(client, first, "change", &Vec::from_iter(words).join(" ")).await);
    }
}
