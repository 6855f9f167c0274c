//! Decompresses gRPC requests, so that all later stages see plain messages.
//!
//! A gzip stream ends with the size of its content. That size is passed on first, as the message's
//! prefix, so each limit and the budget can refuse a message before any of it is decompressed.
//! A message whose content has another size fails its call.

use std::io::{self, BufRead, ErrorKind, Read};

use bytes::{Buf as _, Bytes};
use flate2::bufread::GzDecoder;
use futures_util::stream::try_unfold;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::HeaderMap;

use super::budgeted_body::{BudgetedBody, CallReservation, CallerBudget};
use super::frames::{ReadAhead, body_of};

const ENCODING: &str = "grpc-encoding";
/// Other tasks run after this much output or input: empty blocks take time without any output.
const CHUNK_BYTES_MAX: usize = 64 << 10;
const INPUT_BYTES_MAX: usize = 4 << 10;

/// Removes the header that announces gzip, and returns whether there was one.
pub(super) fn take_header(headers: &mut HeaderMap) -> bool {
    headers.get(ENCODING).is_some_and(|it| it == "gzip") && headers.remove(ENCODING).is_some()
}

/// Returns the body with plain messages. `bytes_max` limits each message as it is sent.
pub(super) fn decompress(body: Body, budget: CallerBudget, bytes_max: usize) -> Body {
    // Without a call that holds it, a reservation lasts while its message arrives.
    let messages =
        ReadAhead::new(BudgetedBody::new(body, budget, &CallReservation::default(), None));
    let state = Decompressor { messages, bytes_max, current: None };
    body_of(try_unfold(state, |mut state| async {
        Ok::<_, Status>(state.next_chunk().await?.map(|chunk| (chunk, state)))
    }))
}

struct Decompressor {
    messages: ReadAhead<BudgetedBody<Body>>,
    bytes_max: usize,
    /// The message whose prefix was passed on, and the size of its remaining content.
    current: Option<(GzDecoder<Input>, usize)>,
}

impl Decompressor {
    async fn next_chunk(&mut self) -> Result<Option<Bytes>, Status> {
        let Some((mut decoder, remaining)) = self.current.take() else {
            return self.begin_message().await;
        };
        let mut chunk = vec![0; remaining.min(CHUNK_BYTES_MAX)];
        match read(&mut decoder, &mut chunk).await? {
            0 => return Err(invalid("it is shorter than it states")),
            length => chunk.truncate(length),
        }
        if remaining > chunk.len() {
            self.current = Some((decoder, remaining - chunk.len()));
            tokio::task::yield_now().await;
        } else {
            check_end(decoder).await?;
        }
        Ok(Some(chunk.into()))
    }

    /// Returns the prefix of a compressed message, or all of a plain one.
    async fn begin_message(&mut self) -> Result<Option<Bytes>, Status> {
        let Some((is_plain, message)) = self.messages.next_message(self.bytes_max).await? else {
            return Ok(None);
        };
        let framed = |size: u32, content: &[u8]| [&[0], &size.to_be_bytes()[..], content].concat();
        if is_plain {
            return Ok(Some(framed(message.len() as u32, &message).into()));
        }
        // RFC 1952, 2.3.1: ISIZE.
        let size = u32::from_le_bytes(*message.last_chunk().ok_or_else(|| invalid("it is empty"))?);
        let decoder = GzDecoder::new(Input { rest: message, allowed: INPUT_BYTES_MAX });
        // Each message has its own allowance, and a call may have thousands.
        tokio::task::yield_now().await;
        match size {
            // The prefix completes this message, so it is checked before.
            0 => check_end(decoder).await?,
            _ => self.current = Some((decoder, size as usize)),
        }
        Ok(Some(framed(size, &[]).into()))
    }
}

/// Verifies the checksum, and that nothing follows.
async fn check_end(mut decoder: GzDecoder<Input>) -> Result<(), Status> {
    match read(&mut decoder, &mut [0]).await? {
        0 if decoder.get_ref().rest.is_empty() => Ok(()),
        _ => Err(invalid("it is longer than it states")),
    }
}

async fn read(decoder: &mut GzDecoder<Input>, buffer: &mut [u8]) -> Result<usize, Status> {
    loop {
        match decoder.read(buffer) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            done => return done.map_err(invalid),
        }
        tokio::task::yield_now().await;
        decoder.get_mut().allowed = INPUT_BYTES_MAX;
    }
}

/// A compressed message, which fails with `WouldBlock` after the allowed bytes.
struct Input {
    rest: Bytes,
    allowed: usize,
}

impl BufRead for Input {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        match self.allowed {
            0 => Err(ErrorKind::WouldBlock.into()),
            allowed => Ok(&self.rest[..allowed.min(self.rest.len())]),
        }
    }

    fn consume(&mut self, bytes: usize) {
        self.rest.advance(bytes);
        self.allowed -= bytes;
    }
}

impl Read for Input {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let bytes = self.fill_buf()?.read(buffer)?;
        self.consume(bytes);
        Ok(bytes)
    }
}

fn invalid(reason: impl std::fmt::Display) -> Status {
    Status::invalid_argument(format!("gzip message refused: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_compressed_messages() {
        use std::io::Write as _;
        let mut gzip = flate2::write::GzEncoder::new(Vec::new(), Default::default());
        gzip.write_all(b"a message, a message").unwrap();
        let gzip = gzip.finish().unwrap();
        let sample =
            [&[1][..], &(gzip.len() as u32).to_be_bytes(), &gzip, b"\0\0\0\0\x01a"].concat();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        atoll_fuzz::check_from([sample], |bytes| {
            let node =
                atoll_runtime::shares::RequestBudget::new(1 << 20, 1 << 20, Default::default());
            let budget = CallerBudget { node: node.into(), holder: Default::default() };
            let body = decompress(Body::new(axum::body::Body::from(bytes)), budget, 1 << 16);
            runtime.block_on(axum::body::to_bytes(axum::body::Body::new(body), 1 << 16))
        });
    }
}
