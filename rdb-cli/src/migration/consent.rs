//! Finds what a copy would destroy, and refuses it without `--yes`. Writes nothing.

use super::copier::Copier;
use super::digest::ONLY_IN_TARGET;
use super::keys;
use super::ledger::Tally;
use super::losses::is_most;
use super::side::Pair;
use super::spool::KeyList;
use super::table::Id;
use crate::exit::Error;
use crate::text;
use rdb_proto::migrations::Migration;
use rdb_proto::migrations::migration::State;
use rdb_status::text::utc;

const NAMED_KEYS: usize = 10;

fn refusal(why: &str) -> Error {
    Error::Usage(format!("{why}. If you intend that, add --yes. Nothing was changed"))
}

impl Copier {
    /// Fails if the application may be using the target, judging by an earlier follower of the same database and namespace.
    pub(super) fn check_rerun(&mut self, pair: &Pair, earlier: &Migration) -> Result<(), Error> {
        let (what, time) = (earlier.describe(), utc(earlier.renewed_at_ms));
        let (is_repeat, state) = (earlier.is_export != self.options.is_import, earlier.state());
        let (event, since_ms) = match (is_repeat, state) {
            (false, State::CutOver) => return Ok(()),
            (true, State::CutOver) => ("completed its cutover", 0),
            (_, State::TakenOver) => ("stopped at another client's write", 0),
            (false, _) => ("ended without a cutover", 0),
            // One that was killed may have written for as long as its lease allowed.
            (true, State::Running) => {
                ("was last seen", earlier.renewed_at_ms + Migration::LEASE_MS)
            }
            (true, _) => ("ended", earlier.renewed_at_ms + 1),
        };
        let refuse = |data: &str| {
            Err(refusal(&format!(
                "{what} {event} at {time}. The application may be using the target, and this would replace {data}"
            )))
        };
        let mut at_risk = KeyList::default();
        self.target.side.list(pair, &mut |key, written_ms| {
            if written_ms >= since_ms {
                at_risk.push(&key, &[])
            }
        })?;
        if is_repeat && since_ms == 0 && at_risk.count > 0 {
            return refuse(&format!("its data ({})", keys(at_risk.count)));
        }
        for page in at_risk.pages() {
            let mut differences = self.compare_keys(&pair.for_reading(), &page?.0)?;
            differences.retain(|(_, why)| self.options.mode.delete || why != ONLY_IN_TARGET);
            if let Some((key, _)) = differences.iter().min() {
                return refuse(&format!(
                    "keys that may be newer there, such as {:.200}",
                    text::cell(key)
                ));
            }
        }
        Ok(())
    }

    /// Lists the source's keys, and returns how many of the target's will be deleted. `is_wiped` makes even a few a loss.
    pub(super) fn survey(&mut self, at: usize, is_wiped: bool) -> Result<u64, Error> {
        let (database, mut total) = (&mut self.databases[at], 0);
        if database.ledger.is_empty() {
            return Ok(0);
        }
        database.ledger.begin_survey();
        self.source.list(&database.pair, &mut |key, _| {
            total += 1;
            database.ledger.note_in_source(Id::of(&key));
        })?;
        let Tally { shared, surplus, protected } = database.ledger.tally(self.target.host.now_ms());
        let (Pair { database: number, namespace, .. }, is_start) =
            (&database.pair, !self.status.lock().is_writing);
        let place = format!("database {number} (namespace {namespace})");
        // Locks and jobs that came and went have been replaced by others.
        let unnoticed = surplus.saturating_sub(database.losses.held.len() as u64);
        let is_loss = match is_start || is_wiped {
            true => is_most(surplus, shared, total),
            false => database.losses.is_loss(unnoticed, total),
        };
        if is_loss && !self.options.accepts_loss() {
            return Err(match is_start {
                true => refusal(&format!(
                    "the source has {} in {place}, so --delete would remove {surplus} of the target's {}",
                    keys(total),
                    keys(surplus + shared)
                )),
                false => database.loss(surplus, total),
            });
        }
        if surplus > 0 {
            self.status.lock().note(&format!(
                "{} that only the target has will be deleted from {place}",
                keys(surplus)
            ));
        }
        if protected > 0 && is_start {
            let mut names = Vec::new();
            self.target.side.list(&database.pair, &mut |key, _| {
                if names.len() < NAMED_KEYS && !database.ledger.is_in_source(Id::of(&key)) {
                    names.push(format!("{:.100}", text::cell(&key)));
                }
            })?;
            names.extend((protected > NAMED_KEYS as u64).then(|| "...".to_owned()));
            let extra =
                format!("only the target has {} in {place}: {}", keys(protected), names.join(", "));
            match self.options.mode.merge {
                true => self.status.lock().note(&extra),
                false => self.status.lock().predict_failure(&format!(
                    "{extra}. Delete them now, or give --delete, or --merge to accept them"
                )),
            }
        }
        Ok(surplus)
    }
}
