//! Bytes that are written as text.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;

/// [`from_hex`] or [`from_base64`].
pub type Decode = fn(&str) -> Result<Bytes, String>;

/// Decodes base64 with padding.
///
/// # Errors
/// A message with the text and the cause.
pub fn from_base64(text: &str) -> Result<Bytes, String> {
    let refuse = |error| format!("\"{}\" is not base64: {error}", text.escape_debug());
    STANDARD.decode(text).map(Bytes::from).map_err(refuse)
}

/// Decodes hexadecimal digits.
///
/// # Errors
/// A message with the text and the cause.
pub fn from_hex(text: &str) -> Result<Bytes, String> {
    let refuse = |_| {
        format!("\"{}\" is not hexadecimal: two digits per byte are expected", text.escape_debug())
    };
    hex::decode(text).map(Bytes::from).map_err(refuse)
}

/// Formats bytes for display, escaping control characters and invalid UTF-8.
#[must_use]
pub fn escaped(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) if !text.contains(char::is_control) => text.to_owned(),
        _ => bytes.escape_ascii().to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_hex_and_base64() {
        atoll_fuzz::check_text(&["00ff1A"], from_hex);
        atoll_fuzz::check_text(&["aGVsbG8="], from_base64);
    }
}
