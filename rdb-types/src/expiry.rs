//! The expiry that a write asks for.

/// The expiry of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expiry {
    /// By the namespace's default time to live, if it has one.
    Default,
    /// The value does not expire.
    Never,
    /// This many milliseconds after the write.
    After(i64),
    /// At this Unix time in milliseconds.
    At(i64),
}
