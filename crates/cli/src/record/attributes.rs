//! The fields that `export` writes beside key and value. Their prefix keeps `import` from
//! interpreting fields of other files.

use std::time::SystemTime;

use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::expiry;

/// What a record stores.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) enum Kind {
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
    pub(crate) const FIELDS: [&str; 2] = ["atoll_expires_at", "atoll_type"];

    /// The texts of the fields; empty for one that is not needed.
    pub(crate) fn texts(self) -> [String; 2] {
        match self {
            Self::Value => Default::default(),
            Self::Expiring(time) => [expiry::show(time), String::new()],
            Self::Counter => [String::new(), "counter".to_owned()],
            Self::Element => [String::new(), "set".to_owned()],
        }
    }

    /// Parses the texts of the fields.
    pub(super) fn parse(texts: [&[u8]; 2]) -> Result<Self, String> {
        let [time_field, type_field] = Self::FIELDS;
        match texts.map(<[u8]>::trim_ascii) {
            [b"", b""] => Ok(Self::Value),
            [b"", b"counter"] => Ok(Self::Counter),
            [b"", b"set"] => Ok(Self::Element),
            [time, b""] => match OffsetDateTime::parse(&String::from_utf8_lossy(time), &Rfc3339) {
                Ok(time) => Ok(Self::Expiring(time.into())),
                Err(_) => Err(format!(
                    "{time_field} is \"{}\", not a time like 2030-01-31T12:00:00Z",
                    time.escape_ascii()
                )),
            },
            [_, b"counter" | b"set"] => Err(format!("counters and sets take no {time_field}")),
            [_, other] => Err(format!(
                "{type_field} is \"{}\", not counter, set or empty",
                other.escape_ascii()
            )),
        }
    }
}
