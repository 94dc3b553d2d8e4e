//! Every call completes by its deadline, under any fault.

/// The invariant's name in reports.
pub const NAME: &str = "answered in time";

/// Allowance for the runtime's timer granularity, in simulated milliseconds.
const TIMER_SLACK_MS: u64 = 20;

/// Checks the duration of a call against its timeout.
///
/// # Errors
/// The call took too long.
pub fn check(what: &str, allowed_ms: u64, took_ms: u64) -> Result<(), String> {
    if took_ms <= allowed_ms + TIMER_SLACK_MS {
        return Ok(());
    }
    Err(format!("{what} took {took_ms} ms, exceeding its timeout of {allowed_ms} ms"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_a_late_response() {
        check("a put", 100, 105).unwrap();
        assert!(check("a put", 100, 200).is_err());
    }
}
