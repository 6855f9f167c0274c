//! A message and its headers.

/// The largest message, headers included, bytes.
pub const MESSAGE_BYTES_MAX: usize = 1 << 20;

/// How a block of headers begins.
const VERSION: &str = "NATS/1.0";

/// A message that is being delivered: borrowed, since it is copied into the buffers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Message<'a> {
    /// The destination subject.
    pub subject: &'a str,
    /// The reply subject; empty for none.
    pub reply: &'a str,
    /// The block of headers as [`Headers`] writes it; empty for none.
    pub headers: &'a [u8],
    /// The content.
    pub payload: &'a [u8],
}

impl Message<'_> {
    /// The size that counts against [`MESSAGE_BYTES_MAX`].
    #[must_use]
    pub fn size(&self) -> usize {
        self.headers.len() + self.payload.len()
    }
}

/// Why headers can't be sent or read.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum HeadersError {
    /// A name is empty or contains a separator.
    #[error("header name {0:?} is empty or has a colon, a space or a line break in it")]
    Name(String),
    /// A value contains a line break.
    #[error("the value of header {0:?} has a line break in it")]
    Value(String),
    /// The header block is malformed.
    #[error("headers don't begin with {VERSION} or have a line without a colon")]
    Malformed,
}

/// Names and values beside a message's payload, in order; a name may come more than once.
///
/// Between nodes and for NATS clients they are one block of text: `NATS/1.0`, then a line
/// `name: value` each, then an empty line; lines end with CR LF.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Headers(Vec<(String, String)>);

impl Headers {
    /// Checks names and values.
    ///
    /// # Errors
    /// When a name or value contains its separator.
    pub fn new(headers: impl IntoIterator<Item = (String, String)>) -> Result<Self, HeadersError> {
        let headers: Vec<_> = headers.into_iter().collect();
        for (name, value) in &headers {
            if name.is_empty() || name.contains([':', ' ', '\t', '\r', '\n']) {
                return Err(HeadersError::Name(name.clone()));
            }
            if value.contains(['\r', '\n']) {
                return Err(HeadersError::Value(name.clone()));
            }
        }
        Ok(Self(headers))
    }

    /// Parses a header block. Invalid UTF-8 is replaced; a status after the version is skipped.
    ///
    /// # Errors
    /// If the block is malformed.
    pub fn decode(block: &[u8]) -> Result<Self, HeadersError> {
        if block.is_empty() {
            return Ok(Self::default());
        }
        let text = String::from_utf8_lossy(block);
        let lines = text.strip_prefix(VERSION).ok_or(HeadersError::Malformed)?.split("\r\n");
        let lines = lines.skip(1).take_while(|line| !line.is_empty());
        let headers = lines.map(|line| {
            let (name, value) = line.split_once(':').ok_or(HeadersError::Malformed)?;
            Ok((name.trim().to_owned(), value.trim().to_owned()))
        });
        headers.collect::<Result<_, _>>().map(Self)
    }

    /// The block; empty without headers.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        if self.0.is_empty() {
            return Vec::new();
        }
        let mut block = format!("{VERSION}\r\n");
        for (name, value) in &self.0 {
            block.extend([name, ": ", value, "\r\n"]);
        }
        block.push_str("\r\n");
        block.into_bytes()
    }

    /// Names and values in order.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_headers() {
        atoll_fuzz::check_from(["NATS/1.0 404\r\nA: b\r\nC: d\r\n\r\n"], |bytes| {
            Headers::decode(&bytes)
        });
    }
}
