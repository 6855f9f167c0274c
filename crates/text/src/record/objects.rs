//! Reads a sequence of JSON objects: one per line, multi-line, or in one array.
//!
//! Values are stored verbatim, which preserves number precision and field order.

use bytes::Bytes;
use serde::de::IgnoredAny;

use super::input::TextInput;
use super::members::{Member, Members};
use super::{Fields, Kind};
use crate::TextError;

/// Parser state.
pub(super) struct Objects {
    /// Whether the objects are inside an array.
    is_list: bool,
    /// Whether the next object is the first of the input.
    pub(super) is_first: bool,
}

impl Objects {
    /// Consumes the opening bracket if the input is an array.
    pub(super) fn begin(input: &mut TextInput) -> Result<Self, TextError> {
        input.begin();
        let is_list = skip(input, b"")? == Some(b'[');
        if is_list {
            input.advance();
        }
        Ok(Self { is_list, is_first: true })
    }

    /// The key and the value of the next object.
    pub(super) fn next(
        &mut self,
        input: &mut TextInput,
        fields: &Fields,
    ) -> Result<Option<(Bytes, Bytes, Kind)>, TextError> {
        let between: &[u8] = if self.is_list { b"," } else { b"" };
        let first = skip(input, between)?;
        input.begin();
        match first {
            Some(b'{') => {}
            None if self.is_list => {
                return Err(input.refuse("the input is truncated: the array is not closed"));
            }
            None => return Ok(None),
            Some(b']') if self.is_list => {
                input.advance();
                return match skip(input, b"")? {
                    None => Ok(None),
                    Some(_) => Err(input.refuse("unexpected text after the array")),
                };
            }
            Some(_) => {
                let shown = line_of(input)?;
                if !self.is_list {
                    input.read_field(b'\n', &mut Vec::new())?;
                    input.is_record_read = true;
                }
                return Err(input.refuse(format!(
                    "a JSON object is expected, for example {{\"key\": \"a\", \"value\": \"b\"}}, \
                     one per line or all in one array; found {shown}"
                )));
            }
        }
        read_object(input)?;
        input.is_record_read = true;
        let is_first = std::mem::take(&mut self.is_first);
        let text = input.record();
        input.check_text(text)?;
        let members = Members::parse(text).map_err(|e| syntax_error(input, &e))?;
        let key = members.find(&fields.key).map_err(|why| input.refuse(why))?;
        let may_be_table =
            is_first && !self.is_list && key.is_none_or(Member::is_nested) && members.is_table();
        let pair = pair_of(&members, key, text, fields).map_err(|why| input.refuse(why));
        // Only the end of the input tells a table from a first record with a composite key.
        if may_be_table && skip(input, b"")?.is_none() {
            input.is_record_read = false;
            let lack = pair.err().map(|lack| format!(" ({lack})")).unwrap_or_default();
            return Err(TextError::invalid(format!(
                "the input is one JSON object that seems to hold a whole table{lack}: write an \
                 object for each row, in pandas with reset_index().to_json(orient=\"records\"); \
                 put [ ] around a single record"
            )));
        }
        pair.map(Some)
    }
}

/// The key, value and kind of the object `text`.
fn pair_of(
    members: &Members<'_>,
    key: Option<Member<'_>>,
    text: &[u8],
    fields: &Fields,
) -> Result<(Bytes, Bytes, Kind), String> {
    let member = key.ok_or_else(|| members.lacks(&fields.key))?;
    let key = member.text()?;
    if !fields.allows_empty_keys && (key.is_empty() || member.is_missing()) {
        let what = if key.is_empty() { "empty".into() } else { String::from_utf8_lossy(&key) };
        return Err(format!("the key is {what}: give the record a key, or remove it"));
    }
    let value = match &fields.value {
        Some(name) => {
            let remedy = "Spark writes null fields only with ignoreNullFields=False";
            let lack = || format!("{} ({remedy})", members.lacks(name));
            members.find(name)?.ok_or_else(lack)?.text()?
        }
        None => Bytes::copy_from_slice(text),
    };
    let [time, kind] = Kind::FIELDS.map(|name| {
        members.exact(name)?.filter(|it| !it.is_missing()).map_or(Ok(Bytes::new()), Member::text)
    });
    Ok((key, value, Kind::parse([&time?, &kind?])?))
}

/// Skips whitespace, the byte order marks of joined files and `others`, and peeks at the next byte.
fn skip(input: &mut TextInput, others: &[u8]) -> Result<Option<u8>, TextError> {
    loop {
        match input.peek()? {
            Some(byte) if byte.is_ascii_whitespace() || others.contains(&byte) => input.advance(),
            _ if input.skip_byte_order_mark()? => {}
            other => return Ok(other),
        }
    }
}

/// Up to 40 bytes of the current line, for an error message.
fn line_of(input: &mut TextInput) -> Result<String, TextError> {
    while input.mark() < 40 && input.peek()?.is_some_and(|byte| !matches!(byte, b'\r' | b'\n')) {
        input.advance();
    }
    Ok(input.record().escape_ascii().to_string())
}

/// Reads from the bracket that opens an object to the one that closes it.
fn read_object(input: &mut TextInput) -> Result<(), TextError> {
    let (mut depth, mut is_string, mut is_escaped) = (0_u32, false, false);
    while let Some(byte) = input.peek()? {
        if is_string && byte == b'\n' {
            break; // JSON strings cannot span lines
        }
        input.advance();
        match byte {
            _ if is_escaped => is_escaped = false,
            b'\\' if is_string => is_escaped = true,
            b'"' => is_string = !is_string,
            _ if is_string => {}
            b'{' | b'[' => depth += 1,
            b'}' | b']' => {
                depth -= 1;
                if depth == 0 {
                    return Ok(());
                }
            }
            _ => {}
        }
    }
    match serde_json::from_slice::<IgnoredAny>(input.record()) {
        Err(error) => Err(syntax_error(input, &error)),
        Ok(_) => Err(input.refuse("the object is not closed")),
    }
}

/// Converts a JSON error to one with the line number in the input.
fn syntax_error(input: &TextInput, error: &serde_json::Error) -> TextError {
    if error.is_eof() {
        return input.refuse("an object begins here and is not closed");
    }
    let line = input.line() + (error.line() as u64).saturating_sub(1);
    let text = error.to_string();
    let text = text.split(" at line ").next().unwrap_or_default();
    TextError::invalid(format!("line {line}, column {}: {text}", error.column()))
}
