//! Floating-point numbers as text.

/// The shortest text that parses back to `number`, in the notation that Valkey chooses.
pub fn format(number: f64) -> String {
    if number.is_nan() {
        return "nan".to_owned();
    }
    let scientific = format!("{number:e}");
    let Some((mantissa, exponent)) = scientific.split_once('e') else {
        return scientific;
    };
    let digits = mantissa.bytes().filter(u8::is_ascii_digit).count() as i32;
    let exponent: i32 = exponent.parse().unwrap_or_default();
    let last_digit = exponent - digits + 1;
    let is_plain = match last_digit {
        0.. => number.abs() <= (i64::MAX / 2) as f64 || last_digit < 8,
        _ => last_digit > -7 || exponent.abs() < 4,
    };
    match is_plain {
        true if last_digit >= 0 && number.abs() <= (i64::MAX / 2) as f64 => format!("{number:.0}"),
        true => number.to_string(),
        false => format!("{mantissa}e{exponent:+}"),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn numbers_are_plain_unless_very_large_or_small() {
        for text in [
            "0",
            "-0",
            "1.5",
            "0.1",
            "1000000000000000",
            "1e+20",
            "1e-7",
            "0.000001",
            "inf",
            "-inf",
        ] {
            assert_eq!(super::format(text.parse().unwrap()), text);
        }
    }
}
