//! The fields that `export` writes beside key and value. Their prefix keeps `import` from
//! interpreting fields of other files.

use std::time::SystemTime;

/// What a record stores.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum Kind {
    /// A plain value.
    #[default]
    Value,
    /// A value that expires at this time.
    Expiring(SystemTime),
    /// The sum of a counter, in decimal.
    Counter,
    /// One element of a set.
    Element,
}

impl Kind {
    /// The names of the fields.
    pub const FIELDS: [&str; 2] = ["atoll_expires_at", "atoll_type"];

    /// Ends the type of a row whose key or value is not text, so that it needs no encoding.
    pub const BYTES: &str = "bytes";

    /// Comes last, or before [`Self::BYTES`], in the type of a row in which a `'` at the start of the key
    /// or the value only keeps spreadsheets from seeing a formula.
    pub const ESCAPED: &str = "escaped";

    /// Splits the text of a type into the kind, and whether it ends with [`Self::ESCAPED`].
    pub(super) fn split_type(text: &[u8]) -> (&[u8], bool) {
        let text = text.trim_ascii().trim_suffix(Self::BYTES.as_bytes()).trim_ascii();
        let kind = text.trim_suffix(Self::ESCAPED.as_bytes());
        (kind.trim_ascii(), kind.len() < text.len())
    }

    /// Parses the texts of the fields.
    pub(super) fn parse(texts: [&[u8]; 2]) -> Result<Self, String> {
        let [time_field, type_field] = Self::FIELDS;
        let [time, kind] = texts.map(<[u8]>::trim_ascii);
        match [time, Self::split_type(kind).0] {
            [b"", b""] => Ok(Self::Value),
            [b"", b"counter"] => Ok(Self::Counter),
            [b"", b"set"] => Ok(Self::Element),
            [time, b""] => match crate::parse_rfc3339(&String::from_utf8_lossy(time)) {
                Some(time) => Ok(Self::Expiring(time)),
                None => Err(format!(
                    "{time_field} is \"{}\", not a time like 2030-01-31T12:00:00Z",
                    time.escape_ascii()
                )),
            },
            [_, b"counter" | b"set"] => Err(format!("counters and sets take no {time_field}")),
            [_, other] => Err(format!(
                "{type_field} is \"{}\", not counter, set, escaped, bytes or empty",
                other.escape_ascii()
            )),
        }
    }
}
