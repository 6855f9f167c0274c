//! Decodes the input to UTF-8 and buffers one record at a time.

use std::fs::File;
use std::io::{ErrorKind, Read, Seek, SeekFrom};
use std::path::Path;
use std::str::FromStr;

use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_8, UTF_16BE, UTF_16LE};

use crate::exit::Problem;

/// Maximum size of a record.
const RECORD_BYTES_MAX: usize = 16 << 20;
/// Bytes read at once.
const CHUNK_BYTES: usize = 64 << 10;

/// The character encoding of the input.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Charset {
    /// UTF-8 or UTF-16, detected from the first bytes.
    #[default]
    Detect,
    /// Raw bytes, neither decoded nor validated.
    Bytes,
    /// An explicit encoding.
    Named(&'static Encoding),
}

impl FromStr for Charset {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        match (name.eq_ignore_ascii_case("bytes"), Encoding::for_label(name.as_bytes())) {
            (true, _) => Ok(Self::Bytes),
            (_, Some(encoding)) => Ok(Self::Named(encoding)),
            _ => {
                Err("expected bytes, utf-8, utf-16le, windows-1252, windows-1251, shift_jis, gbk \
                     or another WHATWG encoding label"
                    .to_owned())
            }
        }
    }
}

/// A position between two records.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Position {
    /// Byte offset in the decoded text, excluding the byte order mark.
    pub(crate) offset: u64,
    /// Line number, from 1.
    pub(crate) line: u64,
}

impl Position {
    pub(crate) const START: Self = Self { offset: 0, line: 1 };
}

enum Source {
    /// Seekable.
    File(File),
    /// Not seekable.
    Stream(Box<dyn Read + Send>),
}

/// A cursor over decoded text that can rewind within the current record.
pub(super) struct TextInput {
    source: Source,
    /// `None` if the input needs no decoding.
    decoder: Option<Decoder>,
    is_checked: bool,
    /// Length of the byte order mark.
    mark: u64,
    /// Bytes that were read and not yet decoded.
    raw: Vec<u8>,
    /// Decoded text.
    text: Vec<u8>,
    /// Start of the current record in `text`.
    record: usize,
    next: usize,
    /// Start of the current record in the whole input.
    begins: Position,
    is_eof: bool,
}

impl TextInput {
    pub(super) fn open(path: &Path, charset: Charset) -> Result<Self, Problem> {
        let file = File::open(path)
            .map_err(|e| Problem::local(format!("read of {}", path.display()), &e))?;
        Self::new(Source::File(file), charset)
    }

    pub(super) fn of_stream(
        stream: impl Read + Send + 'static,
        charset: Charset,
    ) -> Result<Self, Problem> {
        Self::new(Source::Stream(Box::new(stream)), charset)
    }

    fn new(source: Source, charset: Charset) -> Result<Self, Problem> {
        let mut this = Self {
            source,
            decoder: None,
            is_checked: charset != Charset::Bytes,
            mark: 0,
            raw: Vec::new(),
            text: Vec::new(),
            record: 0,
            next: 0,
            begins: Position::START,
            is_eof: false,
        };
        while this.raw.len() < 4 && this.read()? > 0 {}
        let (encoding, mark) = match charset {
            Charset::Bytes => (UTF_8, 0),
            Charset::Detect => encoding_of(&this.raw),
            Charset::Named(encoding) => match Encoding::for_bom(&this.raw) {
                Some((marked, bytes)) if marked == encoding => (encoding, bytes),
                _ => (encoding, 0),
            },
        };
        this.raw.drain(..mark);
        this.mark = mark as u64;
        this.decoder = (encoding != UTF_8).then(|| encoding.new_decoder_without_bom_handling());
        Ok(this)
    }

    /// The next byte of the text.
    pub(super) fn peek(&mut self) -> Result<Option<u8>, Problem> {
        while self.next == self.text.len() {
            if self.is_eof {
                return Ok(None);
            }
            self.fill()?;
        }
        Ok(Some(self.text[self.next]))
    }

    /// Consumes the peeked byte.
    pub(super) fn advance(&mut self) {
        self.next += 1;
    }

    /// Starts a new record at the cursor.
    pub(super) fn begin(&mut self) {
        self.begins = self.position();
        self.record = self.next;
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
    pub(super) fn go_to(&mut self, position: Position) -> Result<(), Problem> {
        if position.offset < self.begins.offset {
            return Err(Problem::usage("cannot seek backwards in the input"));
        }
        if let (Source::File(file), None) = (&mut self.source, &self.decoder) {
            let at = SeekFrom::Start(self.mark + position.offset);
            file.seek(at).map_err(|e| Problem::local("read of the input", &e))?;
            self.raw.clear();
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

    /// Reads and decodes the next chunk.
    fn fill(&mut self) -> Result<(), Problem> {
        if self.mark() > RECORD_BYTES_MAX {
            return Err(self.refuse(format!(
                "a record is longer than {RECORD_BYTES_MAX} bytes; check for an unclosed quote or \
                 bracket"
            )));
        }
        self.text.drain(..self.record);
        (self.record, self.next) = (0, self.next - self.record);
        let is_last = self.raw.is_empty() && self.read()? == 0;
        match &mut self.decoder {
            None => self.text.append(&mut self.raw),
            Some(decoder) => {
                let wanted = decoder.max_utf8_buffer_length_without_replacement(self.raw.len());
                let before = self.text.len();
                self.text.resize(before + wanted.unwrap_or(CHUNK_BYTES * 4), 0);
                let (result, _, written) = decoder.decode_to_utf8_without_replacement(
                    &self.raw,
                    &mut self.text[before..],
                    is_last,
                );
                self.text.truncate(before + written);
                self.raw.clear();
                if let DecoderResult::Malformed(..) = result {
                    let name = decoder.encoding().name();
                    let position = self.begins.line + line_ends(&self.text);
                    return Err(Problem::usage(format!("line {position} is not valid {name}")));
                }
            }
        }
        self.is_eof = is_last;
        Ok(())
    }

    /// Reads some bytes; 0 at the end.
    fn read(&mut self) -> Result<usize, Problem> {
        let before = self.raw.len();
        self.raw.resize(before + CHUNK_BYTES, 0);
        let read = loop {
            let read = match &mut self.source {
                Source::File(file) => file.read(&mut self.raw[before..]),
                Source::Stream(stream) => stream.read(&mut self.raw[before..]),
            };
            match read {
                Err(e) if e.kind() == ErrorKind::Interrupted => {}
                read => break read,
            }
        };
        let read = read.map_err(|e| Problem::local("read of the input", &e))?;
        self.raw.truncate(before + read);
        Ok(read)
    }

    /// Builds an error with the line number of the current record.
    pub(super) fn refuse(&self, why: impl std::fmt::Display) -> Problem {
        Problem::usage(format!("line {}: {why}", self.line()))
    }

    /// Rejects invalid UTF-8, unless the input is raw bytes.
    pub(super) fn check_text(&self, text: &[u8]) -> Result<(), Problem> {
        if !self.is_checked || std::str::from_utf8(text).is_ok() {
            return Ok(());
        }
        let shown: String = text.escape_ascii().to_string().chars().take(60).collect();
        Err(self.refuse(format!(
            "\"{shown}\" is not UTF-8: specify the encoding, for example --encoding windows-1252, \
             or --encoding bytes to import raw bytes"
        )))
    }
}

/// Detects the encoding from the first bytes. Also returns the length of the byte order mark.
fn encoding_of(start: &[u8]) -> (&'static Encoding, usize) {
    if let Some(marked) = Encoding::for_bom(start) {
        return marked;
    }
    // CSV and JSON start with ASCII, so in UTF-16 every second byte is zero.
    match start {
        [first, 0, second, 0, ..] if *first > 0 && *second > 0 => (UTF_16LE, 0),
        [0, first, 0, second, ..] if *first > 0 && *second > 0 => (UTF_16BE, 0),
        _ => (UTF_8, 0),
    }
}

/// Counts LF, CRLF and CR line endings.
fn line_ends(text: &[u8]) -> u64 {
    let ends = text.iter().enumerate().filter(|(i, byte)| match byte {
        b'\n' => true,
        b'\r' => text.get(i + 1) != Some(&b'\n'),
        _ => false,
    });
    ends.count() as u64
}
