//! The fields of one JSON object, as their original text.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;
use serde::Deserialize;
use serde::de::{Deserializer, IgnoredAny, MapAccess, Visitor};
use serde_json::value::RawValue;

use super::name::find_name;
use crate::{Decode, from_base64, from_hex};

/// Maximum number of field names in an error message.
const NAMED_MAX: usize = 12;

/// What Python's `json.dumps` writes for numbers that JSON lacks, and JSON of the same length.
const NOT_FINITE: [(&[u8], &[u8]); 3] =
    [(b"NaN", b"[ ]"), (b"Infinity", b"[      ]"), (b"-Infinity", b"[       ]")];

/// Names and unparsed values, in the order of the object. A name may occur twice.
pub(super) struct Members<'a>(Vec<(String, &'a [u8])>);

/// One field.
#[derive(Clone, Copy)]
pub(super) struct Member<'a> {
    json: &'a [u8],
    decode: Option<Decode>,
}

impl<'a> Members<'a> {
    /// Parses an object, which may have `NaN` and `Infinity` as values.
    pub(super) fn parse(text: &'a [u8]) -> serde_json::Result<Self> {
        serde_json::from_slice(text).or_else(|_| {
            let valid = with_finite_numbers(text);
            let members: Members<'_> = serde_json::from_slice(&valid)?;
            let original = |(name, json): (String, &[u8])| {
                let start = json.as_ptr().addr() - valid.as_ptr().addr();
                (name, &text[start..start + json.len()])
            };
            Ok(Self(members.0.into_iter().map(original).collect()))
        })
    }

    /// The field of exactly this name.
    pub(super) fn exact(&self, name: &str) -> Result<Option<Member<'a>>, String> {
        let mut all = self.0.iter().filter(|(known, _)| known == name).map(|(_, json)| *json);
        let Some(json) = all.next() else { return Ok(None) };
        if all.any(|other| other != json) {
            return Err(format!("two fields are named \"{name}\" and differ: rename one of them"));
        }
        Ok(Some(Member { json, decode: None }))
    }

    /// The field of this name, also with the suffix `_base64` or `_hex`, or in another case.
    pub(super) fn find(&self, name: &str) -> Result<Option<Member<'a>>, String> {
        if let Some(member) = self.exact(name)? {
            return Ok(Some(member));
        }
        for (ending, decode) in [("_base64", from_base64 as Decode), ("_hex", from_hex)] {
            if let Some(member) = self.exact(&format!("{name}{ending}"))? {
                return Ok(Some(Member { decode: Some(decode), ..member }));
            }
        }
        let found = find_name(self.names(), name).map_err(|why| why.to_string())?;
        Ok(found.map(|at| Member { json: self.0[at].1, decode: None }))
    }

    /// The message for a field that was not found.
    pub(super) fn lacks(&self, name: &str) -> String {
        let more = if self.0.len() > NAMED_MAX { ", ..." } else { "" };
        let names = self.names().take(NAMED_MAX).collect::<Vec<_>>().join(", ");
        format!("the object has no field \"{name}\"; it has: {names}{more}")
    }

    /// Whether the object has the shape of a whole table of pandas: columns or rows that all have
    /// the same labels or length, or a description and `data`.
    pub(super) fn is_table(&self) -> bool {
        let has = |name: &str| self.names().any(|known| known == name);
        let mut shapes = self.0.iter().map(|(_, json)| shape(json));
        let first = shapes.next().flatten();
        has("data") && (has("columns") || has("schema"))
            || first.is_some() && shapes.all(|shape| shape == first)
    }

    fn names(&self) -> impl Iterator<Item = &str> + Clone {
        self.0.iter().map(|(name, _)| name.as_str())
    }
}

impl Member<'_> {
    /// The content of a string, decoded if its name asks for that, or any other value as JSON.
    pub(super) fn text(self) -> Result<Bytes, String> {
        let text = match self.json {
            [b'"', ..] => {
                serde_json::from_slice::<String>(self.json).map_err(|e| e.to_string())?.into()
            }
            json => Bytes::copy_from_slice(json),
        };
        match self.decode {
            Some(decode) => decode(&String::from_utf8_lossy(&text)),
            None => Ok(text),
        }
    }

    /// Whether it stands for a missing value.
    pub(super) fn is_missing(self) -> bool {
        matches!(self.json, b"null" | b"NaN")
    }

    /// Whether it is an object or an array.
    pub(super) fn is_nested(self) -> bool {
        matches!(self.json, [b'{' | b'[', ..])
    }
}

/// The labels of an object, or the length of an array.
fn shape(json: &[u8]) -> Option<(Vec<String>, usize)> {
    let json = with_finite_numbers(matches!(json, [b'{' | b'[', ..]).then_some(json)?);
    match serde_json::from_slice::<BTreeMap<String, IgnoredAny>>(&json) {
        Ok(object) => Some((object.into_keys().collect(), 0)),
        Err(_) => Some((Vec::new(), serde_json::from_slice::<Vec<IgnoredAny>>(&json).ok()?.len())),
    }
}

/// Replaces [`NOT_FINITE`] outside of strings. All other bytes keep their offsets.
fn with_finite_numbers(text: &[u8]) -> Vec<u8> {
    let (mut text, mut at, mut is_string) = (text.to_vec(), 0, false);
    while at < text.len() {
        match text[at] {
            b'\\' if is_string => at += 1,
            b'"' => is_string = !is_string,
            _ if is_string => {}
            _ => {
                let found = NOT_FINITE.iter().find(|(word, _)| text[at..].starts_with(word));
                if let Some((_, valid)) = found {
                    text[at..at + valid.len()].copy_from_slice(valid);
                }
            }
        }
        at += 1;
    }
    text
}

impl<'a> Deserialize<'a> for Members<'a> {
    fn deserialize<D: Deserializer<'a>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self(Vec::new()))
    }
}

impl<'a> Visitor<'a> for Members<'a> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<M: MapAccess<'a>>(mut self, mut map: M) -> Result<Self, M::Error> {
        while let Some((name, value)) = map.next_entry::<String, &RawValue>()? {
            self.0.push((name, value.get().as_bytes()));
        }
        Ok(self)
    }
}
