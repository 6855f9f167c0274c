//! Text encodings of keys and values: plain, hexadecimal or base64.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use atoll_client::Bytes;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use serde_json::{Value, json};

use super::exit::Problem;

/// The encoding of keys and values in arguments and output.
#[derive(Args, Clone, Copy, Debug, Default)]
pub(crate) struct TextArgs {
    /// Read and print keys and values in hexadecimal
    #[arg(long, conflicts_with = "base64")]
    hex: bool,
    /// Read and print keys and values in base64
    #[arg(long)]
    base64: bool,
}

/// How bytes are written as text.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Encoding {
    /// Unencoded.
    Plain,
    /// Hexadecimal.
    Hex,
    /// Base64 with padding.
    Base64,
}

impl TextArgs {
    pub(crate) fn encoding(self) -> Encoding {
        match (self.hex, self.base64) {
            (true, _) => Encoding::Hex,
            (_, true) => Encoding::Base64,
            _ => Encoding::Plain,
        }
    }
}

impl Encoding {
    /// Decodes an argument. Plain arguments need not be UTF-8.
    pub(crate) fn decode(self, given: impl AsRef<OsStr>) -> Result<Bytes, Problem> {
        let given = given.as_ref();
        match self.decoder() {
            Some(decode) => decode(&given.to_string_lossy()).map_err(Problem::usage),
            None => Ok(Bytes::copy_from_slice(given.as_bytes())),
        }
    }

    /// `None` if there is nothing to decode.
    pub(crate) fn decoder(self) -> Option<atoll_text::Decode> {
        match self {
            Self::Plain => None,
            Self::Hex => Some(atoll_text::from_hex),
            Self::Base64 => Some(atoll_text::from_base64),
        }
    }

    /// Formats bytes for display, escaping control characters and invalid UTF-8.
    pub(crate) fn show(self, bytes: &[u8]) -> String {
        match self {
            Self::Hex => hex::encode(bytes),
            Self::Base64 => STANDARD.encode(bytes),
            Self::Plain => atoll_text::escaped(bytes),
        }
    }

    /// Inserts bytes into a JSON object as `name`, or as `name_hex` or `name_base64` if encoded.
    /// Invalid UTF-8 is always encoded.
    pub(crate) fn put_json(self, object: &mut Value, name: &str, bytes: &[u8]) {
        match (self, std::str::from_utf8(bytes)) {
            (Self::Plain, Ok(text)) => object[name] = text.into(),
            (Self::Hex, _) => object[format!("{name}_hex")] = self.show(bytes).into(),
            _ => object[format!("{name}_base64")] = STANDARD.encode(bytes).into(),
        }
    }

    /// Creates a JSON object with these fields, named as by [`Self::put_json`].
    pub(crate) fn object(self, fields: &[(&str, &[u8])]) -> Value {
        let mut object = json!({});
        fields.iter().for_each(|(name, bytes)| self.put_json(&mut object, name, bytes));
        object
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_round_trip_in_every_encoding() {
        let all: Vec<u8> = (0..=255).collect();
        for encoding in [Encoding::Hex, Encoding::Base64] {
            assert_eq!(encoding.decode(encoding.show(&all)).unwrap(), all);
        }
        assert_eq!(Encoding::Plain.decode(OsStr::from_bytes(&all)).unwrap(), all);
        for (text, bytes) in [("", vec![]), ("Zg==", b"f".to_vec()), ("Zm9v", b"foo".to_vec())] {
            assert_eq!(Encoding::Base64.decode(text).unwrap(), bytes);
        }
        let mut object = json!({});
        Encoding::Plain.put_json(&mut object, "key", &all);
        Encoding::Plain.put_json(&mut object, "value", b"text");
        assert_eq!(object["key_base64"], Encoding::Base64.show(&all));
        assert_eq!(object["value"], "text");
    }

    #[test]
    fn invalid_hex_and_base64_are_rejected() {
        for text in ["a", "zz", "0g"] {
            assert!(Encoding::Hex.decode(text).is_err());
        }
        assert!(Encoding::Base64.decode("*").is_err());
        assert!(Encoding::Hex.decode(OsStr::from_bytes(b"0\xff")).is_err());
        assert_eq!(Encoding::Plain.show(b"a\n\xff"), "a\\n\\xff");
    }
}
