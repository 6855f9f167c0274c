//! Stream selection, parsers of flags and message output for the `stream` commands.

use std::ffi::{OsStr, OsString};
use std::time::{Duration, SystemTime};

use atoll_client::{Bytes, Code, Failure, Header, Message, Stream, StreamPosition};
use atoll_state_machine::stream::NAME_BYTES_MAX;
use clap::Args;
use serde_json::{Value, json};

use super::connect::{DataArgs, Intent};
use super::exit::Problem;
use super::output::{Format, Printer, inert_for_json, stdout_is_terminal};
use super::text::{Encoding, TextArgs};

/// Selects a stream.
#[derive(Args)]
pub(super) struct StreamName {
    #[command(flatten)]
    pub(super) data: DataArgs,
    #[command(flatten)]
    pub(super) text: TextArgs,
    /// Stream name
    name: OsString,
}

impl StreamName {
    /// The stream with the name as typed, unless only the decoded name exists.
    pub(super) async fn stream(&self) -> Result<Stream, Problem> {
        self.stream_to(Intent::Change).await
    }

    pub(super) async fn stream_to(&self, intent: Intent) -> Result<Stream, Problem> {
        let (first, second) = self.candidates(intent).await?;
        Ok(match second {
            // A script that encodes its names may have permissions only for the decoded ones.
            Some(decoded) if exists(&first).await?.is_none() => decoded,
            _ => first,
        })
    }

    /// As [`Self::stream`]. If the user may not know which name exists, the decoded one is second.
    pub(super) async fn candidates(
        &self,
        intent: Intent,
    ) -> Result<(Stream, Option<Stream>), Problem> {
        let keyspace = self.data.keyspace_to(intent).await?;
        let typed = keyspace.stream(Encoding::Plain.decode(&self.name)?);
        let Some(decoded) = self.decoded(&self.name) else { return Ok((typed, None)) };
        let decoded = keyspace.stream(decoded);
        if self.name.len() > NAME_BYTES_MAX {
            return Ok((decoded, None));
        }
        Ok(match exists(&typed).await? {
            Some(true) => (typed, None),
            Some(false) => match exists(&decoded).await? {
                Some(true) => (decoded, None),
                Some(false) => (typed, None),
                None => (typed, Some(decoded)),
            },
            None => (typed, Some(decoded)),
        })
    }

    /// The stream for `stream create`. Scripts encode new names, so one is decoded unless it is an
    /// ordinary word such as `jobs`, which is valid base64 only by chance.
    pub(super) async fn new_stream(&self) -> Result<Stream, Problem> {
        let stream = self.stream().await?;
        let Some(decoded) = self.decoded(&self.name) else { return Ok(stream) };
        let is_in_word = |it: &u8| it.is_ascii_lowercase() || it.is_ascii_digit() || *it == b'/';
        let is_word = self.text.encoding() == Encoding::Base64
            && self.name.as_encoded_bytes().iter().all(is_in_word)
            && std::str::from_utf8(&decoded).is_err();
        if is_word || stream.name()[..] == decoded[..] || exists(&stream).await? == Some(true) {
            return Ok(stream);
        }
        Ok(stream.keyspace().stream(decoded))
    }

    /// The name of a consumer or schedule of `stream`, by the same rule. It is always decoded if the
    /// stream's name was.
    pub(super) async fn name_in(&self, stream: &Stream, given: &OsStr) -> Result<Bytes, Problem> {
        if stream.name()[..] != *self.name.as_encoded_bytes() {
            return self.text.encoding().decode(given);
        }
        let typed = Encoding::Plain.decode(given)?;
        let Some(decoded) = self.decoded(given) else { return Ok(typed) };
        let is_encoded = has_name(stream, &decoded).await? && !has_name(stream, &typed).await?;
        Ok(if is_encoded { decoded } else { typed })
    }

    /// `None` without an encoding, or if the name is not valid in it.
    fn decoded(&self, name: &OsStr) -> Option<Bytes> {
        let encoding = self.text.encoding();
        encoding.decode(name).ok().filter(|it| encoding != Encoding::Plain && !it.is_empty())
    }

    pub(super) fn shown(&self) -> String {
        self.name.to_string_lossy().into_owned()
    }
}

/// `None` if the user may not know.
async fn exists(stream: &Stream) -> Result<Option<bool>, Failure> {
    match stream.counts().await {
        Ok(_) => Ok(Some(true)),
        Err(failure) if failure.code == Code::NotFound => Ok(Some(false)),
        Err(failure) if failure.code == Code::PermissionDenied => Ok(None),
        Err(failure) => Err(failure),
    }
}

/// Whether the stream has a consumer or a schedule of this name.
async fn has_name(stream: &Stream, name: &Bytes) -> Result<bool, Failure> {
    let controls = stream.controls_named(Some(name)).await?;
    Ok(!controls.consumers.is_empty() || !controls.schedules.is_empty())
}

/// Where a reader or a new consumer starts.
#[derive(Clone)]
pub(super) enum Start {
    Offset(u64),
    Position(StreamPosition),
}

impl Start {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        match text.contains([':', '@']) {
            true => text.parse::<StreamPosition>().map(Self::Position).map_err(|it| it.message),
            false => text.parse::<u64>().map(Self::Offset).map_err(|error| error.to_string()),
        }
    }
}

pub(super) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

pub(super) fn count_limit(text: &str) -> Result<u64, String> {
    limit_or_none(text, text.parse().map_err(|_| "it is not a number".to_owned()))
}

/// A limit as an update takes it: `none` is 0.
pub(super) fn limit_or_none(text: &str, parsed: Result<u64, String>) -> Result<u64, String> {
    match parsed {
        _ if text == "none" => Ok(0),
        Ok(0) => Err("it must be greater than 0; none removes the limit".to_owned()),
        parsed => parsed.map_err(|cause| format!("{cause}; none removes the limit")),
    }
}

pub(super) fn header(text: &str) -> Result<Header, Problem> {
    let (name, value) =
        text.split_once('=').filter(|(name, _)| !name.is_empty()).ok_or_else(|| {
            Problem::usage(format!("--header \"{}\" is not NAME=VALUE", text.escape_debug()))
        })?;
    Ok((Bytes::from(name.to_owned()), Bytes::from(value.to_owned())))
}

pub(crate) fn rfc3339(text: &str) -> Result<SystemTime, String> {
    atoll_text::parse_rfc3339(text)
        .ok_or_else(|| format!("expected a time like {}", atoll_client::rfc3339(SystemTime::now())))
}

/// Prints one message: only the body in table format, all fields in JSON. A terminal gets
/// control characters escaped.
pub(super) fn print(
    printer: &mut Printer,
    (message, partition): (&Message, Option<u32>),
    encoding: Encoding,
    format: Format,
) -> Result<(), Problem> {
    if format == Format::Table {
        return match encoding {
            Encoding::Plain if !stdout_is_terminal() => {
                printer.bytes(&message.body)?;
                printer.bytes(b"\n")
            }
            other => printer.line(other.show(&message.body)),
        };
    }
    let mut object = json!({ "offset": message.offset, "appended_at_ms": message.appended_at.0 });
    if let Some(partition) = partition {
        object["partition"] = json!(partition);
    }
    if message.delay_ms > 0 {
        object["delay_ms"] = json!(message.delay_ms);
    }
    put_content(&mut object, message, encoding);
    printer.line(inert_for_json(&object.to_string()))
}

/// Adds the body, subject, key and headers of a message to a JSON object.
pub(super) fn put_content(object: &mut Value, message: &Message, encoding: Encoding) {
    encoding.put_json(object, "body", &message.body);
    for (name, value) in [("subject", &message.subject), ("key", &message.key)] {
        if !value.is_empty() {
            encoding.put_json(object, name, value);
        }
    }
    for (name, value) in &message.headers {
        encoding.put_json(&mut object["headers"], &String::from_utf8_lossy(name), value);
    }
}
