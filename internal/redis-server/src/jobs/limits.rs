//! Decides how many jobs share a message or a commit, and which jobs may not.

use rdb_proto::raft::job_outcome::{Outcome as Answer, Size};
use rdb_redis::storage::MAX_COMMIT_BYTES;
use rdb_runtime::tasks::threshold;
use std::time::Duration;

/// The most jobs in a message. Their results, of [`SHARED_BYTES`] each, must fit in the reply.
pub(super) const MESSAGE_JOBS: usize = 128;
pub(super) const MESSAGE_BYTES: usize = 1 << 20;
/// The largest job, and the largest result, in a message with others.
pub(super) const SHARED_BYTES: usize = 64 << 10;
/// The largest job, and the largest result, that travels between stores.
pub(super) const MAX_JOB_BYTES: usize = 13 << 20;

/// A commit of any size can record a result of this size.
const SMALL_RESULT_BYTES: usize = 1 << 10;

/// The largest result of a linked job. It is replicated and stored, although it may be that of a read.
pub(super) const LINKED_RESULT_BYTES: usize = 8 << 10;

pub(super) const BATCH_JOBS: usize = 1024;
/// A batch ends once its writes and results have this size. A job with more of its own is long.
pub(super) const BATCH_BYTES: usize = 1 << 20;
const BATCH_KEYS: usize = 4096;
/// A batch ends once it has run for this long.
const BATCH_TIME: Duration = Duration::from_millis(25);
/// A job that takes longer than this is long.
pub(super) const JOB_TIME: Duration = Duration::from_millis(50);
/// A Redis client's job that is too large for a batch has this many request timeouts.
pub(super) const LARGE_JOB_TIMEOUTS: u32 = 6;
/// After this many conflicts, the jobs of a batch run alone, so that only the contended ones keep failing.
pub(super) const BATCH_CONFLICTS: u32 = 4;

/// A batch may delay a write of its keys for this long, however short its attempts are.
const LEAST_PROTECTION: Duration = Duration::from_millis(250);

/// A job with more keys than this is [starving](is_starving) once its ticket has not helped.
const MANY_KEYS: usize = 1024;

/// Whether a job that runs alone must delay other writes for as long as it takes, and must not conflict with the expiry of its keys.
pub(super) fn is_starving(conflicts: u32, keys: usize) -> bool {
    conflicts >= 2 && keys > MANY_KEYS
}

/// How long writes wait for a job whose attempt is likely to take this long.
pub(super) fn protection(attempt: Duration) -> Duration {
    4 * attempt + LEAST_PROTECTION
}

/// Like [`protection`], for the first attempt of a batch. The simulator shrinks it, so that conflicts stay common there.
pub(super) fn first_delay(round_trip: Duration) -> Duration {
    Duration::from_millis(threshold(protection(round_trip).as_millis() as usize) as u64)
}

/// The number of leading items within both limits, and at least one if there is any.
pub(super) fn prefix_within(
    sizes: impl Iterator<Item = usize>,
    max_items: usize,
    max_bytes: usize,
) -> usize {
    let mut bytes = 0;
    let fits = |(at, size): &(usize, usize)| {
        bytes += size;
        *at == 0 || bytes <= max_bytes
    };
    sizes.take(max_items).enumerate().take_while(fits).count()
}

/// How often a request checks for a new leader. It grows with the requests in flight, so that their checks cost little.
pub(super) fn recheck_interval(in_flight: usize) -> Duration {
    Duration::from_millis(in_flight.clamp(25, 1000) as u64)
}

/// Whether the next job must wait for another batch.
pub(super) fn is_full(bytes: usize, keys: usize, elapsed: Duration) -> bool {
    bytes >= BATCH_BYTES || keys >= threshold(BATCH_KEYS) || elapsed >= BATCH_TIME
}

/// Whether a result can travel, and leaves space in its commit for writes that would fit without it.
pub(super) fn is_recordable(result_bytes: usize, written_bytes: usize) -> bool {
    result_bytes <= SMALL_RESULT_BYTES
        || (result_bytes <= MAX_JOB_BYTES
            && result_bytes + written_bytes <= MAX_COMMIT_BYTES - BATCH_BYTES)
}

/// The answer to a job whose result and writes do not fit where it has run.
pub(super) fn misfit(
    result_bytes: usize,
    written_bytes: usize,
    is_long: bool,
    is_shared: bool,
) -> Option<Answer> {
    let size = Size { result_bytes: result_bytes as u64, is_large: true };
    if !is_recordable(result_bytes, written_bytes) {
        Some(Answer::Declined(size))
    } else if !is_long && result_bytes + written_bytes > threshold(BATCH_BYTES) {
        Some(Answer::Long(size))
    } else {
        (is_shared && result_bytes > threshold(SHARED_BYTES))
            .then_some(Answer::Unshared(Size { is_large: false, ..size }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_takes_what_fits_and_always_the_first_job() {
        let taken = |sizes: &[usize]| prefix_within(sizes.iter().copied(), 3, 10);
        assert_eq!([taken(&[]), taken(&[99, 1]), taken(&[5, 5, 1]), taken(&[1; 9])], [0, 1, 2, 3]);
    }

    #[test]
    fn batch_ends_at_any_of_its_limits() {
        assert!(!is_full(BATCH_BYTES - 1, BATCH_KEYS - 1, BATCH_TIME / 2));
        assert!(is_full(BATCH_BYTES, 0, Duration::ZERO));
        assert!(is_full(0, BATCH_KEYS, Duration::ZERO));
        assert!(is_full(0, 0, BATCH_TIME));
    }

    #[test]
    fn job_is_sent_back_only_if_it_does_not_fit_where_it_has_run() {
        let shared = |result, written| misfit(result, written, false, true);
        assert_eq!(shared(SHARED_BYTES, 1000), None);
        assert!(matches!(shared(SHARED_BYTES + 1, 0), Some(Answer::Unshared(_))));
        assert_eq!(misfit(SHARED_BYTES + 1, 0, false, false), None);
        assert!(matches!(shared(10, BATCH_BYTES), Some(Answer::Long(_))));
        let long = |result, written| misfit(result, written, true, false);
        assert_eq!(long(10, MAX_COMMIT_BYTES), None);
        assert!(matches!(long(MAX_JOB_BYTES + 1, 0), Some(Answer::Declined(_))));
        assert!(matches!(long(SHARED_BYTES, MAX_COMMIT_BYTES), Some(Answer::Declined(_))));
    }
}
