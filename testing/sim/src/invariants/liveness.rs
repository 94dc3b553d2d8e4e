//! After all faults heal, every store serves writes and linearizable reads.

/// The invariant's name in reports.
pub const NAME: &str = "goes on after healing";

/// Time limit after healing, in simulated milliseconds. All stores may have to start, elect leaders and catch up.
pub const WITHIN_MS: u64 = 15_000;

/// Checks the time that a probe of one store took. `None` means that it never succeeded.
///
/// # Errors
/// The probe took too long.
pub fn check(what: &str, took_ms: Option<u64>) -> Result<(), String> {
    match took_ms {
        Some(took_ms) if took_ms <= WITHIN_MS => Ok(()),
        Some(took_ms) => Err(format!("{what} took {took_ms} ms after everything was healed")),
        None => {
            Err(format!("{what} did not succeed within {WITHIN_MS} ms after everything was healed"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_a_store_that_does_not_recover() {
        check("a put", Some(400)).unwrap();
        assert!(check("a put", None).is_err());
        assert!(check("a put", Some(WITHIN_MS + 1)).is_err());
    }
}
