//! Reads JSON, CSV and TSV records one at a time, with their positions in the file.

mod attributes;
mod columns;
mod database;
mod input;
mod members;
mod name;
mod objects;
#[cfg(test)]
mod tests;

use std::fs::File;
use std::io::Read;
use std::path::Path;

use bytes::Bytes;

pub use self::attributes::Kind;
use self::columns::Columns;
pub use self::columns::{Quotes, write_row};
pub use self::input::Position;
use self::input::TextInput;
use self::objects::Objects;
use crate::{Charset, Decode, Text, TextError};

/// The format of an import or export file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
pub enum FileFormat {
    /// JSON objects: one per line, multi-line, or in one array
    #[cfg_attr(feature = "clap", value(alias = "json"))]
    Jsonl,
    /// Comma-separated values with a header row
    Csv,
    /// Tab-separated values with a header row
    Tsv,
}

impl FileFormat {
    /// Detects the format from the file extension.
    #[must_use]
    pub fn of(path: &Path) -> Option<Self> {
        match path.extension()?.to_str()?.to_lowercase().as_str() {
            "jsonl" | "ndjson" | "json" => Some(Self::Jsonl),
            "csv" => Some(Self::Csv),
            "tsv" | "tab" => Some(Self::Tsv),
            _ => None,
        }
    }

    /// Detects the format from the first line that is not blank.
    fn of_content(input: &mut TextInput) -> Result<Self, TextError> {
        while input.peek()?.is_some_and(|byte| byte.is_ascii_whitespace()) {
            input.advance();
        }
        let mut format = match input.peek()? {
            None => {
                return Err(TextError::invalid(
                    "the input is empty: use --format jsonl, csv or tsv",
                ));
            }
            Some(b'{' | b'[') => Self::Jsonl,
            Some(_) => Self::Csv,
        };
        while format == Self::Csv {
            match input.peek()? {
                None | Some(b'\r' | b'\n') => break,
                Some(b'\t') => format = Self::Tsv,
                Some(_) => input.advance(),
            }
        }
        input.back_to(0);
        Ok(format)
    }

    fn separator(self) -> u8 {
        if self == Self::Tsv { b'\t' } else { b',' }
    }
}

/// Handling of spaces around CSV and TSV values.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
pub enum Spaces {
    /// Keep leading and trailing spaces
    Keep,
    /// Trim spaces from unquoted values
    Trim,
}

/// Selects the key and value of a record and how they are parsed.
#[derive(Clone, Debug)]
pub struct Fields {
    /// Name of the key field.
    pub key: String,
    /// Name of the value field; `None`: the whole record as a JSON object.
    pub value: Option<String>,
    /// Decodes keys and values in CSV and TSV.
    pub decode: Option<Decode>,
    /// `None`: detected from the file.
    pub quotes: Option<Quotes>,
    /// `None`: spaces are kept around values and rejected around keys.
    pub spaces: Option<Spaces>,
    /// Whether a record may have an empty key, or `null` as its key.
    pub allows_empty_keys: bool,
    /// Whether a row with one value, such as a footnote, is malformed in a table of more columns.
    pub refuses_lone_values: bool,
}

/// A key and value with their position in the input.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Pair {
    /// The key.
    pub key: Bytes,
    /// The value.
    pub value: Bytes,
    /// What the value is.
    pub kind: Kind,
    /// The line in which the record begins.
    pub line: u64,
    /// The position after the record.
    pub end: Position,
}

/// Reads records sequentially.
pub struct RecordReader {
    input: TextInput,
    source: Source,
    fields: Fields,
}

enum Source {
    Objects(Objects),
    Columns(Columns),
}

impl RecordReader {
    /// Reads a file from `from` on, which must be a record boundary. Without a format, the content
    /// decides.
    ///
    /// # Errors
    /// If reading fails, or a table has no header with the fields.
    pub fn open(
        file: File,
        (format, charset): (impl Into<Option<FileFormat>>, Charset),
        fields: Fields,
        from: Position,
    ) -> Result<Self, TextError> {
        let mut input = TextInput::open(file, charset)?;
        // An empty file is an export of no keys. An empty stream may mean that its writer failed.
        let format = format.into().or(input.peek()?.is_none().then_some(FileFormat::Jsonl));
        let mut this = Self::new(input, format, fields)?;
        if from != Position::START {
            this.input.go_to(from)?;
            if let Source::Objects(objects) = &mut this.source {
                objects.is_first = false;
            }
        }
        Ok(this)
    }

    /// Reads a stream from its beginning.
    ///
    /// # Errors
    /// As [`RecordReader::open`].
    pub fn of_stream(
        stream: impl Read + Send + 'static,
        (format, charset): (impl Into<Option<FileFormat>>, Charset),
        fields: Fields,
    ) -> Result<Self, TextError> {
        Self::new(TextInput::new(Text::new(stream, charset)?, charset), format.into(), fields)
    }

    fn new(
        mut input: TextInput,
        format: Option<FileFormat>,
        fields: Fields,
    ) -> Result<Self, TextError> {
        let format = format.map_or_else(|| FileFormat::of_content(&mut input), Ok)?;
        let is_for_tables =
            fields.decode.is_some() || fields.quotes.is_some() || fields.spaces.is_some();
        if is_for_tables && format == FileFormat::Jsonl {
            input.add_note(
                "flags",
                "--hex, --base64, --quotes and --spaces have no effect on JSON: field names such \
                 as key_hex give the encoding"
                    .to_owned(),
            );
        }
        let source = match format {
            FileFormat::Jsonl => Source::Objects(Objects::begin(&mut input)?),
            _ => {
                let columns = Columns::find(&mut input, format, &fields)?;
                if let Some(line) = columns.line_after_title {
                    let text = format!("line {line} is the header; skipping the lines above it");
                    input.add_note("title", text);
                }
                Source::Columns(columns)
            }
        };
        Ok(Self { input, source, fields })
    }

    /// The position after the header or the last record.
    #[must_use]
    pub fn position(&self) -> Position {
        self.input.position()
    }

    /// After an error: whether the end of the bad record is known, so that the next can be read.
    #[must_use]
    pub fn can_continue(&self) -> bool {
        self.input.is_record_read
    }

    /// What the user should be told about how the input is read. Reading records may append a few
    /// more notes.
    #[must_use]
    pub fn notes(&self) -> &[String] {
        &self.input.notes
    }

    /// For each of the [`Self::notes`], a word or two that notes of the same kind share.
    #[must_use]
    pub fn note_topics(&self) -> &[&'static str] {
        &self.input.topics
    }

    /// Adds a note about the last record, unless there is one on this topic.
    pub fn note(&mut self, topic: &'static str, why: std::fmt::Arguments<'_>) {
        self.input.note(topic, why);
    }

    /// The separator of a table; `None` for JSON.
    #[must_use]
    pub fn separator(&self) -> Option<u8> {
        match &self.source {
            Source::Objects(_) => None,
            Source::Columns(columns) => Some(columns.separator()),
        }
    }

    /// The next record; `None` at the end. A malformed record is an error and is never skipped.
    ///
    /// # Errors
    /// If reading fails or the record is malformed.
    pub fn next_pair(&mut self) -> Result<Option<Pair>, TextError> {
        let Self { input, source, fields, .. } = self;
        input.is_record_read = false;
        let found = match source {
            Source::Objects(objects) => objects.next(input, fields)?,
            Source::Columns(columns) => columns.next(input, fields)?,
        };
        let (line, end) = (input.line(), input.position());
        Ok(found.map(|(key, value, kind)| Pair { key, value, kind, line, end }))
    }
}
