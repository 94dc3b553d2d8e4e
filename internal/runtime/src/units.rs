//! Durations and sizes, for both the configuration and the `flaredb` command line.
//!
//! `humantime` and `parse-size` convert the units. This module rejects the ambiguous input that
//! they would accept. Values print with a single unit (`90s`, `36500d`), because that form appears
//! in machine-readable output such as the result of a reload.
//!
//! Invariants: a duration is a whole number of milliseconds, and no input overflows or panics.

use humantime::DurationError;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

/// Why a duration or size is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct UnitError(&'static str);

const SYNTAX: UnitError = UnitError("expected a number and a unit");
const NO_UNIT: UnitError = UnitError("the unit is missing");
const RANGE: UnitError = UnitError("the value is too large, or finer than a byte or a millisecond");
const CALENDAR: UnitError =
    UnitError("months and years are ambiguous; use m for minutes or d for days");
const SIZE_UNIT: UnitError = UnitError(
    "the unit is ambiguous; end it with a capital B, as in GB (10^9 bytes) or GiB (2^30)",
);

/// A number of bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ByteSize(u64);

const SIZE_UNITS: [(&str, u64); 4] =
    [("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10), ("B", 1)];

/// Largest first, so that a duration is printed in the largest unit that divides it.
const DURATION_UNITS_MS: [(&str, u64); 5] =
    [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1)];

impl ByteSize {
    /// A size in bytes.
    #[must_use]
    pub const fn from_bytes(bytes: u64) -> Self {
        Self(bytes)
    }

    /// A size in KiB.
    #[must_use]
    pub const fn from_kib(kib: u32) -> Self {
        Self((kib as u64) << 10)
    }

    /// A size in MiB.
    #[must_use]
    pub const fn from_mib(mib: u32) -> Self {
        Self((mib as u64) << 20)
    }

    /// The number of bytes.
    #[must_use]
    pub const fn as_bytes(self) -> u64 {
        self.0
    }

    /// The number of bytes as a length in memory; saturates where `usize` is smaller.
    #[must_use]
    pub fn as_usize(self) -> usize {
        usize::try_from(self.0).unwrap_or(usize::MAX)
    }

    /// Like [`str::parse`], without the cause of an error.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        text.parse().ok()
    }
}

/// Parses `4096`, `4KiB`, `1.5 GiB` or `1GB` (10^9 bytes), rounding to the nearest byte.
impl FromStr for ByteSize {
    type Err = UnitError;

    fn from_str(text: &str) -> Result<Self, UnitError> {
        let text = text.trim();
        let number = text.trim_end_matches(char::is_alphabetic);
        let unit = &text[number.len()..];
        // parse-size can overflow while it rounds a longer number.
        if digits(number) > 20 || (matches!(unit, "" | "B" | "b") && number.contains('.')) {
            return Err(RANGE);
        }
        let all_lower_case = unit.ends_with('b') && !unit.contains(char::is_uppercase);
        match parse_size::parse_size(text) {
            Ok(bytes) if unit.is_empty() || unit.ends_with('B') || all_lower_case => {
                Ok(Self(bytes))
            }
            // `1G` could be decimal or binary, and `1Gb` could be bits.
            Ok(_) => Err(SIZE_UNIT),
            Err(parse_size::Error::PosOverflow) => Err(RANGE),
            Err(_) => Err(SYNTAX),
        }
    }
}

impl fmt::Display for ByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (unit, bytes) = largest_divisor(self.0, &SIZE_UNITS);
        write!(f, "{}{unit}", self.0 / bytes)
    }
}

/// Parses a duration such as `500ms`, `1.5s`, `1h30m` or `7d`.
///
/// # Errors
/// The text is malformed or ambiguous, or is not a whole number of milliseconds, or has more than 13 digits.
pub fn try_parse_duration(text: &str) -> Result<Duration, UnitError> {
    let lower = text.trim().to_ascii_lowercase();
    let is_calendar = |unit: &str| {
        unit == "M"
            || unit.starts_with(['y', 'Y'])
            || unit.to_ascii_lowercase().starts_with("month")
    };
    if text.split(|c: char| !c.is_alphabetic()).any(is_calendar) {
        return Err(CALENDAR);
    }
    // humantime panics if the terms add up to 2^64 seconds, which takes 14 digits even in weeks.
    if digits(text) > 13 {
        return Err(RANGE);
    }
    let total = humantime::parse_duration(&lower).map_err(|error| match error {
        DurationError::NumberOverflow => RANGE,
        DurationError::UnknownUnit { unit, .. } if unit.is_empty() => NO_UNIT,
        _ => SYNTAX,
    })?;
    let whole = u64::try_from(total.as_millis()).map(Duration::from_millis);
    (whole == Ok(total)).then_some(total).ok_or(RANGE)
}

/// Like [`try_parse_duration`], without the cause of an error.
#[must_use]
pub fn parse_duration(text: &str) -> Option<Duration> {
    try_parse_duration(text).ok()
}

/// Shows a duration as [`parse_duration`] reads it; parts of a millisecond are dropped.
#[must_use]
pub fn show_duration(duration: Duration) -> String {
    // A parsed duration fits: it came from a u64 of milliseconds.
    let millis = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let (unit, unit_ms) = largest_divisor(millis, &DURATION_UNITS_MS);
    format!("{}{unit}", millis / unit_ms)
}

fn digits(text: &str) -> usize {
    text.bytes().filter(u8::is_ascii_digit).count()
}

/// The largest unit that divides `value` evenly; the smallest one for zero.
fn largest_divisor<const N: usize>(
    value: u64,
    units: &[(&'static str, u64); N],
) -> (&'static str, u64) {
    let smallest = units[N - 1];
    if value == 0 {
        return smallest;
    }
    units.iter().copied().find(|(_, unit)| value.is_multiple_of(*unit)).unwrap_or(smallest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations() {
        for (text, millis) in [
            ("0ms", Ok(0)),
            ("500ms", Ok(500)),
            ("2s", Ok(2_000)),
            ("15m", Ok(900_000)),
            ("1h", Ok(3_600_000)),
            ("7d", Ok(604_800_000)),
            ("9999999999999ms", Ok(9_999_999_999_999)),
            ("18446744073709551616ms", Err(RANGE)),
            ("18446744073709551615s", Err(RANGE)),
            ("18446744073709551615s 1000ms", Err(RANGE)),
            ("1.5ms", Err(RANGE)),
            ("", Err(SYNTAX)),
            ("5", Err(NO_UNIT)),
            ("0", Ok(0)),
            ("1h30", Err(NO_UNIT)),
            ("1 500ms", Ok(1_500)),
            ("1M", Err(CALENDAR)),
            ("1y", Err(CALENDAR)),
            ("2days 1Y", Err(CALENDAR)),
            ("2days", Ok(172_800_000)),
            ("ms", Err(SYNTAX)),
            ("-5s", Err(SYNTAX)),
            ("+5s", Err(SYNTAX)),
            ("1.5s", Ok(1_500)),
            ("1h30m", Ok(5_400_000)),
            ("1h 30m", Ok(5_400_000)),
            ("5 s", Ok(5_000)),
            ("5S", Ok(5_000)),
            (" 500MS\r", Ok(500)),
            ("1 Month", Err(CALENDAR)),
            ("5x", Err(SYNTAX)),
            ("5sec", Ok(5_000)),
            ("٥s", Err(SYNTAX)),
        ] {
            assert_eq!(try_parse_duration(text), millis.map(Duration::from_millis), "{text:?}");
        }
    }

    #[test]
    fn sizes() {
        for (text, bytes) in [
            ("0", Ok(0)),
            ("4096", Ok(4096)),
            ("512B", Ok(512)),
            ("4KiB", Ok(4096)),
            ("1MiB", Ok(1 << 20)),
            ("2GiB", Ok(2 << 30)),
            ("18446744073709551615", Ok(u64::MAX)),
            ("18446744073709551615KiB", Err(RANGE)),
            ("18446744073709551616", Err(RANGE)),
            ("184467440737095516155", Err(RANGE)),
            ("1.5", Err(RANGE)),
            ("4KB", Ok(4000)),
            ("1GB", Ok(1_000_000_000)),
            ("1.5GiB", Ok(3 << 29)),
            ("4kib", Ok(4096)),
            (" 64mb ", Ok(64_000_000)),
            ("1Gb", Err(SIZE_UNIT)),
            ("1M", Err(SIZE_UNIT)),
            ("1G", Err(SIZE_UNIT)),
            ("1XB", Err(SYNTAX)),
            ("4 KiB", Ok(4096)),
            ("KiB", Err(SYNTAX)),
            ("-1", Err(SYNTAX)),
            ("", Err(SYNTAX)),
        ] {
            assert_eq!(text.parse(), bytes.map(ByteSize::from_bytes), "{text:?}");
        }
    }

    proptest::proptest! {
        #[test]
        fn no_number_panics(size in "[0-9]{0,22}[.e_ -]?[0-9]{0,22}(EiB|KiB|B|)", time in "([0-9.]{1,20}(w|s|ms|ns) ?){1,3}") {
            let _ = (ByteSize::parse(&size), parse_duration(&time));
        }

        #[test]
        fn an_integer_with_a_unit_is_exact(bits: u64, shift in 0..64) {
            let number = bits >> shift;
            for (unit, factor) in DURATION_UNITS_MS {
                let expected = u64::checked_mul(number, factor).filter(|_| number < 10_u64.pow(13)).map(Duration::from_millis);
                assert_eq!(parse_duration(&format!("{number}{unit}")), expected);
            }
            for (unit, factor) in SIZE_UNITS.into_iter().chain([("", 1)]) {
                let expected = u64::checked_mul(number, factor).map(ByteSize);
                assert_eq!(ByteSize::parse(&format!("{number}{unit}")), expected);
            }
        }
    }

    #[test]
    fn shown_in_the_largest_unit_that_fits() {
        for text in ["0ms", "1ms", "1500ms", "2s", "90s", "15m", "1h", "25h", "7d", "36600d"] {
            assert_eq!(parse_duration(text).map(show_duration).as_deref(), Some(text));
        }
        for text in ["0B", "1B", "1025B", "4KiB", "1MiB", "3GiB"] {
            assert_eq!(ByteSize::parse(text).map(|size| size.to_string()).as_deref(), Some(text));
        }
    }
}
