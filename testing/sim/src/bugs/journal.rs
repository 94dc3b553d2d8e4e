//! Planted bugs that alter a journal's files between a crash and the restart.

use super::Bug;
use rdb_storage::journal::simulated::Image;

pub(super) fn alter(bug: Bug, image: &mut Image) {
    match bug {
        Bug::JournalReplayStartsLate => image.applied += 1,
        Bug::JournalSegmentTorn => {
            if let Some(bytes) = image.segments.values_mut().next_back() {
                let kept = bytes.len() / 4;
                bytes[kept..].fill(0);
            }
        }
        Bug::JournalReleasedEarly => {
            image.segments = image.segments.pop_last().into_iter().collect();
        }
        Bug::JournalWatermarkIgnored => drop(image.segments.remove(&0)),
        _ => {}
    }
}
