//! Reads a sequence of JSON objects: one per line, multi-line, or in one array.
//!
//! Values are stored verbatim, which preserves number precision and field order.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;

use super::input::TextInput;
use super::{Fields, Kind, find_name};
use crate::{Decode, TextError, from_base64, from_hex};

/// Maximum number of field names in an error message.
const NAMED_MAX: usize = 12;

/// The unparsed fields of an object.
type Members<'a> = BTreeMap<String, &'a RawValue>;

/// Parser state: whether the objects are inside an array.
pub(super) struct Objects {
    is_list: bool,
}

impl Objects {
    /// Consumes the opening bracket if the input is an array.
    pub(super) fn begin(input: &mut TextInput) -> Result<Self, TextError> {
        input.begin();
        let is_list = skip(input, b"")? == Some(b'[');
        if is_list {
            input.advance();
        }
        Ok(Self { is_list })
    }

    /// The key and the value of the next object.
    pub(super) fn next(
        &self,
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
                return Err(input.refuse(format!(
                    "a JSON object is expected, for example {{\"key\": \"a\", \"value\": \"b\"}}, \
                     one per line or all in one array; found {shown}"
                )));
            }
        }
        read_object(input)?;
        input.is_record_read = true;
        let text = input.record();
        input.check_text(text)?;
        let members: Members<'_> =
            serde_json::from_slice(text).map_err(|e| syntax_error(input, &e))?;
        let key = member(&members, &fields.key).map_err(|why| input.refuse(why))?;
        if key.is_empty() && !fields.allows_empty_keys {
            return Err(input.refuse("the key is empty"));
        }
        let value = match &fields.value {
            Some(name) => member(&members, name).map_err(|why| input.refuse(why))?,
            None => Bytes::copy_from_slice(text),
        };
        let kind = kind_of(&members).map_err(|why| input.refuse(why))?;
        Ok(Some((key, value, kind)))
    }
}

fn kind_of(members: &Members<'_>) -> Result<Kind, String> {
    let [time, kind] = Kind::FIELDS.map(|name| {
        let found = members.get(name).filter(|value| value.get() != "null");
        found.map_or(Ok(Bytes::new()), |value| text_of(value))
    });
    Kind::parse([&time?, &kind?])
}

/// Skips whitespace and `others`, and peeks at the next byte.
fn skip(input: &mut TextInput, others: &[u8]) -> Result<Option<u8>, TextError> {
    loop {
        match input.peek()? {
            Some(byte) if byte.is_ascii_whitespace() || others.contains(&byte) => input.advance(),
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

/// Extracts a field: the content of a string, or any other value as JSON. Fields with the suffix
/// `_base64` or `_hex` are decoded.
fn member(members: &Members<'_>, name: &str) -> Result<Bytes, String> {
    if let Some(value) = members.get(name) {
        return text_of(value);
    }
    for (ending, decode) in [("_base64", from_base64 as Decode), ("_hex", from_hex)] {
        if let Some(value) = members.get(&format!("{name}{ending}")) {
            let text = String::from_utf8_lossy(&text_of(value)?).into_owned();
            return decode(&text);
        }
    }
    let names: Vec<&str> = members.keys().map(String::as_str).collect();
    let found = find_name(names.iter().copied(), name).map_err(|why| why.to_string())?;
    if let Some(found) = found {
        return text_of(members[names[found]]);
    }
    let more = if names.len() > NAMED_MAX { ", ..." } else { "" };
    let names = names[..names.len().min(NAMED_MAX)].join(", ");
    Err(format!("the object has no field \"{name}\"; it has: {names}{more}"))
}

fn text_of(value: &RawValue) -> Result<Bytes, String> {
    let json = value.get();
    match json.starts_with('"') {
        true => serde_json::from_str::<String>(json).map(Bytes::from).map_err(|e| e.to_string()),
        false => Ok(Bytes::copy_from_slice(json.as_bytes())),
    }
}
