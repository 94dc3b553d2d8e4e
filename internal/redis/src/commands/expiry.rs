//! Commands that read and change expiry times.

use crate::args::{integer, word};
use crate::changes::Needs;
use crate::db::Db;
use crate::reply::{Outcome, Reply, err};
use bytes::Bytes;
use rdb_types::Expiry;
use rdb_types::namespace::MAX_TTL_MS;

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

    fn of(command: &str) -> Unit {
        Unit::named(command).unwrap_or_else(|| unreachable!("{command} has a unit"))
    }

    fn expiry(self, amount: i64, command: &str, now_ms: i64) -> Outcome<Expiry> {
        let Some(ms) = amount.checked_mul(self.milliseconds) else {
            return invalid(command);
        };
        match now_ms.checked_add(ms) {
            _ if self.is_absolute => Ok(Expiry::At(ms)),
            Some(_) if (1..=MAX_TTL_MS).contains(&ms) => Ok(Expiry::After(ms)),
            Some(at_ms) => Ok(Expiry::At(at_ms)),
            None => invalid(command),
        }
    }

    /// Parses the expiry of a command that stores a value.
    pub(crate) fn positive(self, amount: &[u8], command: &str, now_ms: i64) -> Outcome<Expiry> {
        match integer(amount)? {
            ..=0 => invalid(command),
            amount => self.expiry(amount, command, now_ms),
        }
    }
}

fn invalid<T>(command: &str) -> Outcome<T> {
    err(format_args!("invalid expire time in '{command}' command"))
}

pub(crate) fn expire(db: &mut Db, args: &[Bytes]) -> Outcome {
    let mut given = [false; 4];
    for option in &args[3..] {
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
    let name = word(&args[0]);
    let expiry = Unit::of(&name).expiry(integer(&args[2])?, &name, db.now_ms)?;
    if given.contains(&true) {
        db.require(Needs::Atomics)?;
    }
    let Some(old) = db.get_any(&args[1])? else {
        return Ok(false.into());
    };
    let (before, after) = (db.expires_at(old.expiry), db.expires_at(expiry));
    let is_skipped = match before {
        None => xx || gt,
        Some(_) => nx || (gt && after <= before) || (lt && after >= before),
    };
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
    let Unit { milliseconds, is_absolute } = Unit::of(&word(&args[0]));
    Ok(Reply::Integer(match db.get_any(&args[1])?.map(|value| db.expires_at(value.expiry)) {
        None => -2,
        Some(None) => -1,
        Some(Some(at_ms)) => {
            let ms = if is_absolute { at_ms } else { (at_ms - db.now_ms).max(0) };
            ms.saturating_add(milliseconds / 2) / milliseconds
        }
    }))
}
