//! Adaptive flow control for pushes to one replica: limits the bytes in flight and the size of each push.
//!
//! The window follows the link's throughput. [`super::outbox`] selects the entries.
//!
//! Invariant: the window is open when nothing is in flight, however large the next entry is.

/// Bytes under way, at least and at most; one push may pass them.
const WINDOW_BYTES: (usize, usize) = (48 << 10, 1536 << 10);
/// Pushes that fit the smallest window: while one is being synced there, the next is on its way.
const FEWEST_PUSHES: usize = 3;
/// Bytes of one push at most. The other replica merges it in one batch, which its own clients wait behind.
const PUSH_BYTES: usize = 96 << 10;

/// See the [module](self).
#[derive(Clone, Debug)]
pub struct Window {
    bytes: usize,
    under_way_bytes: usize,
}

impl Default for Window {
    /// As wide as it gets.
    fn default() -> Window {
        Window { bytes: WINDOW_BYTES.1, under_way_bytes: 0 }
    }
}

impl Window {
    /// Whether another push may go out.
    pub fn is_open(&self) -> bool {
        self.under_way_bytes < self.bytes
    }

    /// Bytes of entries in the next push, at most one entry more.
    pub fn push_bytes(&self) -> usize {
        PUSH_BYTES.min(self.bytes / FEWEST_PUSHES)
    }

    /// A push went out.
    pub fn sent(&mut self, bytes: usize) {
        self.under_way_bytes += bytes;
    }

    /// A push was answered in time: the window grows by as much, so to twice its size in a round trip (slow start, RFC 5681, 3.1).
    pub fn answered(&mut self, bytes: usize) {
        self.ended(bytes, self.bytes + bytes);
    }

    /// A push was not: the way may be too slow for so much.
    pub fn failed(&mut self, bytes: usize) {
        self.ended(bytes, self.bytes / 2);
    }

    fn ended(&mut self, bytes: usize, window_bytes: usize) {
        self.under_way_bytes -= bytes;
        self.bytes = window_bytes.clamp(WINDOW_BYTES.0, WINDOW_BYTES.1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fills the window with pushes of entries of this size, and ends them all. Their bytes.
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
    fn after_a_loss_little_is_sent_and_twice_as_much_with_each_round_trip() {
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
