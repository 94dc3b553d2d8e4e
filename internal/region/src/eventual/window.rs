//! Adaptive flow control for pushes to one replica: limits the bytes in flight and the size of each push.
//!
//! The window follows the link's throughput. [`super::outbox`] selects the entries.
//!
//! Invariant: the window is open when nothing is in flight, however large the next entry is.

/// The minimum and maximum window size. One push may exceed the window.
const WINDOW_BYTES: (usize, usize) = (48 << 10, 1536 << 10);
/// The number of pushes that fit the smallest window, so that one is in flight while another is being synced.
const FEWEST_PUSHES: usize = 3;
/// The maximum push size. The remote replica merges a push in one batch, which delays its own clients.
const PUSH_BYTES: usize = 96 << 10;

/// See the [module](self).
#[derive(Clone, Debug)]
pub struct Window {
    bytes: usize,
    in_flight_bytes: usize,
}

impl Default for Window {
    /// Starts at the maximum size.
    fn default() -> Window {
        Window { bytes: WINDOW_BYTES.1, in_flight_bytes: 0 }
    }
}

impl Window {
    /// Whether another push may be sent.
    pub fn is_open(&self) -> bool {
        self.in_flight_bytes < self.bytes
    }

    /// The size limit of the next push. Its last entry may exceed it.
    pub fn push_bytes(&self) -> usize {
        PUSH_BYTES.min(self.bytes / FEWEST_PUSHES)
    }

    /// Records a sent push.
    pub fn sent(&mut self, bytes: usize) {
        self.in_flight_bytes += bytes;
    }

    /// Records a timely response. The window grows by the push's size, so it doubles per round trip (slow start, RFC
    /// 5681, 3.1).
    pub fn answered(&mut self, bytes: usize) {
        self.ended(bytes, self.bytes + bytes);
    }

    /// Records a failed push and halves the window, in case the link is too slow.
    pub fn failed(&mut self, bytes: usize) {
        self.ended(bytes, self.bytes / 2);
    }

    fn ended(&mut self, bytes: usize, window_bytes: usize) {
        self.in_flight_bytes -= bytes;
        self.bytes = window_bytes.clamp(WINDOW_BYTES.0, WINDOW_BYTES.1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fills the window with pushes of `entry_bytes` entries, completes them all, and returns their total size.
    fn round_trip(window: &mut Window, entry_bytes: usize, end: fn(&mut Window, usize)) -> usize {
        let mut pushes = Vec::new();
        while window.is_open() {
            let bytes = window.push_bytes().next_multiple_of(entry_bytes);
            window.sent(bytes);
            pushes.push(bytes);
        }
        pushes.iter().for_each(|bytes| end(window, *bytes));
        pushes.iter().sum()
    }

    #[test]
    fn the_window_shrinks_on_loss_and_doubles_per_round_trip() {
        let mut window = Window::default();
        assert_eq!(round_trip(&mut window, 1, Window::failed) >> 10, 1536);
        let kib = [(); 7].map(|()| round_trip(&mut window, 1, Window::answered) >> 10);
        assert_eq!(kib, [48, 96, 192, 384, 768, 1536, 1536]);
    }

    #[test]
    fn entries_that_are_larger_than_the_window_go_one_at_a_time() {
        let mut window = Window::default();
        let mib = [(); 4].map(|()| round_trip(&mut window, 1 << 20, Window::failed) >> 20);
        assert_eq!(mib, [2, 1, 1, 1]);
    }
}
