//! "Did you mean" suggestions for misspelled names.
//!
//! Lengths are compared before edit distances, so a very long name is cheap to reject.

/// Returns the candidate closest to `name`, if it is close enough for `name` to be a typo.
pub(crate) fn nearest<'a>(
    name: &str,
    candidates: impl IntoIterator<Item = &'a str>,
) -> Option<&'a str> {
    candidates
        .into_iter()
        .filter_map(|candidate| {
            let allowed = (candidate.chars().count() / 3).max(1);
            if name.len().abs_diff(candidate.len()) > allowed {
                return None;
            }
            let distance = strsim::osa_distance(name, candidate);
            (distance <= allowed).then_some((distance, candidate))
        })
        .min()
        .map(|(_, candidate)| candidate)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggests_typos_only() {
        let keys = ["quorum_timeout", "request_timeout", "seal_timeout", "id", "addr"];
        assert_eq!(nearest("quorum_timout", keys), Some("quorum_timeout"));
        assert_eq!(nearest("quroum_timeout", keys), Some("quorum_timeout"));
        assert_eq!(nearest("di", keys), Some("id"), "a swap is one edit");
        assert_eq!(nearest("adr", keys), Some("addr"));
        assert_eq!(nearest("colour", keys), None);
        assert_eq!(nearest("", keys), None);
        assert_eq!(nearest(&"x".repeat(1_000_000), keys), None);
    }
}
