//! Reads the JSON messages of a request body when the gRPC call asks for them, which is after the
//! caller was identified.

use std::sync::{Arc, OnceLock};

use atoll_runtime::shares::{Pool, RequestBudget, Reservation};
use atoll_transport::status::to_status;
use axum::http::HeaderMap;
use axum::http::header::CONTENT_LENGTH;
use bytes::{Bytes, BytesMut};
use futures_util::stream::{TryStreamExt as _, try_unfold};
use prost_reflect::{MessageDescriptor, MethodDescriptor};
use tonic::Status;
use tonic::body::Body;

use super::dialect::Dialect;
use super::shared_body::SharedBody;
use crate::budgeted_body::CallerBudget;
use crate::frames::body_of;

/// The length of an escape such as `\u0000`.
const ESCAPE_BYTES: usize = 6;

/// The JSON body of one call.
pub(super) struct Requests {
    dialect: Dialect,
    schema: MessageDescriptor,
    /// The method takes any number of messages.
    is_stream: bool,
    /// The size that a single message was announced with, or 0.
    announced_bytes: usize,
    bytes_max: usize,
    budget: CallerBudget,
    body: SharedBody,
    has_ended: bool,
    read: BytesMut,
    /// The only message of a unary call was returned.
    is_done: bool,
}

impl Requests {
    pub(super) fn new(
        (dialect, method): (Dialect, &MethodDescriptor),
        headers: &HeaderMap,
        body: SharedBody,
        budget: CallerBudget,
        bytes_max: usize,
    ) -> Self {
        let is_stream = method.is_client_streaming();
        let length = headers.get(CONTENT_LENGTH).and_then(|it| it.to_str().ok()?.parse().ok());
        Self {
            dialect,
            schema: method.input(),
            is_stream,
            announced_bytes: length.filter(|_| !is_stream).unwrap_or(0),
            bytes_max,
            budget,
            body,
            has_ended: false,
            read: BytesMut::new(),
            is_done: false,
        }
    }

    /// Returns the body of the gRPC call. If that fails, the reason is also put in `error`.
    pub(super) async fn into_body(mut self, error: Arc<OnceLock<Status>>) -> Result<Body, Status> {
        // A refusal before a small body has arrived would close an HTTP/1 connection. So only a lack
        // of memory for the waiting call refuses it that early.
        let waiting = self.budget.reserve(Pool::Calls, RequestBudget::CALL_BYTES);
        let waiting = waiting.map_err(|failure| to_status(&failure))?;
        in_time(self.read_chunk()).await?;
        drop(waiting);
        let messages = try_unfold(self, |mut this| async {
            Ok::<_, Status>(this.next().await?.map(|message| (message, this)))
        });
        Ok(body_of(messages.inspect_err(move |status| drop(error.set(status.clone())))))
    }

    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        while self.is_stream && self.read.trim_ascii_start().is_empty() {
            self.read.clear();
            if self.has_ended {
                return Ok(None);
            }
            self.read_chunk().await?;
        }
        if std::mem::replace(&mut self.is_done, !self.is_stream) {
            return Ok(None);
        }
        let (text, _reservation) = in_time(self.read_message()).await?;
        self.dialect.read(self.schema.clone(), text).await.map(Some)
    }

    async fn read_message(&mut self) -> Result<(Bytes, Option<Reservation>), Status> {
        let (mut scanner, mut reservation, mut reserved) = (Scanner::default(), None, 0);
        let mut escapes = Escapes::default();
        loop {
            let end = if self.is_stream { scanner.end_of_value(&self.read) } else { None };
            let end = end.or(self.has_ended.then_some(self.read.len()));
            let bytes = end.unwrap_or(self.read.len().max(self.announced_bytes));
            if self.counted_bytes(bytes, &mut escapes) > self.bytes_max {
                let text = format!("JSON request refused: it has over {} bytes", self.bytes_max);
                return Err(self.dialect.too_large(text));
            }
            // Bytes beyond the limit are reserved only when they have arrived.
            let bytes = bytes.min(self.bytes_max.max(self.read.len()));
            if bytes > reserved {
                drop(reservation.take());
                let larger = self.budget.reserve(Pool::Streams, bytes);
                (reservation, reserved) = (Some(larger.map_err(|f| to_status(&f))?), bytes);
            }
            if let Some(end) = end {
                let text = self.read.split_to(end).freeze();
                if self.read.len() < end {
                    // The rest would keep the buffer of a large message.
                    self.read = BytesMut::from(&self.read[..]);
                }
                return Ok((text, reservation));
            }
            self.read_chunk().await?;
        }
    }

    /// The least that a message of `bytes` counts against the limit. An escaped control character
    /// counts as one byte, so that a value of zeros can be put back as it was returned.
    fn counted_bytes(&self, bytes: usize, escapes: &mut Escapes) -> usize {
        let is_known_to_fit = (1..=self.bytes_max).contains(&self.announced_bytes);
        if is_known_to_fit || self.is_stream || self.dialect == Dialect::Etcd {
            return bytes;
        }
        escapes.scan(&self.read);
        let still_possible = (bytes - escapes.scanned) / ESCAPE_BYTES;
        bytes - (escapes.count + still_possible) * (ESCAPE_BYTES - 1)
    }

    async fn read_chunk(&mut self) -> Result<(), Status> {
        let chunk = self.body.chunk().await?;
        self.has_ended = self.body.has_ended();
        self.read.extend_from_slice(&chunk);
        Ok(())
    }
}

async fn in_time<T>(read: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let limit = RequestBudget::ARRIVAL_TIMEOUT;
    let late = || Status::deadline_exceeded(format!("a message was incomplete after {limit:?}"));
    tokio::time::timeout(limit, read).await.map_err(|_| late())?
}

/// Counts the escapes from `\u0000` to `\u001f` in a text that arrives in parts.
#[derive(Default)]
struct Escapes {
    scanned: usize,
    count: usize,
}

impl Escapes {
    /// `text` begins with that of the previous call.
    fn scan(&mut self, text: &[u8]) {
        while text.len() - self.scanned >= ESCAPE_BYTES {
            match text[self.scanned..] {
                [b'\\', b'u', b'0', b'0', b'0' | b'1', ..] => {
                    self.count += 1;
                    self.scanned += ESCAPE_BYTES;
                }
                [b'\\', ..] => self.scanned += 2,
                _ => self.scanned += 1,
            }
        }
    }
}

/// Finds the end of a JSON object that arrives in parts. Parsing it again after each part would
/// take quadratic time.
#[derive(Default)]
struct Scanner {
    scanned: usize,
    depth: usize,
    is_in_string: bool,
    is_escaped: bool,
}

impl Scanner {
    /// `text` begins with that of the previous call. Anything but an object ends at once.
    fn end_of_value(&mut self, text: &[u8]) -> Option<usize> {
        for byte in &text[self.scanned..] {
            self.scanned += 1;
            match byte {
                _ if self.is_escaped => self.is_escaped = false,
                b'"' => self.is_in_string = !self.is_in_string,
                _ if self.is_in_string => self.is_escaped = *byte == b'\\',
                b'{' => self.depth += 1,
                b'}' => self.depth = self.depth.saturating_sub(1),
                _ => {}
            }
            if self.depth == 0 && !byte.is_ascii_whitespace() {
                return Some(self.scanned);
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_control_characters_count_as_escapes_however_they_are_cut() {
        let text = br"a\u0000\\u0000\u00e9\n\u001f";
        let mut escapes = Escapes::default();
        for length in 0..=text.len() {
            escapes.scan(&text[..length]);
        }
        assert_eq!(escapes.count, 2);
    }

    #[test]
    fn object_ends_at_its_last_brace_however_it_is_cut() {
        let object = br#" {"a":{"b":"}\"}\\"},"c":[{}]}"#;
        let text = [&object[..], b"{}"].concat();
        assert_eq!(Scanner::default().end_of_value(&text), Some(object.len()));
        let mut scanner = Scanner::default();
        let end = (0..text.len()).find_map(|length| scanner.end_of_value(&text[..length]));
        assert_eq!(end, Some(object.len()));
        assert_eq!(Scanner::default().end_of_value(b"\n}{"), Some(2));
    }
}
