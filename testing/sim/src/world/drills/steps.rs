//! A second client writes halfway through an eventual command that is applied in steps.

use super::World;
use crate::client::CALL_TIMEOUT;
use crate::workload::jobs::{numbers_of, run};
use futures::future::join;
use rdb_types::Mode;
use std::time::Duration;
use tokio::time::sleep;

const KEEPS: &str = "a large command keeps a later write";
/// A large command, the write, and a read that must give 7.
const RACES: [[&str; 3]; 2] = [
    ["ZREMRANGEBYSCORE {k}a 0 1", "ZADD {k}a 7 49", "ZSCORE {k}a 49"],
    ["RENAME {k}a {k}b", "SET {k}b 7", "GET {k}b"],
];

impl World {
    pub(super) async fn write_between_steps(&mut self) -> Option<()> {
        let (name, net) = ("stepped", self.client_net.clone());
        self.create_unsharded(name, Mode::Eventual).await?;
        self.settle_map().await?;
        let store = self.pick(&self.holders(name)?.0);
        let members = String::from_iter((10..90).map(|it| format!(" {} {it}", it / 25)));
        for [large, write, read] in RACES {
            self.run_job(name, store, &format!("ZADD {{k}}a{members}")).await?;
            let call = async |job, after_ms| {
                sleep(Duration::from_millis(after_ms)).await;
                net.call(store, CALL_TIMEOUT * 2, run(name, job)).await
            };
            let (Ok(_), Ok(_)) = self.during(join(call(large, 0), call(write, 30))).await? else {
                break;
            };
            let found = self.run_job(name, store, read).await?;
            self.expect(
                KEEPS,
                numbers_of(&found) == Ok(vec![vec![7]]),
                format!("{write} during {large} leaves {found:?}"),
            )?;
            self.counts.add("writes during large commands");
        }
        Some(())
    }
}
