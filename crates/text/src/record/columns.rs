//! CSV and TSV reader and writer.
//!
//! CSV is parsed strictly by RFC 4180: an unclosed quote, or text after a closing quote, could
//! otherwise silently merge rows. The `csv` crate accepts both, so it is not used.
//!
//! TSV has no quoting standard: many programs write literal quotes, while spreadsheets and
//! `atoll export` quote values that need it. An ambiguous value is an error without `--quotes`.
//!
//! Spark escapes with backslashes, which nothing in a file announces. Where that breaks the rules
//! of CSV, the error names `--quotes backslash`. Where both readings are valid, a note does.
//! Another note names `--quotes database` for the escapes of PostgreSQL and MySQL.

use std::io::{self, Write};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde_json::{Map, Value};

use super::input::TextInput;
use super::name::find_name;
use super::{Fields, FileFormat, Kind, Spaces, database};
use crate::text::MARK;
use crate::{TextError, escaped};

/// Number of rows searched for the header.
const ROWS_ABOVE_MAX: usize = 10;

const QUOTING_REMEDY: &str =
    "a value that contains the separator or a line break must be quoted (sqlite3: -csv)";
const BACKSLASH_REMEDY: &str = "if \\\" stands for a quote, as Spark writes it, use --quotes \
                                backslash; --quotes text treats all quotes as literal";

/// The meaning of a quote at the start of a value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
pub enum Quotes {
    /// Quotes enclose values; a literal quote is doubled
    Csv,
    /// Quotes are part of the value
    Text,
    /// Quotes enclose values; inside them a backslash escapes, as Spark writes
    Backslash,
    /// Quotes are part of the value; a backslash escapes, as in the TSV of PostgreSQL and MySQL
    Database,
}

/// Separator and quoting rules of a file.
#[derive(Clone, Copy, Debug)]
struct Dialect {
    separator: u8,
    /// `None`: detected per value; an ambiguous value is an error.
    quotes: Option<Quotes>,
    /// Whether spaces after a separator are ignored.
    skips_spaces: bool,
}

/// The values of one row.
#[derive(Default)]
struct Row {
    text: Vec<u8>,
    /// The end offset of each value in `text`, and whether it was quoted.
    ends: Vec<(usize, bool)>,
    line: u64,
}

impl Row {
    fn get(&self, column: usize) -> Option<(&[u8], bool)> {
        let (end, is_quoted) = *self.ends.get(column)?;
        let start = column.checked_sub(1).map_or(0, |before| self.ends[before].0);
        Some((&self.text[start..end], is_quoted))
    }

    fn values(&self) -> impl Iterator<Item = (&[u8], bool)> {
        (0..self.ends.len()).filter_map(|column| self.get(column))
    }

    /// The number of non-blank values.
    fn filled(&self) -> usize {
        let is_filled = |(value, is_quoted): &(&[u8], bool)| {
            !value.is_empty() && *is_quoted || !value.trim_ascii().is_empty()
        };
        self.values().filter(is_filled).count()
    }
}

/// The column layout, taken from the header.
pub(super) struct Columns {
    dialect: Dialect,
    names: Vec<String>,
    key: usize,
    /// None: the whole row.
    value: Option<usize>,
    /// The columns of [`Kind::FIELDS`].
    kind: [Option<usize>; 2],
    /// The line of the header, if a title is above it.
    pub(super) line_after_title: Option<u64>,
}

impl Columns {
    /// Finds the header and detects the separator from it. Skips title rows above the header.
    pub(super) fn find(
        input: &mut TextInput,
        format: FileFormat,
        fields: &Fields,
    ) -> Result<Self, TextError> {
        input.begin();
        let usual = format.separator();
        let others = b",;\t|".iter().copied().filter(|separator| *separator != usual);
        let separators: Vec<u8> = [usual].into_iter().chain(others).collect();
        for rows in [1, ROWS_ABOVE_MAX] {
            for separator in &separators {
                input.back_to(0);
                if let Some(found) = Self::find_by(input, (format, *separator), rows, fields)? {
                    return Ok(found);
                }
            }
        }
        let mut first = Row::default();
        for separator in separators {
            input.back_to(0);
            let row = read_header(input, separator)?.unwrap_or_default();
            if row.ends.len() > first.ends.len() {
                first = row;
            }
        }
        if first.ends.is_empty() {
            return Err(TextError::invalid("the input is empty: it has no header"));
        }
        let known: Vec<_> = first.values().map(|(name, _)| String::from_utf8_lossy(name)).collect();
        let mut missing = [Some(&fields.key), fields.value.as_ref()].into_iter().flatten();
        let missing = missing.find(|name| !known.iter().any(|known| is_same(known, name)));
        let missing = missing.unwrap_or(&fields.key);
        Err(TextError::invalid(format!(
            "there is no column \"{missing}\"; the first row has: {}. --key and --value name the \
             columns, so the file needs a header (Spark: header=True, sqlite3: -header)",
            known.join(", ")
        )))
    }

    /// Looks for the header in the first `rows` rows that aren't blank.
    fn find_by(
        input: &mut TextInput,
        (format, separator): (FileFormat, u8),
        rows: usize,
        fields: &Fields,
    ) -> Result<Option<Self>, TextError> {
        let mut above = 0;
        for _ in 0..rows {
            let Some(row) = read_header(input, separator)? else { return Ok(None) };
            let names: Vec<String> = row
                .values()
                .map(|(name, _)| String::from_utf8_lossy(name).trim().to_owned())
                .collect();
            let find = |name: &String| find_name(names.iter().map(String::as_str), name);
            let key = find(&fields.key)?;
            let value = fields.value.as_ref().map(find).transpose()?;
            let (Some(key), None | Some(Some(_))) = (key, value) else {
                above = above.max(row.filled());
                continue;
            };
            let line = row.line;
            // A row with several values is not a title: it may be the real header.
            if above > 1 {
                return Err(TextError::invalid(format!(
                    "the header seems to be in line {line}: remove the lines above it"
                )));
            }
            let is_csv = format != FileFormat::Tsv || separator != b'\t';
            let is_quoted = row.values().any(|(_, is_quoted)| is_quoted);
            let detected = (is_csv || is_quoted).then_some(Quotes::Csv);
            let mut others = row.values().skip(1);
            let skips_spaces = names.len() > 1
                && others.all(|(name, is_quoted)| name.starts_with(b" ") && !is_quoted);
            let dialect = Dialect { separator, quotes: fields.quotes.or(detected), skips_spaces };
            let kind = Kind::FIELDS.map(|wanted| {
                names.iter().position(|name| is_same(&name.replace([' ', '-'], "_"), wanted))
            });
            let (value, line_after_title) = (value.flatten(), (above > 0).then_some(line));
            return Ok(Some(Self { dialect, names, key, value, kind, line_after_title }));
        }
        Ok(None)
    }

    pub(super) fn separator(&self) -> u8 {
        self.dialect.separator
    }

    /// The key and the value of the next row that isn't blank.
    pub(super) fn next(
        &self,
        input: &mut TextInput,
        fields: &Fields,
    ) -> Result<Option<(Bytes, Bytes, Kind)>, TextError> {
        let row = loop {
            input.begin();
            if self.skip_joined_header(input)? {
                continue;
            }
            match read_row(input, self.dialect)? {
                None => return Ok(None),
                Some(row) if row.filled() == 0 => {}
                Some(row) => break row,
            }
        };
        input.is_record_read = true;
        let (has, wanted) = (row.ends.len(), self.names.len());
        let is_more = row.values().skip(wanted).any(|(value, _)| !value.trim_ascii().is_empty());
        let needed = self.key.max(self.value.unwrap_or(0));
        let is_lone = has == 1 && self.names.iter().skip(1).any(|name| !name.is_empty());
        if is_more || has <= needed || is_lone && fields.refuses_lone_values {
            let remedy = match fields.quotes.is_none() && has_escaped_quote(input.record()) {
                true => BACKSLASH_REMEDY,
                false => QUOTING_REMEDY,
            };
            let why = format!("values in the row: {has}, in the header: {wanted}; {remedy}");
            return Err(input.refuse(why));
        }
        // An export may well have the key `key` with the value `value`.
        if self.is_header(&row) && self.names != ["key", "value"] {
            return Err(input.refuse("the row repeats the header, as in joined files"));
        }
        self.note_doubts(&row, input, fields);
        let key = self.value_of(&row, self.key, input, fields, "key")?;
        if key.is_empty() && !fields.allows_empty_keys {
            return Err(input.refuse("the key is empty"));
        }
        let value = match self.value {
            Some(column) => self.value_of(&row, column, input, fields, "value")?,
            None => self.whole(&row, input)?,
        };
        let kind = Kind::parse(self.attributes(&row)).map_err(|why| input.refuse(why))?;
        Ok(Some((key, value, kind)))
    }

    /// Skips the header of a file that was joined to the input. Only a byte order mark proves that
    /// such a row is not a record.
    fn skip_joined_header(&self, input: &mut TextInput) -> Result<bool, TextError> {
        if !input.skip_byte_order_mark()? {
            return Ok(false);
        }
        if read_header(input, self.dialect.separator)?.is_none_or(|row| self.is_header(&row)) {
            let why = format_args!("the row repeats the header of a joined file, and is skipped");
            input.note("joined", why);
            return Ok(true);
        }
        input.back_to(0);
        let why = format_args!(
            "the row begins with a byte order mark, and is read as a record with it: read joined \
             files one by one"
        );
        input.note("mark", why);
        Ok(false)
    }

    fn is_header(&self, row: &Row) -> bool {
        let mut names = row.values().zip(&self.names);
        names.all(|((value, _), name)| value.trim_ascii() == name.as_bytes())
    }

    /// Notes where the row is valid, but its writer may have meant something else.
    fn note_doubts(&self, row: &Row, input: &mut TextInput, fields: &Fields) {
        let (has, wanted) = (row.ends.len(), self.names.len());
        if self.names.iter().skip(has).any(|name| !name.is_empty()) {
            let why = format_args!(
                "values in the row: {has}, in the header: {wanted}; it is read as a record, but \
                 {QUOTING_REMEDY}"
            );
            input.note("short row", why);
        }
        if self.is_header(row) {
            let why = "the row repeats the header, and is read as a record: read joined files \
                       one by one";
            input.note("repeated header", format_args!("{why}"));
        }
        let separator = self.dialect.separator;
        if separator == b'\t'
            && matches!(self.dialect.quotes, None | Some(Quotes::Text))
            && row.values().any(|(value, is_quoted)| !is_quoted && database::may_be_escaped(value))
        {
            let why = format_args!(
                "backslashes are kept; if they are the escapes of PostgreSQL or MySQL, use \
                 --quotes database"
            );
            input.note("escapes", why);
        }
        for (value, _) in row.values().filter(|(_, quoted)| *quoted && fields.quotes.is_none()) {
            if may_have_escapes(value) {
                let why = format_args!(
                    "backslashes in a quoted value are kept, as by --quotes csv; if Spark wrote \
                     the file, use --quotes backslash"
                );
                input.note("backslash", why);
            }
            if separator == b'|' && !value.is_empty() && !needs_quotes(value, separator) {
                let why = format_args!(
                    "the quotes around a value are removed, as by --quotes csv; if sqlite3 wrote \
                     the file, use --quotes text"
                );
                input.note("quotes", why);
            }
        }
    }

    fn attributes<'r>(&self, row: &'r Row) -> [&'r [u8]; 2] {
        self.kind.map(|column| column.and_then(|it| row.get(it)).unwrap_or_default().0)
    }

    fn check_text(&self, row: &Row, text: &[u8], input: &TextInput) -> Result<(), TextError> {
        let is_bytes = self.attributes(row)[1].trim_ascii().ends_with(Kind::BYTES.as_bytes());
        if is_bytes { Ok(()) } else { input.check_text(text) }
    }

    fn value_of(
        &self,
        row: &Row,
        column: usize,
        input: &TextInput,
        fields: &Fields,
        what: &str,
    ) -> Result<Bytes, TextError> {
        let (mut text, is_quoted) = row.get(column).unwrap_or_default();
        if let (_, true) = Kind::split_type(self.attributes(row)[1]) {
            text = text.trim_prefix(b"'");
            if fields.decode.is_none() {
                // The spaces after the mark are data.
                return self.check_text(row, text, input).map(|()| Bytes::copy_from_slice(text));
            }
        }
        if let Some(decode) = fields.decode {
            let text = String::from_utf8_lossy(text.trim_ascii());
            return decode(&text).map_err(|why| input.refuse(why));
        }
        self.check_text(row, text, input)?;
        let trimmed = text.trim_ascii();
        let has_spaces = trimmed.len() < text.len() && !is_quoted;
        match fields.spaces {
            Some(Spaces::Trim) if has_spaces => Ok(Bytes::copy_from_slice(trimmed)),
            // The space is probably unintended, and lookups would miss the key.
            None if has_spaces && what == "key" => Err(input.refuse(format!(
                "the key \"{}\" begins or ends with a space: --spaces trim removes such spaces, \
                 --spaces keep stores them",
                escaped(text)
            ))),
            _ => Ok(Bytes::copy_from_slice(text)),
        }
    }

    /// The row as a JSON object, columns in the table's order.
    fn whole(&self, row: &Row, input: &TextInput) -> Result<Bytes, TextError> {
        let mut object = Map::new();
        for (name, (value, _)) in self.names.iter().zip(row.values()) {
            self.check_text(row, value, input)?;
            // Spreadsheets may write an empty, unnamed last column.
            if !name.is_empty() || !value.is_empty() {
                let (field, text): (_, Value) = match std::str::from_utf8(value) {
                    Ok(text) => (name.clone(), text.into()),
                    _ => (format!("{name}_base64"), STANDARD.encode(value).into()),
                };
                if object.get(&field).is_some_and(|earlier| *earlier != text) {
                    return Err(input.refuse(format!(
                        "two columns are named \"{name}\" and differ, but an object has room for \
                         one: rename one of them"
                    )));
                }
                object.insert(field, text);
            }
        }
        Ok(Bytes::from(Value::Object(object).to_string()))
    }
}

fn is_same(known: &str, wanted: &str) -> bool {
    known.trim().to_lowercase() == wanted.trim().to_lowercase()
}

/// Reads the next non-blank row as a header candidate. Malformed quotes are taken literally.
fn read_header(input: &mut TextInput, separator: u8) -> Result<Option<Row>, TextError> {
    loop {
        let mark = input.mark();
        let dialect = |quotes| Dialect { separator, quotes: Some(quotes), skips_spaces: false };
        let row = match read_row(input, dialect(Quotes::Csv)) {
            Ok(row) => row,
            Err(_) => {
                input.back_to(mark);
                read_row(input, dialect(Quotes::Text))?
            }
        };
        if row.as_ref().is_none_or(|row| row.filled() > 0) {
            return Ok(row);
        }
    }
}

/// The next row; none at the end.
fn read_row(input: &mut TextInput, dialect: Dialect) -> Result<Option<Row>, TextError> {
    if input.peek()?.is_none() {
        return Ok(None);
    }
    let mut row = Row { line: input.position().line, ..Row::default() };
    loop {
        let is_quoted = read_value(input, dialect, &mut row.text)?;
        row.ends.push((row.text.len(), is_quoted));
        match input.peek()? {
            Some(byte) if byte == dialect.separator => input.advance(),
            _ => break,
        }
    }
    if input.peek()? == Some(b'\r') {
        input.advance();
        if input.peek()? == Some(b'\n') {
            input.advance();
        }
    } else if input.peek()? == Some(b'\n') {
        input.advance();
    }
    Ok(Some(row))
}

/// Appends the next value to `text` and returns whether it was quoted.
fn read_value(
    input: &mut TextInput,
    dialect: Dialect,
    text: &mut Vec<u8>,
) -> Result<bool, TextError> {
    while dialect.skips_spaces && input.peek()? == Some(b' ') {
        input.advance();
    }
    if dialect.quotes == Some(Quotes::Database) {
        return database::read_value(input, dialect.separator, text).map(|()| false);
    }
    let (mark, start) = (input.mark(), text.len());
    if input.peek()? == Some(b'"') && dialect.quotes != Some(Quotes::Text) {
        let quoted = read_quoted(input, dialect, text)?;
        let refuse =
            |why: String| Err(TextError::invalid(format!("line {}: {why}", input.line_at(mark))));
        match (quoted, dialect.quotes) {
            (Quoted::Needed, _) | (Quoted::Optional, Some(_)) => return Ok(true),
            (_, None | Some(Quotes::Csv)) if has_escaped_quote(&input.record()[mark..]) => {
                return refuse(format!(
                    "a quoted value has a backslash before a quote; {BACKSLASH_REMEDY}"
                ));
            }
            (Quoted::Optional, None) => {
                let value = escaped(&text[start..]);
                return refuse(format!(
                    "the quotes of \"{value}\" may belong to the value or only enclose it: --quotes \
                     text keeps them, --quotes csv removes them"
                ));
            }
            (Quoted::Malformed(why), Some(_)) => {
                return refuse(format!(
                    "{why}; double each quote inside a quoted value, or use --quotes text to \
                     treat all quotes as literal"
                ));
            }
            (Quoted::Malformed(_), None) => {}
        }
        text.truncate(start);
        input.back_to(mark);
    }
    input.read_field(dialect.separator, text)?;
    Ok(false)
}

/// Whether a backslash precedes a quote in the text of a file.
fn has_escaped_quote(text: &[u8]) -> bool {
    memchr::memmem::find(text, b"\\\"").is_some()
}

/// Whether a quoted value that was read as CSV looks as if its backslashes were escapes: one
/// precedes its first quote, or it has no quotes and its backslashes come in pairs.
fn may_have_escapes(value: &[u8]) -> bool {
    let mut runs = value.split(|byte| *byte != b'\\');
    match memchr::memchr(b'"', value) {
        Some(quote) => value[..quote].ends_with(b"\\"),
        None => value.contains(&b'\\') && runs.all(|run| run.len() % 2 == 0),
    }
}

fn is_end(byte: u8, separator: u8) -> bool {
    byte == separator || matches!(byte, b'\r' | b'\n')
}

/// The result of parsing a value that starts with a quote.
enum Quoted {
    /// The value requires quoting.
    Needed,
    /// The value could be written without quotes.
    Optional,
    /// The quoting is malformed, for this reason.
    Malformed(&'static str),
}

/// Reads a quoted value and appends its unescaped content to `text`.
fn read_quoted(
    input: &mut TextInput,
    Dialect { separator, quotes, .. }: Dialect,
    text: &mut Vec<u8>,
) -> Result<Quoted, TextError> {
    let start = text.len();
    input.advance();
    loop {
        let Some(byte) = input.peek()? else {
            return Ok(Quoted::Malformed("a quote begins a value and is never closed"));
        };
        input.advance();
        if byte == b'\\'
            && quotes == Some(Quotes::Backslash)
            && let Some(escaped @ (b'"' | b'\\')) = input.peek()?
        {
            input.advance();
            text.push(escaped);
            continue;
        }
        if byte != b'"' {
            text.push(byte);
            continue;
        }
        if input.peek()? != Some(b'"') {
            break;
        }
        input.advance();
        text.push(byte);
    }
    while input.peek()? == Some(b' ') {
        input.advance();
    }
    if input.peek()?.is_some_and(|byte| !is_end(byte, separator)) {
        return Ok(Quoted::Malformed("text follows the quote that closes a value"));
    }
    Ok(if needs_quotes(&text[start..], separator) { Quoted::Needed } else { Quoted::Optional })
}

/// Whether a value must be quoted to round-trip.
fn needs_quotes(value: &[u8], separator: u8) -> bool {
    value.trim_ascii().len() < value.len()
        || value.starts_with(MARK.as_bytes())
        || value.iter().any(|byte| *byte == b'"' || is_end(*byte, separator))
}

/// Writes one row as [`RecordReader`](super::RecordReader) reads it.
///
/// # Errors
/// Those of `out`.
pub fn write_row<const N: usize>(
    out: &mut dyn Write,
    format: FileFormat,
    values: [&[u8]; N],
) -> io::Result<()> {
    let separator = format.separator();
    for (column, value) in values.into_iter().enumerate() {
        let end = if column + 1 < N { separator } else { b'\n' };
        if needs_quotes(value, separator) {
            out.write_all(b"\"")?;
            for (i, part) in value.split(|byte| *byte == b'"').enumerate() {
                out.write_all(if i > 0 { b"\"\"" } else { b"" })?;
                out.write_all(part)?;
            }
            out.write_all(b"\"")?;
        } else {
            out.write_all(value)?;
        }
        out.write_all(&[end])?;
    }
    Ok(())
}
