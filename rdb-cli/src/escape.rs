//! Keeps stored and remote text from controlling the terminal.
//!
//! Whoever can write a key chooses bytes that an operator's `flaredb` prints. A terminal would obey the escape sequences
//! among them, which can rewrite the screen, set the clipboard or type a reply.
//!
//! Invariants:
//! - All of stdout passes through a [`Guard`], apart from the CLI's own colours and the screen of `top`.
//! - A character is escaped as in JSON, so an escaped JSON document has the same value.

use std::io::{self, IsTerminal, Write};

/// Whether a terminal acts on a character instead of showing it: C0 and C1 controls, DEL, and the bidirectional
/// embeddings, overrides and isolates.
pub(crate) fn is_control(letter: char) -> bool {
    letter.is_control() || matches!(letter, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Escapes control characters as `\u001b`, and bytes that are not UTF-8 as `\x9b`. Tabs and line endings stay.
pub(crate) fn escaped(bytes: impl AsRef<[u8]>) -> String {
    let mut text = String::new();
    for chunk in bytes.as_ref().utf8_chunks() {
        let mut letters = chunk.valid().chars().peekable();
        while let Some(letter) = letters.next() {
            let is_layout =
                matches!((letter, letters.peek()), ('\t' | '\n', _) | ('\r', Some('\n')));
            match is_control(letter) && !is_layout {
                true => text.push_str(&format!("\\u{:04x}", u32::from(letter))),
                false => text.push(letter),
            }
        }
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    text
}

/// Escapes each write to a terminal. A pipe or a file gets the exact bytes.
pub(crate) struct Guard<W> {
    out: W,
    is_terminal: bool,
}

impl<W: IsTerminal> Guard<W> {
    pub(crate) fn new(out: W) -> Guard<W> {
        let is_terminal = out.is_terminal();
        Guard { out, is_terminal }
    }
}

impl<W: Write> Write for Guard<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self.is_terminal {
            true => self.out.write_all(escaped(bytes).as_bytes()).map(|()| bytes.len()),
            false => self.out.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn controls_are_escaped_and_text_is_kept() {
        assert_eq!(escaped("käse\t日本\r\nשלום\n"), "käse\t日本\r\nשלום\n");
        assert_eq!(escaped("\x1b[2J\x07\x08\rx\x7f"), r"\u001b[2J\u0007\u0008\u000dx\u007f");
        assert_eq!(escaped("\u{9b}\u{202e}\u{2066}"), r"\u009b\u202e\u2066");
        assert_eq!(escaped(b"a\x9b2J\xff"), r"a\x9b2J\xff");
    }

    #[test]
    fn escaped_json_has_the_same_value() {
        let value = serde_json::json!({ "\u{9b}": "\\\x7f\x1b\r\n\u{202e}" });
        let text = escaped(format!("{value:#}"));
        assert!(text.is_ascii(), "{text}");
        assert_eq!(serde_json::from_str::<serde_json::Value>(&text).unwrap(), value);
    }
}
