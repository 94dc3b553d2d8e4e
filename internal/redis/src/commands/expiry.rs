//! Commands that read and change expiry times.

use crate::Now;
use crate::args::{integer, word};
use crate::changes::Needs;
use crate::db::Db;
use crate::reply::{Outcome, Reply, err};
use bytes::Bytes;
use rdb_types::namespace::MAX_TTL_MS;
use rdb_types::{Deadline, Expiry};

/// The time unit of a command or option, and whether its times are absolute.
#[derive(Clone, Copy)]
pub(crate) struct Unit {
    milliseconds: i64,
    is_absolute: bool,
}

impl Unit {
    pub(crate) fn named(name: &str) -> Option<Unit> {
        let (milliseconds, is_absolute) = match name {
            "ex" | "setex" | "expire" | "ttl" => (1000, false),
            "px" | "psetex" | "pexpire" | "pttl" => (1, false),
            "exat" | "expireat" | "expiretime" => (1000, true),
            "pxat" | "pexpireat" | "pexpiretime" => (1, true),
            _ => return None,
        };
        Some(Unit { milliseconds, is_absolute })
    }

    pub(super) fn of(command: &str) -> Unit {
        Unit::named(command).unwrap_or_else(|| unreachable!("{command} has a unit"))
    }

    fn expiry(self, amount: i64, command: &str, now: Now) -> Outcome<Expiry> {
        let Some(ms) = amount.checked_mul(self.milliseconds) else {
            return invalid(command);
        };
        match now.ms.checked_add(ms) {
            _ if self.is_absolute => Ok(Expiry::At(now.date(ms))),
            Some(_) if (1..=MAX_TTL_MS).contains(&ms) => Ok(Expiry::After(ms)),
            Some(at_ms) => Ok(Expiry::At(Deadline::at(at_ms.max(1).unsigned_abs()))),
            None => invalid(command),
        }
    }

    /// Parses the deadline of a field. It is never [`Deadline::NEVER`].
    pub(super) fn deadline(self, amount: &[u8], command: &str, now: Now) -> Outcome<Deadline> {
        let ms = integer(amount)?.checked_mul(self.milliseconds).filter(|ms| *ms >= 0);
        let deadline = ms.and_then(|ms| match self.is_absolute {
            true => Some(now.date(ms)),
            false => ms.checked_add(now.ms).map(|at_ms| Deadline::at(at_ms.unsigned_abs().max(1))),
        });
        deadline.map_or_else(|| invalid(command), Ok)
    }

    /// A deadline, or the time until it, rounded to this unit.
    pub(super) fn show(self, at_ms: i64, now: Now) -> i64 {
        let ms = match self.is_absolute {
            true => now.lead.back().signed(at_ms),
            false => (at_ms - now.ms).max(0),
        };
        ms.saturating_add(self.milliseconds / 2) / self.milliseconds
    }

    /// Parses the expiry of a command that stores a value.
    pub(crate) fn positive(self, amount: &[u8], command: &str, now: Now) -> Outcome<Expiry> {
        match integer(amount)? {
            ..=0 => invalid(command),
            amount => self.expiry(amount, command, now),
        }
    }
}

fn invalid<T>(command: &str) -> Outcome<T> {
    err(format_args!("invalid expire time in '{command}' command"))
}

/// Whether `NX`, `XX`, `GT` and `LT` were given.
#[derive(Clone, Copy, Default, PartialEq)]
pub(super) struct Condition([bool; 4]);

impl Condition {
    pub(super) fn parse(options: &[Bytes]) -> Outcome<Condition> {
        let mut given = [false; 4];
        for option in options {
            match ["nx", "xx", "gt", "lt"].iter().position(|name| *name == word(option)) {
                Some(at) => given[at] = true,
                None => {
                    return err(format_args!(
                        "Unsupported option {}",
                        String::from_utf8_lossy(&option[..option.len().min(128)])
                    ));
                }
            }
        }
        let [nx, xx, gt, lt] = given;
        if nx && (xx || gt || lt) {
            return err("NX and XX, GT or LT options at the same time are not compatible");
        }
        if gt && lt {
            return err("GT and LT options at the same time are not compatible");
        }
        Ok(Condition(given))
    }

    /// Whether it prevents this change of a deadline.
    pub(super) fn skips<T: PartialOrd>(self, before: Option<T>, after: Option<T>) -> bool {
        let [nx, xx, gt, lt] = self.0;
        match before {
            None => xx || gt,
            Some(_) => nx || (gt && after <= before) || (lt && after >= before),
        }
    }
}

pub(crate) fn expire(db: &mut Db, args: &[Bytes]) -> Outcome {
    let condition = Condition::parse(&args[3..])?;
    let name = word(&args[0]);
    let expiry = Unit::of(&name).expiry(integer(&args[2])?, &name, db.now)?;
    if condition != Condition::default() {
        db.require(Needs::Atomics)?;
    }
    let Some(old) = db.get_any(&args[1])? else {
        return Ok(false.into());
    };
    let is_skipped = condition.skips(db.expires_at(old.expiry), db.expires_at(expiry));
    if !is_skipped {
        db.expire(&args[1], old, expiry)?;
    }
    Ok((!is_skipped).into())
}

pub(crate) fn persist(db: &mut Db, args: &[Bytes]) -> Outcome {
    let Some(old) = db.get_any(&args[1])?.filter(|old| db.expires_at(old.expiry).is_some()) else {
        return Ok(false.into());
    };
    db.expire(&args[1], old, Expiry::Never)?;
    Ok(true.into())
}

pub(crate) fn ttl(db: &mut Db, args: &[Bytes]) -> Outcome {
    Ok(Reply::Integer(match db.get_any(&args[1])?.map(|value| db.expires_at(value.expiry)) {
        None => -2,
        Some(None) => -1,
        Some(Some(at_ms)) => Unit::of(&word(&args[0])).show(at_ms, db.now),
    }))
}
