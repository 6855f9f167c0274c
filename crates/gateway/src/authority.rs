//! Requests whose `:authority` is a URL or a list of endpoints.
//!
//! Given endpoints with `http://`, some `etcdctl` commands send the whole URL as the authority.
//! That is invalid (RFC 3986, 3.2) and `h2` rejects it with PROTOCOL_ERROR, but etcd accepts it.
//! This module rewrites `http://HOST` to `http-@HOST`, whose user name is ignored. Both have the
//! same length, also in Huffman code, so frame lengths and HPACK indexes do not change.
//!
//! Version 3.5.0 of etcd's Go client sends `#initially=[HOST;HOST]`. That becomes a host name of as
//! many bytes, without Huffman code. The client uses that code only where it is shorter, so the
//! entry in the HPACK table does not grow.
//!
//! If the first request has a valid authority, the rest of the connection is passed through.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Length of the HTTP/2 client preface.
const PREFACE_BYTES: usize = 24;
/// Frame header length, and the HEADERS frame type (RFC 9113, 4.1 and 6.2).
const HEAD_BYTES: usize = 9;
const HEADERS: u8 = 1;
/// Flags of a HEADERS frame.
const PADDED: u8 = 8;
const PRIORITY: u8 = 32;
/// The largest frame that is buffered whole. Larger ones exceed the limit on request headers.
const FRAME_BYTES_MAX: usize = 16 << 10;
/// The index of `:authority` in the HPACK static table (RFC 7541, appendix A).
const AUTHORITY: usize = 1;
/// That name as gRPC's C library spells it out, and in Huffman code.
const AUTHORITY_NAMES: [&[u8]; 2] = [b":authority", b"\xb8\x3b\x53\x39\xec\x32\x7d\x7f"];
/// The bit of a string's first byte that says it is in Huffman code (RFC 7541, 5.2).
const HUFFMAN: u8 = 0x80;

/// A stream wrapper that rewrites invalid authorities, and sets a flag when bytes arrive.
pub(super) struct Authorities<T> {
    stream: T,
    received: Arc<AtomicBool>,
    /// Bytes read but not yet returned.
    buffer: BytesMut,
    /// How many of them are scanned.
    ready: usize,
    /// Offset of the next frame; `None` once scanning has stopped.
    frame: Option<usize>,
    /// This client sends invalid authorities.
    needs_rewriting: bool,
}

impl<T> Authorities<T> {
    pub(super) fn new(stream: T, received: Arc<AtomicBool>) -> Self {
        let frame = Some(PREFACE_BYTES);
        Self { stream, received, buffer: BytesMut::new(), ready: 0, frame, needs_rewriting: false }
    }

    /// Scans the buffer up to the first incomplete HEADERS frame.
    fn scan(&mut self) {
        while let Some(start) = self.frame {
            self.ready = start.min(self.buffer.len());
            let Some(head) = self.buffer.get(start..start + HEAD_BYTES) else { return };
            let length = [0, head[0], head[1], head[2]];
            let length = u32::from_be_bytes(length) as usize;
            let (kind, flags, body) = (head[3], head[4], start + HEAD_BYTES);
            if kind == HEADERS && length <= FRAME_BYTES_MAX {
                let Some(block) = self.buffer.get_mut(body..body + length) else { return };
                self.needs_rewriting |= correct_block(block, flags).unwrap_or(false);
                if !self.needs_rewriting {
                    self.frame = None;
                    break;
                }
            }
            self.frame = Some(body + length);
        }
        self.ready = self.buffer.len();
    }

    /// Copies scanned bytes to the reader.
    fn copy_scanned(&mut self, buf: &mut ReadBuf<'_>) {
        let count = self.ready.min(buf.remaining());
        buf.put_slice(&self.buffer[..count]);
        self.buffer.advance(count);
        self.ready -= count;
        self.frame = self.frame.map(|start| start - count);
    }
}

impl<T: AsyncRead + Unpin> Authorities<T> {
    fn poll_stream(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(cx, buf);
        if buf.filled().len() > before {
            self.received.store(true, Relaxed);
        }
        read
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for Authorities<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        while this.ready == 0 {
            if this.frame.is_none() {
                return this.poll_stream(cx, buf);
            }
            let mut bytes = [0; 4 << 10];
            let mut read = ReadBuf::new(&mut bytes);
            ready!(this.poll_stream(cx, &mut read))?;
            if read.filled().is_empty() {
                // End of stream, possibly within a frame.
                this.frame = None;
                if this.buffer.is_empty() {
                    return Poll::Ready(Ok(()));
                }
            }
            this.buffer.extend_from_slice(read.filled());
            this.scan();
        }
        this.copy_scanned(buf);
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for Authorities<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        piece: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, piece)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

/// Rewrites the authority in a HEADERS payload and returns whether it was invalid. `None` for a
/// malformed payload, which `h2` reports.
fn correct_block(block: &mut [u8], flags: u8) -> Option<bool> {
    let is_padded = flags & PADDED != 0;
    let padding = if is_padded { usize::from(*block.first()?) } else { 0 };
    let mut at = usize::from(is_padded) + if flags & PRIORITY != 0 { 5 } else { 0 };
    let end = block.len().checked_sub(padding)?;
    while at < end {
        // RFC 7541, 6: the index's prefix length, and whether a literal follows.
        let (bits, has_text) = match block[at] {
            0x80.. => (7, false),
            0x40.. => (6, true),
            0x20.. => (5, false),
            _ => (4, true),
        };
        let index = integer(block, &mut at, bits)?;
        if !has_text {
            continue;
        }
        let mut is_authority = index == AUTHORITY;
        if index == 0 {
            let length = integer(block, &mut at, 7)?;
            is_authority = AUTHORITY_NAMES.contains(&block.get(at..at.checked_add(length)?)?);
            at += length;
        }
        let (start, is_coded) = (at, block.get(at)? & HUFFMAN != 0);
        let length = integer(block, &mut at, 7)?;
        let text = block.get_mut(at..at.checked_add(length)?)?;
        if is_authority {
            // In Huffman code, `#` has the 12 bits 0xffa.
            if matches!((is_coded, &*text), (false, [b'#', ..]) | (true, [0xff, 0xa0..=0xaf, ..])) {
                text.fill(b'x');
                block[start] &= !HUFFMAN;
                return Some(true);
            }
            return Some(if is_coded { correct_coded(text) } else { correct_plain(text) });
        }
        at += length;
    }
    Some(false)
}

/// Decodes an integer with a prefix of `bits` bits (RFC 7541, 5.1) and advances `at`.
fn integer(block: &[u8], at: &mut usize, bits: u32) -> Option<usize> {
    let mask = (1_usize << bits) - 1;
    let mut number = usize::from(*block.get(*at)?) & mask;
    *at += 1;
    if number < mask {
        return Some(number);
    }
    for shift in [0, 7, 14, 21] {
        let byte = usize::from(*block.get(*at)?);
        *at += 1;
        number += (byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(number);
        }
    }
    None
}

fn correct_plain(text: &mut [u8]) -> bool {
    for scheme in [&b"http"[..], b"https"] {
        let rest = text.strip_prefix(scheme).is_some_and(|rest| rest.starts_with(b"://"));
        if rest {
            text[scheme.len()..scheme.len() + 3].copy_from_slice(b"--@");
            return true;
        }
    }
    false
}

/// Rewrites a Huffman-coded authority (RFC 7541, appendix B).
#[allow(clippy::unusual_byte_groupings, reason = "a group is the code of a character")]
fn correct_coded(text: &mut [u8]) -> bool {
    /// Codes and their lengths in bits.
    const SCHEMES: [(u64, u32); 2] = [
        (0b100111_01001_01001_101011, 22),       // http
        (0b100111_01001_01001_101011_01000, 27), // https
    ];
    const BEHIND: u64 = 0b1011100_011000_011000; // ://
    const INSTEAD: u64 = 0b010110_1111111111010; // -@
    const BITS: u32 = 19;
    let length = text.len().min(8);
    let mut start = [0; 8];
    start[..length].copy_from_slice(&text[..length]);
    let start = u64::from_be_bytes(start);
    for (scheme, bits) in SCHEMES {
        let shift = u64::BITS - bits - BITS;
        if start >> shift == scheme << BITS | BEHIND {
            let rest = start & ((1 << shift) - 1);
            let corrected = (scheme << BITS | INSTEAD) << shift | rest;
            text[..length].copy_from_slice(&corrected.to_be_bytes()[..length]);
            return true;
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;
    use atoll_runtime::spawn::{Scope, spawn};

    /// "http://127.0.0.1:2379" in Huffman code.
    const CODED: &[u8] =
        &[0x9d, 0x29, 0xae, 0xe3, 0x0c, 0x04, 0x4e, 0xae, 0x05, 0xc0, 0xb8, 0x6e, 0x09, 0x97, 0x5f];

    #[test]
    fn urls_become_authorities_of_the_same_length() {
        let mut plain = *b"http://h:1";
        assert!(correct_plain(&mut plain));
        assert_eq!(&plain, b"http--@h:1");
        assert!(!correct_plain(&mut plain));
        assert!(correct_plain(&mut b"https://h:1".to_owned()));
        assert!(!correct_plain(&mut b"http:80".to_owned()));
        let mut coded = CODED.to_vec();
        assert!(correct_coded(&mut coded));
        assert_ne!(coded, CODED);
        assert!(!correct_coded(&mut coded), "it is right now");
    }

    /// A HEADERS frame with an arbitrary authority.
    fn request(stream: u8, authority: &[u8]) -> Vec<u8> {
        let mut block = vec![0x83, 0x86, 0x84, 0x41, authority.len() as u8];
        block.extend(authority);
        let mut frame = vec![0, 0, block.len() as u8, HEADERS, 5, 0, 0, 0, stream];
        frame.extend(block);
        frame
    }

    #[tokio::test]
    async fn requests_to_urls_are_accepted() {
        for size in [1, 7, 4096] {
            let (mut far, near) = tokio::io::duplex(1 << 16);
            let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0".to_vec();
            bytes.extend(request(1, b"http://127.0.0.1:2379"));
            bytes.extend(request(3, b"https://db1:2379"));
            let sending = spawn(Scope::Isolated, async move {
                for piece in bytes.chunks(size) {
                    far.write_all(piece).await.unwrap();
                    tokio::task::yield_now().await;
                }
                far
            });
            let mut http =
                h2::server::handshake(Authorities::new(near, Arc::default())).await.unwrap();
            for host in ["127.0.0.1", "db1"] {
                let (asked, _respond) = http.accept().await.unwrap().unwrap();
                assert_eq!(asked.uri().host(), Some(host));
            }
            drop(sending.await.unwrap());
        }
    }

    #[tokio::test]
    async fn requests_to_a_list_of_endpoints_are_accepted() {
        // "#aaaa" in Huffman code, which is added to the table, and a name that is spelled out.
        let blocks: [&[u8]; 3] = [
            b"\x83\x86\x84\x41\x84\xff\xa1\x8c\x63",
            b"\x83\x86\x84\xbe",
            b"\x83\x86\x84\x40\x0a:authority\x14#initially=[a:1;b:2]",
        ];
        let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0".to_vec();
        for (stream, block) in [1, 3, 5].into_iter().zip(blocks) {
            bytes.extend([0, 0, block.len() as u8, HEADERS, 5, 0, 0, 0, stream]);
            bytes.extend(block);
        }
        let (mut far, near) = tokio::io::duplex(1 << 16);
        far.write_all(&bytes).await.unwrap();
        let mut http = h2::server::handshake(Authorities::new(near, Arc::default())).await.unwrap();
        for length in [4, 4, 20] {
            let (asked, _respond) = http.accept().await.unwrap().unwrap();
            assert_eq!(asked.uri().host(), Some(&*"x".repeat(length)));
        }
    }

    #[tokio::test]
    async fn other_connections_are_passed_through() {
        let bytes = [&[b'x'; PREFACE_BYTES][..], &request(1, b"db1:2379"), &[7; 50_000]].concat();
        let (mut far, near) = tokio::io::duplex(1 << 20);
        far.write_all(&bytes).await.unwrap();
        drop(far);
        let mut read = Vec::new();
        Authorities::new(near, Arc::default()).read_to_end(&mut read).await.unwrap();
        assert!(read == bytes);
    }

    #[test]
    fn fuzz_header_block() {
        atoll_fuzz::check_from([b"\x83\x86\x41\x0ahttp://a:1\x00\x01a\x01b"], |bytes| {
            let (flags, block) = (bytes.last()?, &mut bytes.to_vec());
            correct_block(block, 0).or(correct_block(block, *flags))
        });
    }
}
