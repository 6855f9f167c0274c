//! Encodes the responses of a call into chunks that have no memory besides their length.
//!
//! tonic's buffer grows to two or three times the size of a large message, and an idle stream keeps
//! it. A node could count neither against its memory for responses.

use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};

use bytes::{BufMut, Bytes};
use prost::Message;
use tonic::Status;
use tonic::codec::EncodeBuf;
use tonic::codegen::BoxStream;

/// gRPC's flag for compression, and the length.
const PREFIX_BYTES: usize = 5;
/// No further message is added to a chunk of this size.
const CHUNK_BYTES: usize = 32 << 10;

/// As an extension of a request, it gets the call's responses, and tonic's body gets none.
#[derive(Clone, Default)]
pub struct ResponseSlot(Arc<Mutex<Option<ResponseChunks>>>);

/// The responses of a call.
pub struct ResponseChunks {
    messages: Responses,
    message_bytes_max: Option<usize>,
    end: Option<Status>,
}

pub(crate) type Responses = BoxStream<Box<dyn Encode>>;

/// A message of any type. `prost::Message::encode` is generic, so it can't be called on a box.
pub(crate) trait Encode: Send {
    fn length(&self) -> usize;
    fn append_to(&self, chunk: &mut Vec<u8>);
    fn encode_to(&self, buffer: &mut EncodeBuf<'_>);
}

impl ResponseSlot {
    /// The responses, if the call has succeeded so far and its service uses the slot.
    #[must_use]
    pub fn take(&self) -> Option<ResponseChunks> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    pub(crate) fn fill(&self, messages: Responses, message_bytes_max: Option<usize>) {
        let chunks = ResponseChunks { messages, message_bytes_max, end: None };
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(chunks);
    }
}

impl ResponseChunks {
    /// Returns the messages that are ready, and after the last one the status, which may be `OK`.
    pub fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Result<Bytes, Status>> {
        let mut ready = Vec::new();
        let mut bytes = 0;
        while self.end.is_none() && bytes < CHUNK_BYTES {
            let Poll::Ready(next) = self.messages.as_mut().poll_next(cx) else { break };
            let next = next.unwrap_or_else(|| Err(Status::ok("")));
            match next.and_then(|it| Ok((length_of(&*it, self.message_bytes_max)?, it))) {
                Ok((length, message)) => {
                    bytes += PREFIX_BYTES + length;
                    ready.push((length, message));
                }
                Err(status) => self.end = Some(status),
            }
        }
        if ready.is_empty() {
            return self.end.clone().map_or(Poll::Pending, |status| Poll::Ready(Err(status)));
        }
        let mut chunk = Vec::with_capacity(bytes);
        for (length, message) in ready {
            append_with_prefix(&*message, length, &mut chunk);
        }
        Poll::Ready(Ok(chunk.into()))
    }
}

/// Encodes the only response of a call.
pub(crate) fn only_chunk(message: &dyn Encode, bytes_max: Option<usize>) -> Result<Bytes, Status> {
    let length = length_of(message, bytes_max)?;
    let mut chunk = Vec::with_capacity(PREFIX_BYTES + length);
    append_with_prefix(message, length, &mut chunk);
    Ok(chunk.into())
}

fn append_with_prefix(message: &dyn Encode, length: usize, chunk: &mut Vec<u8>) {
    chunk.put_u8(0);
    chunk.put_u32(length as u32);
    message.append_to(chunk);
}

fn length_of(message: &dyn Encode, bytes_max: Option<usize>) -> Result<usize, Status> {
    let (length, limit) =
        (message.length(), bytes_max.unwrap_or(usize::MAX).min(u32::MAX as usize));
    if length <= limit {
        return Ok(length);
    }
    // Clients know tonic's text.
    Err(Status::out_of_range(format!(
        "Error, encoded message length too large: found {length} bytes, the limit is: {limit} bytes"
    )))
}

impl<M: Message> Encode for M {
    fn length(&self) -> usize {
        self.encoded_len()
    }

    fn append_to(&self, chunk: &mut Vec<u8>) {
        self.encode_raw(chunk);
    }

    fn encode_to(&self, buffer: &mut EncodeBuf<'_>) {
        self.encode(buffer).expect("the buffer grows");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunk_owns_exactly_its_bytes_and_comes_before_an_error() {
        let message = |bytes| Ok(Box::new(vec![7_u8; bytes]) as Box<dyn Encode>);
        let slot = ResponseSlot::default();
        slot.fill(Box::pin(tokio_stream::iter([1, 50_000, 1, 70_000].map(message))), Some(60_000));
        let mut chunks = slot.take().unwrap();
        let mut next = || {
            let chunk = chunks.poll_chunk(&mut Context::from_waker(std::task::Waker::noop()));
            chunk.map_ok(|it| it.try_into_mut().unwrap().capacity()).map_err(|it| it.code())
        };
        let expected = [Ok(8 + 50_009), Ok(8), Err(tonic::Code::OutOfRange)];
        assert_eq!([next(), next(), next()], expected.map(Poll::Ready));
    }
}
