//! No store task panics, whether from external input or from a failed assertion.
//!
//! The runtime catches panics in tasks, which would hide them. A panic hook therefore records those on the
//! simulation thread.

use std::cell::RefCell;
use std::sync::Once;

/// The invariant's name in reports.
pub const NAME: &str = "no panic";

thread_local! {
    /// The panic messages since [`listen`], or `None` if this thread runs no simulation.
    static PANICS: RefCell<Option<Vec<String>>> = const { RefCell::new(None) };
}

static HOOK: Once = Once::new();

/// Starts recording this thread's panics. Panics on other threads still go to the previous hook.
pub fn listen() {
    HOOK.call_once(|| {
        let previous_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            let is_recorded = PANICS.with_borrow_mut(|panics| match panics {
                Some(panics) => {
                    panics.push(panic.to_string());
                    true
                }
                None => false,
            });
            if !is_recorded {
                previous_hook(panic);
            }
        }));
    });
    PANICS.set(Some(Vec::new()));
}

/// Stops recording, and returns the panic messages.
pub fn take_panics() -> Vec<String> {
    PANICS.take().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_panics_on_the_listening_thread() {
        listen();
        let caught = std::panic::catch_unwind(|| panic!("a task ends"));
        assert!(caught.is_err());
        let panics = take_panics();
        assert_eq!(panics.len(), 1);
        assert!(panics[0].contains("a task ends"));
    }
}
