//! Splits CSV text into rows.
//!
//! The `csv` crate accepts any quoting, so one missing quote silently merges rows. This reader
//! rejects that, and knows the line on which each row starts.

use super::{MAX_TEXT_BYTES, not_utf8, too_long};
use std::io::{self, BufRead};
use std::iter::Peekable;

/// Spreadsheets have at most this many columns.
const MAX_CELLS: usize = 1 << 14;

pub(super) struct Rows<R: BufRead> {
    input: Peekable<io::Bytes<R>>,
    delimiter: u8,
    /// The line of the next byte.
    pub(super) line: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    CellStart,
    Plain,
    Quoted,
    /// After a quote inside a quoted cell, which either ends the cell or is doubled.
    Quote,
}

impl<R: BufRead> Rows<R> {
    pub(super) fn new(input: R, delimiter: u8, line: u64) -> Rows<R> {
        Rows { input: input.bytes().peekable(), delimiter, line }
    }

    /// Returns the cells of the next row, or `None` at the end. A line ends in LF, CRLF or CR.
    pub(super) fn read(&mut self) -> Result<Option<Vec<String>>, String> {
        if self.input.peek().is_none() {
            return Ok(None);
        }
        let (mut cells, mut cell, mut state) = (Vec::new(), Vec::new(), State::CellStart);
        for _ in 0..MAX_TEXT_BYTES {
            let byte = self.input.next().transpose().map_err(|error| error.to_string())?;
            let before_lf = byte == Some(b'\r') && matches!(self.input.peek(), Some(Ok(b'\n')));
            let ends_line = matches!(byte, None | Some(b'\n' | b'\r')) && !before_lf;
            self.line += u64::from(ends_line);
            state = match (state, byte) {
                (State::Quoted, None) => return Err("a quote is never closed".to_owned()),
                (State::Quoted, Some(b'"')) => State::Quote,
                (State::CellStart, Some(b'"')) => State::Quoted,
                (State::Quoted, Some(byte)) | (State::Quote, Some(byte @ b'"')) => {
                    cell.push(byte);
                    State::Quoted
                }
                _ if before_lf => state,
                _ if ends_line || byte == Some(self.delimiter) => {
                    cells.push(
                        String::from_utf8(std::mem::take(&mut cell)).map_err(|_| not_utf8())?,
                    );
                    if ends_line {
                        return Ok(Some(cells));
                    }
                    if cells.len() > MAX_CELLS {
                        return Err(format!("the row has more than {MAX_CELLS} cells"));
                    }
                    State::CellStart
                }
                (State::Quote, _) => {
                    return Err(format!(
                        "text follows a closing quote on line {}: a quote is missing, or one inside a cell is not doubled",
                        self.line
                    ));
                }
                (_, byte) => {
                    cell.extend(byte);
                    State::Plain
                }
            };
        }
        Err(too_long())
    }
}
