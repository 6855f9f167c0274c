//! Reads text line by line.

use std::collections::VecDeque;
use std::io::{self, BufRead as _, BufReader, Read};

use crate::error::invalid_data;
use crate::head::Source;
use crate::text::MARK;
use crate::{Charset, Text};

/// Bytes read at once.
const BUFFER_BYTES: usize = 512 << 10;
/// The longest line.
const LINE_BYTES_MAX: usize = 16 << 20;

/// The lines of a source, without their ends: LF, CR LF, or CR in a text that has no LF. The
/// byte order marks of joined files are dropped.
pub struct Lines<'a> {
    source: BufReader<Source<'a>>,
    is_raw: bool,
    /// Lines that were read from the source.
    count: u64,
    /// The text that is left, if its lines end with CR.
    rest: VecDeque<u8>,
}

impl<'a> Lines<'a> {
    /// With [`Charset::Bytes`], a line is exactly the bytes between two LF of the source.
    ///
    /// # Errors
    /// As [`Text::new`].
    pub fn new(source: impl Read + Send + 'a, charset: Charset) -> io::Result<Self> {
        let is_raw = charset == Charset::Bytes;
        let source: Source<'a> =
            if is_raw { Box::new(source) } else { Box::new(Text::new(source, charset)?) };
        let source = BufReader::with_capacity(BUFFER_BYTES, source);
        Ok(Self { source, is_raw, count: 0, rest: VecDeque::new() })
    }

    /// The next line; `None` at the end.
    ///
    /// # Errors
    /// Those of the source; `InvalidData` for a line that is too long or can't be decoded.
    pub fn next_line(&mut self) -> io::Result<Option<Vec<u8>>> {
        let mut line = Vec::new();
        if self.rest.is_empty() {
            (&mut self.source).take(LINE_BYTES_MAX as u64 + 1).read_until(b'\n', &mut line)?;
            if line.is_empty() {
                return Ok(None);
            }
            self.count += 1;
            let has_end = line.pop_if(|last| *last == b'\n').is_some();
            if line.len() > LINE_BYTES_MAX {
                let why = format!("line {} is longer than {LINE_BYTES_MAX} bytes", self.count);
                return Err(invalid_data(why));
            }
            if !has_end && self.count == 1 && !self.is_raw {
                self.rest = std::mem::take(&mut line).into();
            }
        }
        self.rest.read_until(b'\r', &mut line)?;
        line.pop_if(|last| *last == b'\r' && !self.is_raw);
        if !self.is_raw && line.starts_with(MARK.as_bytes()) {
            line.drain(..MARK.len());
        }
        Ok(Some(line))
    }

    /// Whether another line can be returned without waiting for the source.
    #[must_use]
    pub fn has_line_ready(&self) -> bool {
        !self.rest.is_empty() || self.source.buffer().contains(&b'\n')
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_of_joined_files_are_dropped() {
        let joined = "\u{feff}a\r\n\u{feff}b\r\n".as_bytes();
        for (charset, expected) in [(Charset::Detect, "b"), (Charset::Bytes, "\u{feff}b\r")] {
            let mut lines = Lines::new(joined, charset).unwrap();
            lines.next_line().unwrap();
            assert_eq!(lines.next_line().unwrap().unwrap(), expected.as_bytes());
        }
        assert_eq!(crate::read_to_string(joined).unwrap(), "a\nb\n");
    }

    #[test]
    fn fuzz_lines() {
        atoll_fuzz::check_from(
            [&b"a\r\nb\rc\n"[..], b"\xef\xbb\xbfa\n", b"\xff\xfea\0\n\0"],
            |bytes| {
                let mut lines = Lines::new(&bytes[..], Charset::Detect)?;
                while lines.next_line()?.is_some() {}
                io::Result::Ok(())
            },
        );
    }
}
