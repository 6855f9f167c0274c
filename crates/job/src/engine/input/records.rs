//! Reads the records of a table or of JSON as lines `key TAB value`.

use std::io::{self, Cursor, Read};
use std::path::Path;

use atoll_text::record::{Fields, FileFormat, Pair, RecordReader};

use super::InputFile;
use crate::JobError;
use crate::engine::decimal::{Decimal, GROUP_SIGNS};
use crate::engine::escape;
use crate::engine::input_warnings::InputWarnings;
use crate::engine::options::InputOptions;
use crate::engine::progress::Progress;

/// How programs write a missing number.
const MISSING: [&[u8]; 3] = [b"", b"null", b"nan"];

/// The records of one file.
pub(crate) struct RecordLines {
    reader: RecordReader,
    name: String,
    has_values: bool,
    is_summed: bool,
    decimal: Option<[u8; 2]>,
    line: Cursor<Vec<u8>>,
    /// Where `line` starts among all lines.
    offset: u64,
    allowed: Vec<u64>,
}

impl RecordLines {
    pub(super) fn new(
        source: impl Read + Send + 'static,
        file: &InputFile,
        options: &InputOptions,
    ) -> io::Result<Self> {
        let name = |names: &[String]| names.get(file.input as usize).or(names.first()).cloned();
        let key = name(&options.keys).unwrap_or_else(|| "key".to_owned());
        let has_default = options.needs_values || options.keys.is_empty();
        let value = name(&options.values).or(has_default.then(|| "value".to_owned()));
        let has_values = value.is_some();
        let fields = Fields {
            value: value.or_else(|| Some(key.clone())),
            key,
            decode: None,
            quotes: options.quotes,
            spaces: options.spaces,
            allows_empty_keys: true,
            refuses_lone_values: false,
        };
        let format = options.format.or_else(|| FileFormat::of(Path::new(&file.name)));
        let reader = RecordReader::of_stream(source, (format, options.charset), fields)?;
        Ok(Self {
            reader,
            name: file.name.clone(),
            has_values,
            is_summed: options.is_summed,
            decimal: options.decimal,
            line: Cursor::default(),
            offset: 0,
            allowed: Vec::new(),
        })
    }

    /// Adds the warnings about the records that were read so far.
    pub(crate) fn add_warnings(&self, all: &mut InputWarnings) {
        for (topic, note) in self.reader.note_topics().iter().zip(self.reader.notes()) {
            all.add(topic, &format!("{}: {note}", self.name));
        }
    }

    /// Lets the malformed records at these offsets pass, as empty lines.
    pub(super) fn allow(&mut self, offsets: &[u64]) {
        self.allowed = offsets.to_vec();
    }

    /// Makes the line of the next record, which is empty for a malformed one. Returns the record's
    /// line number, or why it is malformed.
    fn advance(&mut self) -> io::Result<Option<Result<u64, String>>> {
        let pair = match self.reader.next_pair() {
            Ok(None) => return Ok(None),
            Ok(Some(pair)) => self.with_plain_number(pair),
            Err(error) if self.reader.can_continue() => Err(error.to_string()),
            Err(error) => return Err(error.into()),
        };
        self.offset += self.line.get_ref().len() as u64;
        self.line.set_position(0);
        let line = self.line.get_mut();
        line.clear();
        if let Ok(pair) = &pair {
            escape(&pair.key, line);
            if self.has_values {
                line.push(b'\t');
                escape(&pair.value, line);
            }
        }
        line.push(b'\n');
        Ok(Some(pair.map(|pair| pair.line)))
    }

    fn with_plain_number(&mut self, pair: Pair) -> Result<Pair, String> {
        let is_missing = |it: &&[u8]| pair.value.trim_ascii().eq_ignore_ascii_case(it);
        if self.is_summed && MISSING.iter().any(is_missing) {
            return Ok(Pair { value: "0".into(), ..pair });
        }
        let Some(signs) = self.decimal.filter(|_| self.has_values) else {
            self.note_thousands(&pair.value);
            return Ok(pair);
        };
        let is_refused = self.is_summed && pair.value.iter().any(u8::is_ascii_digit);
        match plain_number(&pair.value, signs, self.is_summed) {
            Some(number) => Ok(Pair { value: number.into(), ..pair }),
            // A function would read it by another rule, or ask for the option that was given.
            None if is_refused || Decimal::parse(&pair.value).is_ok() => Err(format!(
                "line {}: the value \"{}\" does not fit --decimal",
                pair.line,
                pair.value.escape_ascii()
            )),
            None => Ok(pair),
        }
    }

    /// Notes a number like `1.234` in a table that may come from where commas mark decimals.
    fn note_thousands(&mut self, value: &[u8]) {
        if self.is_summed
            && self.reader.separator().is_some_and(|separator| separator != b',')
            && value.contains(&b'.')
            && Decimal::parse(value).is_ok()
            && plain_number(value, *b",.", true).is_some()
        {
            let why = format_args!(
                "the dot in {} is read as a decimal point, as by --decimal point; if it separates \
                 thousands, use --decimal comma",
                value.trim_ascii().escape_ascii()
            );
            self.reader.note("thousands", why);
        }
    }

    /// For the line at `offset`, where its record starts in the file: the offset and, unless the
    /// record is malformed, the line number.
    pub(crate) fn origin(mut self, offset: u64) -> Option<(u64, Option<u64>)> {
        loop {
            let start = self.reader.position().offset;
            let line = self.advance().ok()??.ok();
            if self.offset >= offset {
                return Some((start, line));
            }
        }
    }
}

impl Read for RecordLines {
    /// A malformed record is an error that holds a [`JobError::BadRecord`].
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.line.position() == self.line.get_ref().len() as u64
            && let Some(Err(cause)) = self.advance()?
            && !self.allowed.contains(&self.offset)
        {
            let (file, offset) = (self.name.clone(), self.offset);
            return Err(io::Error::other(JobError::BadRecord { file, offset, cause }));
        }
        self.line.read(buffer)
    }
}

/// Records whose warnings go to the progress of a task when it has ended reading them.
pub(super) struct ReportedRecords<'p>(pub(super) Box<RecordLines>, pub(super) &'p Progress);

impl Read for ReportedRecords<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer)
    }
}

impl Drop for ReportedRecords<'_> {
    fn drop(&mut self) {
        self.0.add_warnings(&mut self.1.warnings());
    }
}

/// Rewrites a number like `-1.234,5` or `-1 234,5` as `-1234.5`. `None` if it is no number with
/// these signs. Spaces and apostrophes separate thousands only in a value that is summed: any other
/// may be text, such as a phone number.
fn plain_number(value: &[u8], [decimal, thousands]: [u8; 2], is_summed: bool) -> Option<Vec<u8>> {
    let text = std::str::from_utf8(value).ok()?;
    let text = if is_summed { text.trim() } else { text.trim_ascii() };
    let mut parts = text.splitn(2, char::from(decimal));
    let is_separator =
        |sign: char| sign == char::from(thousands) || is_summed && GROUP_SIGNS.contains(&sign);
    let groups: Vec<&[u8]> = parts.next()?.split(is_separator).map(str::as_bytes).collect();
    let mut number = groups.concat();
    if let Some(fraction) = parts.next() {
        number.push(b'.');
        number.extend_from_slice(fraction.as_bytes());
    }
    let first: Vec<u8> = groups[0].iter().copied().filter(u8::is_ascii_digit).collect();
    let is_grouped = groups.len() == 1
        || matches!(first[..], [b'1'..=b'9', ..])
            && first.len() <= 3
            && groups[1..].iter().all(|group| group.len() == 3);
    (is_grouped && Decimal::parse(&number).is_ok()).then_some(number)
}
