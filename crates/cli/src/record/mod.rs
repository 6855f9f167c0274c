//! Reads JSON, CSV and TSV records one at a time, with their positions in the file.

mod attributes;
mod columns;
mod input;
mod objects;
#[cfg(test)]
mod tests;

use std::io::Read;
use std::path::Path;

use atoll_client::Bytes;
use clap::ValueEnum;

pub(crate) use self::attributes::Kind;
use self::columns::Columns;
pub(crate) use self::columns::{Quotes, write_row};
use self::input::TextInput;
pub(crate) use self::input::{Charset, Position};
use self::objects::Objects;
use super::exit::Problem;
use super::output::note;
use super::text::Encoding;

/// The format of an import or export file.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum FileFormat {
    /// JSON objects: one per line, multi-line, or in one array
    #[value(alias = "json")]
    Jsonl,
    /// Comma-separated values with a header row
    Csv,
    /// Tab-separated values with a header row
    Tsv,
}

impl FileFormat {
    /// Detects the format from the file extension.
    pub(crate) fn of(path: &Path) -> Option<Self> {
        match path.extension()?.to_str()?.to_lowercase().as_str() {
            "jsonl" | "ndjson" | "json" => Some(Self::Jsonl),
            "csv" => Some(Self::Csv),
            "tsv" | "tab" => Some(Self::Tsv),
            _ => None,
        }
    }

    fn separator(self) -> u8 {
        if self == Self::Tsv { b'\t' } else { b',' }
    }
}

/// Handling of spaces around CSV and TSV values.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum Spaces {
    /// Keep leading and trailing spaces
    Keep,
    /// Trim spaces from unquoted values
    Trim,
}

/// Selects the key and value of a record and how they are parsed.
#[derive(Clone, Debug)]
pub(crate) struct Fields {
    /// Name of the key field.
    pub(crate) key: String,
    /// Name of the value field; `None`: the whole record as a JSON object.
    pub(crate) value: Option<String>,
    /// Encoding of keys and values in CSV and TSV.
    pub(crate) encoding: Encoding,
    /// `None`: detected from the file.
    pub(crate) quotes: Option<Quotes>,
    /// `None`: spaces are kept around values and rejected around keys.
    pub(crate) spaces: Option<Spaces>,
}

/// A key and value with their position in the input.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Pair {
    pub(crate) key: Bytes,
    pub(crate) value: Bytes,
    pub(crate) kind: Kind,
    /// The line in which the record begins.
    pub(crate) line: u64,
    /// The position after the record.
    pub(crate) end: Position,
}

/// Reads records sequentially.
pub(crate) struct RecordReader {
    input: TextInput,
    source: Source,
    fields: Fields,
}

enum Source {
    Objects(Objects),
    Columns(Columns),
}

impl RecordReader {
    /// Opens a file and seeks to `from`, which must be a record boundary.
    pub(crate) fn open(
        path: &Path,
        (format, charset): (FileFormat, Charset),
        fields: Fields,
        from: Position,
    ) -> Result<Self, Problem> {
        let mut this = Self::new(TextInput::open(path, charset)?, format, fields)?;
        if from != Position::START {
            this.input.go_to(from)?;
        }
        Ok(this)
    }

    /// Reads a stream from its beginning.
    pub(crate) fn of_stream(
        stream: impl Read + Send + 'static,
        (format, charset): (FileFormat, Charset),
        fields: Fields,
    ) -> Result<Self, Problem> {
        Self::new(TextInput::of_stream(stream, charset)?, format, fields)
    }

    fn new(mut input: TextInput, format: FileFormat, fields: Fields) -> Result<Self, Problem> {
        let is_for_tables = fields.encoding != Encoding::Plain
            || fields.quotes.is_some()
            || fields.spaces.is_some();
        if is_for_tables && format == FileFormat::Jsonl {
            note!(
                "--hex, --base64, --quotes and --spaces have no effect on JSON: field names such as \
                 key_hex give the encoding"
            );
        }
        let source = match format {
            FileFormat::Jsonl => Source::Objects(Objects::begin(&mut input)?),
            _ => Source::Columns(Columns::find(&mut input, format, &fields)?),
        };
        Ok(Self { input, source, fields })
    }

    /// The next record; `None` at the end. A malformed record is an error and is never skipped.
    pub(crate) fn next(&mut self) -> Result<Option<Pair>, Problem> {
        let Self { input, source, fields } = self;
        let found = match source {
            Source::Objects(objects) => objects.next(input, fields)?,
            Source::Columns(columns) => columns.next(input, fields)?,
        };
        let (line, end) = (input.line(), input.position());
        Ok(found.map(|(key, value, kind)| Pair { key, value, kind, line, end }))
    }
}

/// The index of `wanted` in `names`: an exact match, or else a unique match that ignores case and
/// surrounding spaces.
fn find_name<'a>(
    names: impl Iterator<Item = &'a str> + Clone,
    wanted: &str,
) -> Result<Option<usize>, Problem> {
    let simple = |name: &str| name.trim().to_lowercase();
    let places = |is_it: &dyn Fn(&str) -> bool| {
        let all = names.clone().enumerate().filter(|(_, name)| is_it(name));
        all.map(|(position, _)| position).collect::<Vec<usize>>()
    };
    let mut found = places(&|name| name == wanted);
    if found.is_empty() {
        let wanted = simple(wanted);
        found = places(&|name| simple(name) == wanted);
    }
    match found[..] {
        [] => Ok(None),
        [only] => Ok(Some(only)),
        [first, second, ..] => Err(Problem::usage(format!(
            "\"{wanted}\" is ambiguous, column {} or column {}: rename one of them",
            first + 1,
            second + 1
        ))),
    }
}
