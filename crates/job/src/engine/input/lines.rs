//! Reads a range of a file as blocks of whole lines.

use std::borrow::Cow;
use std::io::{self, Read, Seek, SeekFrom};
use std::ops::Range;
use std::path::Path;

use super::records::ReportedRecords;
use super::{Content, LINE_BYTES_MAX, SplitRange};
use crate::JobError;
use crate::engine::options::{Backslashes, InputOptions};
use crate::engine::progress::Progress;

/// Bytes read at a time.
const BLOCK_BYTES: usize = 128 << 10;
/// Readable bytes after every block, so that fixed-size loads need no check for its end.
pub(crate) const PADDING: usize = 64;

/// Whole lines from one file. Each ends with `\n`, except the last one of a file without a final
/// newline.
#[derive(Clone, Copy)]
pub(crate) struct Lines<'a> {
    padded: &'a [u8],
    len: usize,
    /// Offset in the file of the first byte.
    pub(crate) offset: u64,
    /// The file's name in the job's input.
    pub(crate) name: &'a str,
}

impl<'a> Lines<'a> {
    pub(crate) fn text(&self) -> &'a [u8] {
        &self.padded[..self.len]
    }

    /// The text without the carriage returns that end lines.
    pub(crate) fn without_returns(&self) -> Cow<'a, [u8]> {
        let text = self.text();
        if memchr::memchr(b'\r', text).is_none() {
            return text.into();
        }
        let mut all = Vec::with_capacity(text.len() + 1);
        for range in self.ranges() {
            all.extend_from_slice(without_return(&text[range]));
            all.push(b'\n');
        }
        all.into()
    }

    /// The text, followed by [`PADDING`] arbitrary bytes.
    pub(crate) fn padded(&self) -> &'a [u8] {
        self.padded
    }

    /// The byte ranges of the lines in the text, without their newlines.
    pub(crate) fn ranges(&self) -> impl Iterator<Item = Range<usize>> + use<'a> {
        let text = self.text();
        let mut start = 0;
        let mut newlines = memchr::memchr_iter(b'\n', text);
        std::iter::from_fn(move || {
            let end = newlines.next().unwrap_or(text.len());
            let range = start..end;
            start = end + 1;
            (range.start < text.len()).then_some(range)
        })
    }

    pub(crate) fn bad_record(&self, at: usize, cause: impl Into<String>) -> JobError {
        let (file, offset) = (self.name.to_owned(), self.offset + at as u64);
        JobError::BadRecord { file, offset, cause: cause.into() }
    }
}

/// A line without the carriage return before its newline.
pub(crate) fn without_return(line: &[u8]) -> &[u8] {
    line.trim_suffix(b"\r")
}

/// The length of the lines before the first one with a backslash, or of that line if it comes first.
/// It is returned alone, because doubling its backslashes would shift the offsets of later lines.
fn len_until_escape(text: &[u8]) -> usize {
    let Some(backslash) = memchr::memchr(b'\\', text) else { return text.len() };
    let newline =
        memchr::memrchr(b'\n', &text[..backslash]).or_else(|| memchr::memchr(b'\n', text));
    newline.map_or(text.len(), |at| at + 1)
}

/// Reads the lines that start within a range of a file. The last of them may end after it: the
/// reader of the next range skips that part.
pub(crate) struct LineReader<'p> {
    source: Box<dyn Read + Send + 'p>,
    name: String,
    progress: &'p Progress,
    /// Bytes read and not yet returned are `buffer[start..filled]`.
    buffer: Vec<u8>,
    start: usize,
    filled: usize,
    /// Offset in the file of `buffer[start]`.
    offset: u64,
    /// Lines that start here or later are not read.
    end: u64,
    is_at_end: bool,
    /// Offsets of lines to leave out.
    skipped: Vec<u64>,
    /// If backslashes are doubled: the last line that had one.
    escaped: Option<Vec<u8>>,
}

impl<'p> LineReader<'p> {
    /// Opens a file whose name is relative to `folder`. Records at the offsets `skipped` may be
    /// malformed.
    pub(crate) fn open(
        folder: &Path,
        SplitRange { file, bytes: range }: &SplitRange,
        (options, skipped): (&InputOptions, &[u64]),
        progress: &'p Progress,
    ) -> Result<Self, JobError> {
        let (name, path) = (&file.name, &file.path(folder));
        // If a file that can't be cut was cut nevertheless, its first range has all lines.
        let whole = 0..if range.contains(&0) { u64::MAX } else { 0 };
        let escaped = (options.backslashes == Backslashes::DoubledInFiles).then(Vec::new);
        let (mut file, start) = match Content::open(folder, file, options)? {
            Content::Plain(file, start) => (file, start),
            Content::Converted(text) => {
                return Ok(Self { escaped, ..Self::new(text, name, whole, progress) });
            }
            Content::Records(mut records) => {
                records.allow(skipped);
                let lines = Box::new(ReportedRecords(records, progress));
                return Ok(Self::new(lines, name, whole, progress));
            }
        };
        // The byte before the range decides whether a line starts with the range.
        let from = range.start.saturating_sub(1).max(start);
        file.seek(SeekFrom::Start(from)).map_err(JobError::io("read", path))?;
        let mut reader =
            Self { escaped, ..Self::new(Box::new(file), name, from..range.end, progress) };
        if range.start > start {
            reader.skip_line()?;
        }
        Ok(reader)
    }

    /// Reads lines from their start.
    pub(crate) fn new(
        source: Box<dyn Read + Send + 'p>,
        name: &str,
        range: Range<u64>,
        progress: &'p Progress,
    ) -> Self {
        Self {
            source,
            name: name.to_owned(),
            progress,
            buffer: vec![0; BLOCK_BYTES + PADDING],
            start: 0,
            filled: 0,
            offset: range.start,
            end: range.end,
            is_at_end: false,
            skipped: Vec::new(),
            escaped: None,
        }
    }

    /// Leaves out the lines that start at these offsets.
    pub(crate) fn without(mut self, offsets: Vec<u64>) -> Self {
        self.skipped = offsets;
        self
    }

    /// The next bytes, up to a block, which stay unread.
    pub(crate) fn peek(&mut self) -> Result<&[u8], JobError> {
        if self.start == self.filled && !self.is_at_end {
            self.fill()?;
        }
        Ok(&self.buffer[self.start..self.filled])
    }

    /// The next lines, or `None` after the last one.
    pub(crate) fn next(&mut self) -> Result<Option<Lines<'_>>, JobError> {
        while self.skipped.contains(&self.offset) && self.offset < self.end && !self.is_empty() {
            self.skip_line()?;
        }
        if self.offset >= self.end {
            return Ok(None);
        }
        let mut len = loop {
            match self.whole_lines() {
                Some(len) => break len,
                None if self.is_at_end => break self.filled - self.start,
                None => self.fill()?,
            }
        };
        if len == 0 {
            return Ok(None);
        }
        let lines = self.offset..self.offset + len as u64;
        if let Some(bad) = self.skipped.iter().filter(|at| lines.contains(at)).min() {
            len = (bad - self.offset) as usize;
        }
        let (from, offset) = (self.start, self.offset);
        if self.escaped.is_some() {
            len = len_until_escape(&self.buffer[from..from + len]);
        }
        self.start += len;
        self.offset += len as u64;
        let mut padded = &self.buffer[from..from + len + PADDING];
        if let Some(escaped) = &mut self.escaped
            && padded[..len].contains(&b'\\')
        {
            self.progress.warn_of_escapes(&padded[..len]);
            escaped.clear();
            for byte in &padded[..len] {
                escaped.extend(std::iter::repeat_n(*byte, if *byte == b'\\' { 2 } else { 1 }));
            }
            len = escaped.len();
            escaped.resize(len + PADDING, 0);
            padded = escaped;
        }
        Ok(Some(Lines { padded, len, offset, name: &self.name }))
    }

    /// Whether all input was read and returned.
    fn is_empty(&self) -> bool {
        self.is_at_end && self.start == self.filled
    }

    /// The length of the buffered lines that belong to the range. `None` if more has to be read.
    fn whole_lines(&self) -> Option<usize> {
        let unread = &self.buffer[self.start..self.filled];
        let rest = usize::try_from(self.end - self.offset).unwrap_or(usize::MAX);
        if rest <= unread.len() {
            // The last line of the range ends with the first newline at or after its last byte.
            if let Some(at) = memchr::memchr(b'\n', &unread[rest - 1..]) {
                return Some(rest + at);
            }
        }
        memchr::memrchr(b'\n', unread).map(|at| at + 1)
    }

    /// Moves the unread bytes to the front and reads as much as fits after them.
    fn fill(&mut self) -> Result<(), JobError> {
        self.progress.check()?;
        self.buffer.copy_within(self.start..self.filled, 0);
        self.filled -= self.start;
        self.start = 0;
        if self.filled > LINE_BYTES_MAX {
            return Err(JobError::BadRecord {
                file: self.name.clone(),
                offset: self.offset,
                cause: format!("the line is longer than {LINE_BYTES_MAX} bytes"),
            });
        }
        if self.filled + PADDING >= self.buffer.len() {
            self.buffer.resize(2 * self.buffer.len(), 0);
        }
        while self.filled + PADDING < self.buffer.len() {
            let space = self.buffer.len() - PADDING;
            match self.source.read(&mut self.buffer[self.filled..space]) {
                Ok(0) => {
                    self.is_at_end = true;
                    break;
                }
                Ok(read) => {
                    self.filled += read;
                    self.progress.add(read);
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => {
                    let unreadable = JobError::io("read", Path::new(&self.name));
                    return Err(error.downcast().unwrap_or_else(unreadable));
                }
            }
        }
        Ok(())
    }

    /// Drops bytes up to and including the first newline.
    fn skip_line(&mut self) -> Result<(), JobError> {
        while self.offset < self.end {
            let unread = &self.buffer[self.start..self.filled];
            let found = memchr::memchr(b'\n', unread);
            let dropped = found.map_or(unread.len(), |at| at + 1);
            self.start += dropped;
            self.offset += dropped as u64;
            if found.is_some() || self.is_at_end {
                break;
            }
            self.fill()?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::input::InputFile;

    fn part(path: &Path, bytes: Range<u64>) -> SplitRange {
        let name = path.to_str().unwrap().to_owned();
        SplitRange { file: InputFile { name, input: 0, len: 0, modified: 0 }, bytes }
    }

    fn read(path: &Path, range: Range<u64>) -> Vec<u8> {
        let progress = Progress::default();
        let mut reader = LineReader::open(
            Path::new("/"),
            &part(path, range),
            (&InputOptions::default(), &[]),
            &progress,
        )
        .unwrap();
        let mut all = Vec::new();
        while let Some(lines) = reader.next().unwrap() {
            all.extend_from_slice(lines.text());
        }
        all
    }

    #[test]
    fn every_line_belongs_to_the_range_in_which_it_starts() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.txt");
        for text in ["", "\n", "a", "a\nbb\n\nccc", "\n\n\nx\n", "long line\nb\r\nc\n"] {
            std::fs::write(&path, text).unwrap();
            let len = text.len() as u64;
            assert_eq!(read(&path, 0..len), text.as_bytes());
            for first in 0..=len {
                for second in first..=len {
                    let parts = [0..first, first..second, second..len];
                    let joined = parts.map(|range| read(&path, range)).concat();
                    assert_eq!(joined, text.as_bytes(), "cut at {first} and {second}");
                }
            }
        }
    }

    #[test]
    fn skipped_lines_are_left_out() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.txt");
        std::fs::write(&path, "0\n2\n4\n6").unwrap();
        for (skipped, rest) in [
            (vec![0], "2\n4\n6"),
            (vec![0, 2], "4\n6"),
            (vec![2, 6], "0\n4\n"),
            (vec![0, 2, 4, 6], ""),
        ] {
            let progress = Progress::default();
            let reader = LineReader::open(
                dir.path(),
                &part(&path, 0..7),
                (&InputOptions::default(), &[]),
                &progress,
            )
            .unwrap();
            let (mut reader, mut all) = (reader.without(skipped), Vec::new());
            while let Some(lines) = reader.next().unwrap() {
                all.extend_from_slice(lines.text());
            }
            assert_eq!(all, rest.as_bytes());
        }
    }

    #[test]
    fn lines_longer_than_a_block_are_whole_and_longer_than_the_limit_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.txt");
        let mut text = vec![b'x'; 3 * BLOCK_BYTES];
        text.extend_from_slice(b"\nend");
        std::fs::write(&path, &text).unwrap();
        assert_eq!(read(&path, 0..text.len() as u64), text);
        assert_eq!(read(&path, 5..text.len() as u64), b"end");

        std::fs::write(&path, vec![b'x'; 2 * LINE_BYTES_MAX + 1]).unwrap();
        let progress = Progress::default();
        let mut reader = LineReader::open(
            dir.path(),
            &part(&path, 0..u64::MAX),
            (&InputOptions::default(), &[]),
            &progress,
        )
        .unwrap();
        let error = reader.next().map(|_| ()).unwrap_err().to_string();
        assert!(error.contains("at byte 0: the line is longer than 16777216 bytes"), "{error}");
    }
}
