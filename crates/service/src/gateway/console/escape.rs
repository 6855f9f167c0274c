//! Bytes as text that can be shown, edited and read back without loss: UTF-8 stays as it is,
//! except for `\\`, `\n`, `\t`, and `\xNN` for each byte that is invalid or invisible.

use atoll_base::Code;
use bytes::Bytes;

use super::error::ApiError;

/// Bytes of a value that lists show.
const PREVIEW_BYTES: usize = 256;

pub(super) fn escape(bytes: &[u8]) -> String {
    let hex = |byte: u8| format!("\\x{byte:02x}");
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                '\\' | '\n' | '\t' => text.extend(c.escape_default()),
                _ if is_invisible(c) => text.extend(c.encode_utf8(&mut [0; 4]).bytes().map(hex)),
                _ => text.push(c),
            }
        }
        text.extend(chunk.invalid().iter().copied().map(hex));
    }
    text
}

pub(super) fn unescape(text: &str) -> Result<Bytes, ApiError> {
    let digit = |byte: &u8| char::from(*byte).to_digit(16).unwrap_or(0) as u8;
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    loop {
        let (byte, length) = match rest {
            [] => return Ok(bytes.into()),
            [b'\\', b'\\', ..] => (b'\\', 2),
            [b'\\', b'n', ..] => (b'\n', 2),
            [b'\\', b't', ..] => (b'\t', 2),
            [b'\\', b'x', high, low, ..] if high.is_ascii_hexdigit() && low.is_ascii_hexdigit() => {
                (digit(high) << 4 | digit(low), 4)
            }
            [b'\\', ..] => {
                let at = text.len() - rest.len();
                let message = format!(r"invalid escape at byte {at}: use \\, \n, \t or \xNN");
                return Err(ApiError::new(Code::InvalidArgument, message));
            }
            [byte, ..] => (*byte, 1),
        };
        bytes.push(byte);
        rest = &rest[length..];
    }
}

/// The beginning of a value, escaped.
pub(super) fn preview(value: &[u8]) -> String {
    if value.len() <= PREVIEW_BYTES {
        return escape(value);
    }
    let starts_character = |at: &usize| value[*at] & 0xc0 != 0x80;
    let end = (PREVIEW_BYTES - 3..=PREVIEW_BYTES).rfind(starts_character);
    escape(&value[..end.unwrap_or(PREVIEW_BYTES)]) + "…"
}

/// The value as text, if a text area shows all of it and returns it unchanged.
pub(super) fn as_plain_text(value: &[u8]) -> Option<&str> {
    let needs_escape = |c| is_invisible(c) && !matches!(c, '\n' | '\t');
    std::str::from_utf8(value).ok().filter(|text| !text.contains(needs_escape))
}

/// Control characters, and characters that have no width or reorder the text around them.
fn is_invisible(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}')
        || matches!(c, '\u{2060}'..='\u{2069}' | '\u{ad}' | '\u{61c}' | '\u{feff}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_bytes_round_trip() {
        for pair in (0..=u16::MAX).map(u16::to_be_bytes) {
            assert_eq!(unescape(&escape(&pair)).unwrap(), &pair[..]);
        }
        assert_eq!(escape("ü\r\n\\\u{202e}".as_bytes()), r"ü\x0d\n\\\xe2\x80\xae");
    }

    #[test]
    fn invalid_escapes_are_refused() {
        for text in [r"\", r"\x1", r"\xzz", r"\q", r"\ü"] {
            assert!(unescape(text).is_err(), "{text}");
        }
    }

    #[test]
    fn preview_ends_between_characters() {
        assert_eq!(preview("€".repeat(100).as_bytes()), "€".repeat(85) + "…");
    }

    #[test]
    fn fuzz_escapes() {
        atoll_fuzz::check_text(&[r"a\x00\\b"], |text| unescape(text).ok());
    }
}
