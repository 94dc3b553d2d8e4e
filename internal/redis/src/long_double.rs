//! The arithmetic of `INCRBYFLOAT` and `HINCRBYFLOAT`.
//!
//! Redis and Valkey use C's `long double`, which on x86-64 has a 64-bit significand and so holds every 64-bit integer. It is
//! computed in software here, so that stores on any processor give the same result.

use crate::reply::{Outcome, err};
use bytes::Bytes;
use rustc_apfloat::ieee::X87DoubleExtended;
use rustc_apfloat::{Float, Round, Status};

/// Longer text is not a number, as in Valkey. Every sum is shorter.
const MAX_TEXT_BYTES: usize = 5 * 1024 - 1;
/// A sum is stored with 17 decimals.
const SCALE: u128 = 10u128.pow(17);

/// A number or an infinity.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LongDouble(X87DoubleExtended);

impl LongDouble {
    pub(crate) const ZERO: LongDouble = LongDouble(X87DoubleExtended::ZERO);

    pub(crate) fn parse(text: &[u8]) -> Outcome<LongDouble> {
        let text = str::from_utf8(text).ok().filter(|text| text.len() <= MAX_TEXT_BYTES);
        let number = text.and_then(|text| {
            // Rust's syntax has the spellings of infinity that C has.
            let rough = text.parse::<f64>().ok().filter(|it| !it.is_nan())?;
            if !text.contains(|c: char| c.is_ascii_digit()) {
                let infinity = X87DoubleExtended::INFINITY;
                return Some(if rough < 0.0 { -infinity } else { infinity });
            }
            let parsed = X87DoubleExtended::from_str_r(text, Round::NearestTiesToEven).ok()?;
            let is_lost = parsed.status != Status::OK && !parsed.value.is_finite_non_zero();
            (!is_lost).then_some(parsed.value)
        });
        number.map_or_else(|| err("value is not a valid float"), |it| Ok(LongDouble(it)))
    }

    pub(crate) fn is_finite(self) -> bool {
        self.0.is_finite()
    }

    /// The sum as it is stored: like C's `%.17Lf`, without trailing zeros.
    pub(crate) fn plus(self, other: LongDouble) -> Outcome<Bytes> {
        let sum = (self.0 + other.0).value;
        if !sum.is_finite() {
            return err("increment would produce NaN or Infinity");
        }
        // The library prints significant digits, not decimals. The magnitude is the significand divided by 2^shift.
        let (bits, sign) = (sum.abs().to_bits(), if sum.is_negative() { "-" } else { "" });
        let (significand, shift) = (u128::from(bits as u64), 16383 + 63 - (bits >> 64) as i32);
        let Ok(shift @ 1..) = u32::try_from(shift) else {
            return Ok(format!("{sum:MAX_TEXT_BYTES$.MAX_TEXT_BYTES$}").into());
        };
        // The product has 121 bits, so any larger shift also leaves nothing.
        let (scaled, shift) = (significand * SCALE, shift.min(126));
        let to_even = (1 << (shift - 1)) - 1 + (scaled >> shift & 1);
        Ok(match (scaled + to_even) >> shift {
            0 => "0".into(),
            units => {
                let text = format!("{sign}{}.{:017}", units / SCALE, units % SCALE);
                text.trim_end_matches('0').trim_end_matches('.').to_owned().into()
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The results are those of Valkey 9 on x86-64.
    #[test]
    fn sums_have_the_digits_of_valkey() {
        for (one, other, expected) in [
            ("9007199254740993", "0", "9007199254740993"),
            ("-9223372036854775807", "-2", "-9223372036854775809"),
            ("0.1", "0.2", "0.3"),
            ("10.5", "0.1", "10.6"),
            ("1000", "0.1", "1000.09999999999999998"),
            ("5.0e3", "+2.e2", "5200"),
            ("1e30", "0", "1000000000000000000024696061952"),
            ("-1e-18", "0", "0"),
            (".5", "-0.5", "0"),
        ] {
            let [one, other] = [one, other].map(|it| LongDouble::parse(it.as_bytes()).unwrap());
            assert_eq!(one.plus(other).unwrap(), expected);
        }
        for text in ["", " 1", "1 ", "nan", "1e5000", "1e-5000", "1e", "x"] {
            assert!(LongDouble::parse(text.as_bytes()).is_err(), "{text:?}");
        }
    }
}
