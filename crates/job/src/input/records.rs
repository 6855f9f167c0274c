//! Reads the records of a table or of JSON as lines `key TAB value`.

use std::io::{self, Cursor, Read};
use std::path::Path;

use atoll_text::record::{Fields, FileFormat, Pair, RecordReader};

use super::InputFile;
use crate::decimal::Decimal;
use crate::escape;
use crate::options::InputOptions;

/// The records of one file.
pub(crate) struct RecordLines {
    reader: RecordReader,
    has_values: bool,
    decimal: Option<[u8; 2]>,
    line: Cursor<Vec<u8>>,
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
        };
        let format = options.format.or_else(|| FileFormat::of(Path::new(&file.name)));
        let reader = RecordReader::of_stream(source, (format, options.charset), fields)?;
        Ok(Self { reader, has_values, decimal: options.decimal, line: Cursor::default() })
    }

    pub(crate) fn notes(&self) -> &[String] {
        self.reader.notes()
    }

    /// Makes the line of the next record.
    fn advance(&mut self) -> io::Result<Option<Pair>> {
        let Some(pair) = self.reader.next_pair()? else { return Ok(None) };
        self.line.set_position(0);
        let line = self.line.get_mut();
        line.clear();
        escape(&pair.key, line);
        if self.has_values {
            line.push(b'\t');
            let number = self.decimal.and_then(|signs| plain_number(&pair.value, signs));
            escape(number.as_deref().unwrap_or(&pair.value), line);
        }
        line.push(b'\n');
        Ok(Some(pair))
    }

    /// For the line at `offset`, where its record starts in the file: offset and line number.
    pub(crate) fn origin(mut self, offset: u64) -> Option<(u64, u64)> {
        let (mut at, mut start) = (0, self.reader.position().offset);
        loop {
            let pair = self.advance().ok()??;
            at += self.line.get_ref().len() as u64;
            if at > offset {
                return Some((start, pair.line));
            }
            start = pair.end.offset;
        }
    }
}

impl Read for RecordLines {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.line.position() == self.line.get_ref().len() as u64 {
            self.advance()?;
        }
        self.line.read(buffer)
    }
}

/// Rewrites a number like `-1.234,5` as `-1234.5`. `None` if it is no number with these signs.
fn plain_number(value: &[u8], [decimal, thousands]: [u8; 2]) -> Option<Vec<u8>> {
    let mut parts = value.trim_ascii().splitn(2, |byte| *byte == decimal);
    let groups: Vec<&[u8]> = parts.next()?.split(|byte| *byte == thousands).collect();
    let mut number = groups.concat();
    if let Some(fraction) = parts.next() {
        number.push(b'.');
        number.extend_from_slice(fraction);
    }
    let is_grouped = groups[1..].iter().all(|group| group.len() == 3);
    (is_grouped && Decimal::parse(&number).is_ok()).then_some(number)
}
