//! The values in the text files of PostgreSQL (`COPY`) and MySQL (`--batch`, `INTO OUTFILE`).
//!
//! They have no quotes. A backslash escapes the next character, and `\N` alone is a null.

use super::input::TextInput;
use crate::TextError;

const NULL: &[u8] = b"\\N";

/// Appends the next value to `text`. A null is empty, as in the CSV of PostgreSQL.
pub(super) fn read_value(
    input: &mut TextInput,
    separator: u8,
    text: &mut Vec<u8>,
) -> Result<(), TextError> {
    let (mark, start) = (input.mark(), text.len());
    while let Some(mut byte) = input.peek()?.filter(|it| ![separator, b'\n'].contains(it)) {
        input.advance();
        // MySQL does not escape a CR, so only CR LF ends a row.
        if byte == b'\r' && input.peek()? == Some(b'\n') {
            input.back_to(input.mark() - 1);
            break;
        }
        if byte == b'\\' {
            let Some(next) = input.peek()? else {
                return Err(input.refuse("the input is truncated: it ends with a backslash"));
            };
            input.advance();
            byte = unescaped(next).unwrap_or(next);
        }
        text.push(byte);
    }
    if input.record()[mark..] == *NULL {
        text.truncate(start);
    }
    Ok(())
}

/// Whether a value has backslashes, and only such as these databases write.
pub(super) fn may_be_escaped(value: &[u8]) -> bool {
    let mut bytes = value.iter();
    while bytes.any(|byte| *byte == b'\\') {
        if bytes.next().is_none_or(|next| unescaped(*next).is_none()) {
            return value == NULL;
        }
    }
    value.contains(&b'\\')
}

fn unescaped(byte: u8) -> Option<u8> {
    Some(match byte {
        b'\\' => b'\\',
        b'0' => 0,
        b'b' => 0x08,
        b'f' => 0x0c,
        b'n' => b'\n',
        b'r' => b'\r',
        b't' => b'\t',
        b'v' => 0x0b,
        _ => return None,
    })
}
