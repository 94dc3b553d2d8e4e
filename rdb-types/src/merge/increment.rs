//! Increments that merge by addition. Each store keeps its own total, and a value is their sum on top of the last put.
//!
//! Additions to a [sketch](crate::sketch) merge the same way, by union. A store's total is then the registers that it has raised.
//!
//! Invariant: if no increment is concurrent with another, the value is exactly the last one's result. Floating-point
//! rounding therefore shows only in sums across stores.

use super::{Assignment, WriteId};
use crate::Timestamp;
use crate::collection::{decode_score, encode_score};
use crate::counter::parse_integer;
use crate::sketch::{Sketch, is_sketch};
use bytes::Bytes;

/// How a value holds a number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Number {
    /// Decimal text, as in a string or the field of a hash.
    Text,
    /// The stored form of a sorted set's score.
    Score,
}

/// One store's total since the last put or delete that it has seen.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Increment {
    /// The timestamp of the first increment. A put or delete that is newer hides the whole total.
    pub began: Timestamp,
    /// The last increment.
    pub write: WriteId,
    /// The value that the last increment produced on its store. Of a sketch, it has only the registers that this store has raised.
    pub result: Bytes,
    pub(super) total: Amount,
    /// Identifies the other writes that `result` includes.
    pub(super) basis: u64,
}

/// The sum of an exact part and a floating-point part.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Amount {
    pub(super) integer: i128,
    pub(super) float_bits: u64,
}

impl Amount {
    /// A value that is missing or not a number counts as 0.
    fn of(value: Option<&Bytes>, number: Number) -> Amount {
        let value = value.map_or(&[][..], |value| value);
        let float = match (number, parse_integer(value)) {
            (Number::Text, Some(integer)) => return Amount::new(integer.into(), 0.0),
            (Number::Text, None) => str::from_utf8(value).ok().and_then(|text| text.parse().ok()),
            (Number::Score, _) => decode_score(value),
        };
        Amount::new(0, float.filter(|float: &f64| !float.is_nan()).unwrap_or(0.0))
    }

    fn new(integer: i128, float: f64) -> Amount {
        Amount { integer, float_bits: float.to_bits() }
    }

    fn float(self) -> f64 {
        f64::from_bits(self.float_bits)
    }

    fn plus(self, other: Amount) -> Amount {
        Amount::new(self.integer.saturating_add(other.integer), self.float() + other.float())
    }

    fn minus(self, other: Amount) -> Amount {
        // Infinity minus itself would not be a number.
        let float = if self.float() == other.float() { 0.0 } else { self.float() - other.float() };
        Amount::new(self.integer.saturating_sub(other.integer), float)
    }

    /// Returns `None` if the amount cannot be stored.
    fn value(self, number: Number) -> Option<Bytes> {
        let sum = self.integer as f64 + self.float();
        match number {
            Number::Score => (!sum.is_nan()).then(|| Bytes::copy_from_slice(&encode_score(sum))),
            Number::Text if self.float() == 0.0 => {
                Some(self.integer.clamp(i64::MIN.into(), i64::MAX.into()).to_string().into())
            }
            // Fifteen digits hide the rounding errors of the sum.
            Number::Text => {
                let rounded = format!("{sum:.14e}").parse().ok().filter(|it: &f64| it.is_finite());
                rounded.map(|rounded| (rounded + 0.0).to_string().into())
            }
        }
    }
}

impl Increment {
    fn store(&self) -> u16 {
        self.write.timestamp.store_bits()
    }
}

/// Keeps the newer of a store's totals.
pub(super) fn join(all: &mut Vec<Increment>, new: &Increment) {
    match all.binary_search_by_key(&new.store(), Increment::store) {
        Ok(at) if all[at].write >= new.write => {}
        Ok(at) => all[at] = new.clone(),
        Err(at) => all.insert(at, new.clone()),
    }
}

/// The total of `write`'s store after it has changed the value to `result`.
pub(super) fn next(
    assigned: &Assignment,
    all: &[Increment],
    write: WriteId,
    number: Number,
    result: Bytes,
) -> Increment {
    let store = write.timestamp.store_bits();
    let earlier = all.iter().find(|it| it.store() == store);
    let (began, before) =
        (earlier.map_or(write.timestamp, |it| it.began), sum(assigned, all, number));
    if let Some(sketch) = Sketch::decode(&result) {
        let mut raised = sketch.raised_since(&union(&before));
        raised.merge(&union(earlier.map(|it| &it.result)));
        return Increment {
            began,
            write,
            result: raised.encode(),
            total: Amount::default(),
            basis: 0,
        };
    }
    let added = Amount::of(Some(&result), number).minus(Amount::of(before.as_ref(), number));
    Increment {
        began,
        write,
        result,
        total: earlier.map_or(added, |it| it.total.plus(added)),
        basis: basis(assigned, all, store),
    }
}

/// The value of a put with the increments on top of it.
pub(super) fn sum(assigned: &Assignment, all: &[Increment], number: Number) -> Option<Bytes> {
    let Some(newest) = all.iter().max_by_key(|it| it.write) else {
        return assigned.value.clone();
    };
    if is_sketch(&newest.result) {
        return Some(union(all.iter().map(|it| &it.result).chain(&assigned.value)).encode());
    }
    if newest.basis == basis(assigned, all, newest.store()) {
        return Some(newest.result.clone());
    }
    let start = Amount::of(assigned.value.as_ref(), number);
    let total = all.iter().fold(start, |total, it| total.plus(it.total));
    Some(total.value(number).unwrap_or_else(|| newest.result.clone()))
}

/// A value that is not a sketch counts as empty.
fn union<'a>(values: impl IntoIterator<Item = &'a Bytes>) -> Sketch {
    let mut all = Sketch::default();
    values.into_iter().filter_map(|it| Sketch::decode(it)).for_each(|it| all.merge(&it));
    all
}

/// A hash of the visible writes, other than one store's increments.
fn basis(assigned: &Assignment, all: &[Increment], store: u16) -> u64 {
    let others = all.iter().filter(|it| it.store() != store).map(|it| it.write);
    let writes = assigned.value.as_ref().map(|_| assigned.write).into_iter().chain(others);
    writes.fold(0, |hash, write| {
        xxhash_rust::xxh3::xxh3_64_with_seed(&write.timestamp.0.to_be_bytes(), hash)
    })
}
