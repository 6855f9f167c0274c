//! Buffers one record at a time.

use std::fs::File;
use std::io::{ErrorKind, Read, Seek, SeekFrom};

use crate::head::Source;
use crate::text::MARK;
use crate::{Charset, Text, TextError};

/// Maximum size of a record.
const RECORD_BYTES_MAX: usize = 16 << 20;
/// Bytes read at once.
const CHUNK_BYTES: usize = 64 << 10;

/// A position between two records.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Position {
    /// Byte offset in the decoded text, excluding the byte order mark.
    pub offset: u64,
    /// Line number, from 1.
    pub line: u64,
}

impl Position {
    /// The start of the text.
    pub const START: Self = Self { offset: 0, line: 1 };
}

/// A cursor over decoded text that can rewind within the current record.
pub(super) struct TextInput {
    source: Source<'static>,
    /// The file and the offset of its text, if it needs no conversion.
    seekable: Option<(File, u64)>,
    is_checked: bool,
    /// Decoded text.
    text: Vec<u8>,
    /// Start of the current record in `text`.
    record: usize,
    next: usize,
    /// Start of the current record in the whole input.
    begins: Position,
    is_eof: bool,
    /// Whether the cursor is at the end of the current record.
    pub(super) is_record_read: bool,
    /// What the user should be told, and the topic of each note.
    pub(super) notes: Vec<String>,
    pub(super) topics: Vec<&'static str>,
}

impl TextInput {
    pub(super) fn open(file: File, charset: Charset) -> Result<Self, TextError> {
        let text = Text::new(file.try_clone()?, charset)?;
        let seekable = text.start().map(|start| (file, start));
        Ok(Self { seekable, ..Self::new(text, charset) })
    }

    pub(super) fn new(text: Text<'static>, charset: Charset) -> Self {
        Self {
            source: Box::new(text),
            seekable: None,
            is_checked: charset != Charset::Bytes,
            text: Vec::new(),
            record: 0,
            next: 0,
            begins: Position::START,
            is_eof: false,
            is_record_read: false,
            notes: Vec::new(),
            topics: Vec::new(),
        }
    }

    /// The next byte of the text.
    pub(super) fn peek(&mut self) -> Result<Option<u8>, TextError> {
        while self.next == self.text.len() {
            if self.is_eof {
                return Ok(None);
            }
            self.fill()?;
        }
        Ok(Some(self.text[self.next]))
    }

    /// Consumes the bytes before the next `separator` or line end, and appends them to `out`.
    pub(super) fn read_field(&mut self, separator: u8, out: &mut Vec<u8>) -> Result<(), TextError> {
        while self.peek()?.is_some() {
            let rest = &self.text[self.next..];
            let end = memchr::memchr3(separator, b'\r', b'\n', rest);
            out.extend_from_slice(&rest[..end.unwrap_or(rest.len())]);
            self.next += end.unwrap_or(rest.len());
            if end.is_some() {
                break;
            }
        }
        Ok(())
    }

    /// Consumes a byte order mark, if one follows.
    pub(super) fn skip_byte_order_mark(&mut self) -> Result<bool, TextError> {
        let start = self.mark();
        for byte in MARK.bytes() {
            if self.peek()? != Some(byte) {
                self.back_to(start);
                return Ok(false);
            }
            self.advance();
        }
        Ok(true)
    }

    /// Consumes the peeked byte.
    pub(super) fn advance(&mut self) {
        self.next += 1;
    }

    /// Starts a new record at the cursor.
    pub(super) fn begin(&mut self) {
        self.begins = self.position();
        self.record = self.next;
        self.is_record_read = false;
    }

    /// The consumed part of the current record.
    pub(super) fn record(&self) -> &[u8] {
        &self.text[self.record..self.next]
    }

    /// The position of the cursor.
    pub(super) fn position(&self) -> Position {
        let Position { offset, line } = self.begins;
        let record = self.record();
        Position { offset: offset + record.len() as u64, line: line + line_ends(record) }
    }

    /// The line in which the record begins.
    pub(super) fn line(&self) -> u64 {
        self.begins.line
    }

    /// The line of a mark in the record.
    pub(super) fn line_at(&self, mark: usize) -> u64 {
        self.begins.line + line_ends(&self.record()[..mark])
    }

    /// The cursor's offset within the current record.
    pub(super) fn mark(&self) -> usize {
        self.next - self.record
    }

    /// Rewinds to a mark in the current record.
    pub(super) fn back_to(&mut self, mark: usize) {
        self.next = self.record + mark;
    }

    /// Seeks forward to a position recorded by an earlier reader of the same input.
    pub(super) fn go_to(&mut self, position: Position) -> Result<(), TextError> {
        if position.offset < self.begins.offset {
            return Err(TextError::invalid("cannot seek backwards in the input"));
        }
        if let Some((mut file, start)) = self.seekable.take() {
            file.seek(SeekFrom::Start(start + position.offset))?;
            self.source = Box::new(file);
            self.text.clear();
            (self.record, self.next, self.is_eof) = (0, 0, false);
        } else {
            self.begin();
            while self.begins.offset < position.offset && self.peek()?.is_some() {
                let missing = position.offset - self.begins.offset;
                let available = self.text.len() - self.next;
                self.next += usize::try_from(missing).unwrap_or(usize::MAX).min(available);
                self.begin();
            }
        }
        self.begins = position;
        Ok(())
    }

    /// Reads the next chunk.
    fn fill(&mut self) -> Result<(), TextError> {
        if self.mark() > RECORD_BYTES_MAX {
            return Err(self.refuse(format!(
                "a record is longer than {RECORD_BYTES_MAX} bytes; check for an unclosed quote or \
                 bracket, or for a whole table in one JSON object"
            )));
        }
        self.text.drain(..self.record);
        (self.record, self.next) = (0, self.next - self.record);
        let before = self.text.len();
        self.text.resize(before + CHUNK_BYTES, 0);
        let read = loop {
            match self.source.read(&mut self.text[before..]) {
                Err(e) if e.kind() == ErrorKind::Interrupted => {}
                read => break read,
            }
        };
        self.text.truncate(before + read.as_ref().map_or(0, |len| *len));
        self.is_eof = read? == 0;
        Ok(())
    }

    /// Builds an error with the line number of the current record.
    pub(super) fn refuse(&self, why: impl std::fmt::Display) -> TextError {
        TextError::invalid(format!("line {}: {why}", self.line()))
    }

    /// Notes that the current record may be misread. Only the first note of a topic is kept.
    pub(super) fn note(&mut self, topic: &'static str, why: std::fmt::Arguments<'_>) {
        if !self.topics.contains(&topic) {
            self.add_note(topic, format!("line {}: {why}", self.line()));
        }
    }

    pub(super) fn add_note(&mut self, topic: &'static str, text: String) {
        self.topics.push(topic);
        self.notes.push(text);
    }

    /// Rejects invalid UTF-8, unless the input is raw bytes.
    pub(super) fn check_text(&self, text: &[u8]) -> Result<(), TextError> {
        if !self.is_checked || std::str::from_utf8(text).is_ok() {
            return Ok(());
        }
        let shown: String = text.escape_ascii().to_string().chars().take(60).collect();
        Err(self.refuse(format!(
            "\"{shown}\" is not UTF-8: specify the encoding, for example --encoding windows-1252, \
             or --encoding bytes to keep the bytes"
        )))
    }
}

/// Counts LF, CRLF and CR line endings.
fn line_ends(text: &[u8]) -> u64 {
    let ends = memchr::memchr2_iter(b'\n', b'\r', text);
    ends.filter(|at| !text[*at..].starts_with(b"\r\n")).count() as u64
}
