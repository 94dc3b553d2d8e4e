//! Finds what a copy would destroy, and refuses it without `--yes`. Writes nothing.

use super::copier::Copier;
use super::database::Database;
use super::digest::{Digests, MISSING_IN_TARGET, ONLY_IN_TARGET};
use super::keys;
use super::lease::LAST_WRITE_MS;
use super::ledger::Tally;
use super::side::{Continuity, Event, Pair};
use super::spool::KeyList;
use super::table::Id;
use crate::exit::Error;
use crate::text;
use bytes::Bytes;
use rdb_proto::migrations::Migration;
use rdb_proto::migrations::migration::State;
use rdb_status::text::utc;
use std::collections::HashSet;
use std::ops::Range;

const NAMED_KEYS: usize = 10;
const MAX_SUSPECTS: usize = 1_000_000;

pub(crate) fn needs_yes(why: &str) -> Error {
    Error::Usage(format!("{why}. If you intend that, add --yes. Nothing was changed"))
}

impl Copier {
    /// Fails if the application may be using the target, according to an earlier follower of the same database and namespace.
    pub(super) fn check_rerun(&mut self, pair: &Pair, earlier: &Migration) -> Result<(), Error> {
        let mut is_empty = self.target.side.count(pair.database, &pair.namespace)? == Some(0);
        if is_empty {
            self.target.side.list(pair, &mut |_, _| is_empty = false)?;
        }
        if is_empty {
            return Ok(());
        }
        let (what, time) = (earlier.describe(), utc(earlier.renewed_at_ms));
        let (is_repeat, state) = (earlier.is_export != self.options.is_import, earlier.state());
        let ended_ms = earlier.renewed_at_ms;
        // Only the cluster knows when a key was written. As the target it has newer keys to lose, and as the source its older keys
        // can differ only through a write to the target.
        let suspect_ms = |checkpoint_ms: u64| {
            Some(if self.options.is_import {
                checkpoint_ms + 1..u64::MAX
            } else {
                0..checkpoint_ms
            })
        };
        let checkpoint_ms = match earlier.checkpoint_age_ms {
            None | Some(..LAST_WRITE_MS) if self.options.is_import && state == State::Running => {
                ended_ms + LAST_WRITE_MS
            }
            Some(age_ms) => ended_ms.saturating_sub(age_ms),
            None if self.options.is_import => earlier.started_at_ms,
            None => 0,
        };
        let (event, times) = match (is_repeat, state) {
            (false, State::CutOver) => ("completed its cutover", suspect_ms(ended_ms)),
            (true, State::CutOver) => ("completed its cutover", None),
            (_, State::TakenOver) => ("stopped at another client's write", None),
            (_, State::SourceLost) => {
                ("may have made the only copy of its source, and ended", None)
            }
            (false, _) => ("ended without a cutover", None),
            (true, _) if earlier.has_foreign_keys && self.options.mode.delete => {
                ("has seen another client create keys, and ended", None)
            }
            (true, _) => ("was last seen", suspect_ms(checkpoint_ms)),
        };
        let refuse = |data: &str| {
            Err(needs_yes(&format!("{what} {event} at {time}. This command would replace {data}")))
        };
        let mut at_risk = KeyList::default();
        self.list_suspects(pair, &times, &mut |key| at_risk.push(&key, &[]))?;
        if is_repeat && matches!(state, State::CutOver | State::TakenOver) && at_risk.count > 0 {
            return refuse(&format!(
                "the target's data ({}), which the application may be using",
                keys(at_risk.count)
            ));
        }
        let mut differing = HashSet::new();
        for page in at_risk.pages() {
            let differences = self.compare_keys(&pair.for_reading(), &page?.0)?.into_iter();
            let is_replaced = |why: &str| {
                why != MISSING_IN_TARGET && (self.options.mode.delete || why != ONLY_IN_TARGET)
            };
            differing.extend(
                differences.filter(|(_, why)| is_replaced(why)).map(|(key, _)| Id::of(&key)),
            );
            if differing.len() >= MAX_SUSPECTS {
                break;
            }
        }
        // The source may have changed them since they were listed.
        let mut confirmed = None;
        if !differing.is_empty() {
            self.list_suspects(pair, &times, &mut |key| {
                if differing.contains(&Id::of(&key)) {
                    confirmed.get_or_insert(key);
                }
            })?;
        }
        confirmed.map_or(Ok(()), |key| {
            refuse(&format!(
                "values that only the target has, such as that of {:.200}",
                text::cell(&key)
            ))
        })
    }

    /// Visits the cluster's keys that were last written at these Unix times, or else all keys of the target.
    fn list_suspects(
        &mut self,
        pair: &Pair,
        times: &Option<Range<u64>>,
        visit: &mut dyn FnMut(Bytes),
    ) -> Result<(), Error> {
        let side = if times.is_some() && !self.options.is_import {
            &mut self.source
        } else {
            &mut self.target.side
        };
        side.list(pair, &mut |key, written_ms| {
            if times.as_ref().is_none_or(|it| it.contains(&written_ms)) {
                visit(key);
            }
        })
    }

    /// Goes through the source's keys. If it `compares` their values, it returns one that differs from the target's.
    fn visit_source(&mut self, at: usize, compares: bool) -> Result<Option<Bytes>, Error> {
        let (Database { pair, ledger, .. }, mut found, mut changed) =
            (&mut self.databases[at], Digests::default(), None);
        ledger.begin_survey();
        if !compares {
            return self
                .source
                .list(pair, &mut |key, _| ledger.note_in_source(Id::of(&key)))
                .map(|()| None);
        }
        self.source.read_all(pair, &mut |event| {
            if !matches!(event, Event::Gone(_)) && found.add(event) {
                for (key, value) in found.0.drain() {
                    let id = Id::of(&key);
                    ledger.note_in_source(id);
                    if ledger.knows(id)
                        && value.is_ok_and(|it| !ledger.has_contents(id, &it.fingerprint()))
                    {
                        changed.get_or_insert(key);
                    }
                }
            }
            Ok(())
        })?;
        Ok(changed)
    }

    /// Fails if a copy of everything would destroy what the user has not given up.
    pub(super) fn survey(&mut self, at: usize) -> Result<(), Error> {
        if self.databases[at].ledger.is_empty() {
            return Ok(());
        }
        let (options, is_start) = (self.options.clone(), !self.status.lock().is_writing);
        let may_be_older = !is_start && self.gap >= Continuity::Replaced;
        let keeps_values = is_start && options.mode.follow && !options.may_replace();
        let changed = self.visit_source(at, may_be_older || keeps_values)?;
        let database = &mut self.databases[at];
        let Tally { shared, surplus, protected } = database.ledger.tally(self.target.host.now_ms());
        let (database, Pair { database: number, namespace, .. }) = (&*database, &database.pair);
        let place = format!("database {number} (namespace {namespace})");
        if may_be_older && (surplus > 0 || changed.is_some()) {
            return Err(self.target.loss(&database.pair, &database.ledger));
        } else if let Some(key) = changed {
            return Err(Error::Usage(format!(
                "the target has other values in {place}, such as that of {:.200}. To replace them, as after an interrupted --follow, add --overwrite, or --delete --yes to remove the keys that the source lacks too. Nothing was changed",
                text::cell(&key)
            )));
        } else if is_start && surplus > 0 && !options.yes && !(database.is_way_back && shared > 0) {
            return Err(needs_yes(&format!(
                "--delete would remove {surplus} of the target's {} in {place}",
                keys(surplus + shared)
            )));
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
        Ok(())
    }
}
