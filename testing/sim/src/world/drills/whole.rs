//! A store crashes, or an operator switches, during eventual commands that write several keys.

use super::World;
use crate::client::CALL_TIMEOUT;
use crate::disk::Point;
use crate::invariants::liveness;
use crate::operator::eventually;
use crate::workload::jobs::run;
use futures::future::join;
use rdb_redis::reply::Reply;
use rdb_types::Mode;
use tokio::time::Instant;

const WHOLE: &str = "an eventual command applies whole or not at all";
const GAP: &str = "a switch finds a gap between commands";
/// A command, and the sizes of the keys `a`, `b` and `c` after it. They are 40, 1 and 0 before.
const COMMANDS: [(&str, [i64; 3]); 4] = [
    ("RENAME {k}a {k}b", [0, 40, 0]),
    ("ZREMRANGEBYSCORE {k}a 10 44", [5, 1, 0]),
    ("DEL {k}a {k}b", [0, 0, 0]),
    ("ZREM {k}a 10; ZADD {k}b 2 new; MSET {k}c 123 {k}d 1", [39, 2, 3]),
];

impl World {
    /// The power fails at one of the first groups that the store writes after it has received the command.
    pub(super) async fn crash_during_commands(&mut self) -> Option<()> {
        let (name, net, seed) = ("crashed", self.client_net.clone(), self.options.seed as usize);
        self.create_unsharded(name, Mode::Eventual).await?;
        self.settle_map().await?;
        let members = String::from_iter((10..50).map(|it| format!(" {it} {it}")));
        let reset = format!("DEL {{k}}a {{k}}b {{k}}c; ZADD {{k}}a{members}; ZADD {{k}}b 1 old");
        for (at, (command, after)) in COMMANDS.into_iter().enumerate() {
            let store = self.pick(&self.holders(name)?.0);
            self.run_job(name, store, &reset).await?;
            let stop_at = (Point::ALL[(seed + at) % 4], (seed / 4 + at) as u32 % 3);
            self.stores[&store].disk.configure(|it| it.stop_at = Some(stop_at));
            let reply = self.during(net.call(store, CALL_TIMEOUT, run(name, command))).await?;
            self.heal().await;
            self.settle_map().await?;
            let found = self.run_job(name, store, "ZCARD {k}a; ZCARD {k}b; STRLEN {k}c").await?;
            let is = |sizes: [i64; 3]| found == sizes.map(Reply::Integer);
            let is_whole = match &reply {
                Ok(_) => is(after),
                Err(error) => is([40, 1, 0]) || (error.maybe_applied && is(after)),
            };
            self.expect(WHOLE, is_whole, format!("{command} gave {reply:?}, and left {found:?}"))?;
            if reply.is_err() {
                self.counts.add("crashes during eventual commands");
            }
        }
        Some(())
    }

    pub(super) async fn switch_among_renames(&mut self) -> Option<()> {
        let (name, net, operator) = ("renamed", self.client_net.clone(), self.operator.clone());
        self.create_unsharded(name, Mode::Eventual).await?;
        self.settle_map().await?;
        let store = self.pick(&self.holders(name)?.0);
        let members = String::from_iter((10..50).map(|it| format!(" {it}")));
        self.run_job(name, store, &format!("SADD {{k}}a{members}")).await?;
        let is_strong = || {
            operator
                .tables()
                .namespace(name)
                .is_some_and(|it| it.mode() == rdb_proto::kv::Mode::Strong)
        };
        let renames = async {
            let give_up = Instant::now() + liveness::WITHIN;
            for job in ["RENAME {k}a {k}b", "RENAME {k}b {k}a"].into_iter().cycle() {
                if is_strong() || Instant::now() > give_up {
                    break;
                }
                drop(net.call(store, CALL_TIMEOUT * 2, run(name, job)).await);
            }
        };
        let switch = eventually(liveness::WITHIN, || operator.switch_to(name, Mode::Strong, None));
        let ((), asked) = self.during(join(renames, switch)).await?;
        self.expect(GAP, is_strong(), format!("the switch has not ended: {asked:?}"))?;
        let found = self.run_job(name, store, "SCARD {k}a; SCARD {k}b").await?;
        let is_whole = [[40, 0], [0, 40]].iter().any(|it| found == it.map(Reply::Integer));
        self.expect(WHOLE, is_whole, format!("the two sets have {found:?} members"))
    }
}
