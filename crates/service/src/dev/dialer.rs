//! Finds out from the first bytes of a connection who has opened it.

use std::future::poll_fn;

use atoll_base::NodeId;
use atoll_transport::limits::REGION;
use atoll_transport::link::{MEMBER_METADATA, sender_of_link};
use axum::http::HeaderMap;
use bytes::Bytes;
use futures_util::FutureExt as _;
use tokio::io::AsyncWriteExt as _;

/// A caller that has not named itself within this many bytes counts as anonymous.
pub(super) const GREETING_BYTES_MAX: usize = 16 << 10;

/// The side that has opened a connection.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum Dialer {
    /// A link or the internal client of this node.
    Node(NodeId),
    /// A client in the region of this name.
    Client(String),
}

impl Dialer {
    /// Reads the hello of a link, or the headers of the HTTP/2 requests so far.
    pub(super) fn of(greeting: &[u8]) -> Option<Self> {
        if let Some(node) = sender_of_link(greeting) {
            return Some(Self::Node(node));
        }
        // A server decodes the headers, until it would have to wait for more bytes.
        let (mut input, output) = tokio::io::duplex(greeting.len().max(1));
        let io = tokio::io::join(output, tokio::io::sink());
        let requests = async {
            input.write_all(greeting).await.ok()?;
            let mut http = h2::server::Builder::new().handshake::<_, Bytes>(io).await.ok()?;
            loop {
                let (request, _) = poll_fn(|cx| http.poll_accept(cx)).await?.ok()?;
                if let Some(caller) = Self::named_in(request.headers()) {
                    return Some(caller);
                }
            }
        };
        tokio::task::coop::unconstrained(requests).now_or_never().flatten()
    }

    fn named_in(headers: &HeaderMap) -> Option<Self> {
        let header = |name| headers.get(name)?.to_str().ok();
        let member = header(MEMBER_METADATA).and_then(|it| it.rsplit(' ').next());
        match member.and_then(|id| u64::from_str_radix(id, 16).ok()) {
            Some(id) => Some(Self::Node(NodeId(id))),
            None => header(REGION).map(|name| Self::Client(name.to_owned())),
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// The preface of HTTP/2, and one request for each header.
    pub(crate) fn greeting(headers: &[(&str, &str)]) -> Vec<u8> {
        let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0".to_vec();
        for ((name, value), stream) in headers.iter().zip([1, 3, 5]) {
            let mut block = vec![0x83, 0x86, 0x84, 0x41, 1, b'h', 0];
            for text in [name, value] {
                block.push(text.len() as u8);
                block.extend(text.bytes());
            }
            bytes.extend([0, 0, block.len() as u8, 1, 4, 0, 0, 0, stream]);
            bytes.extend(block);
        }
        bytes
    }

    #[tokio::test]
    async fn callers_are_found_in_any_request() {
        let client = greeting(&[("other", "x"), (REGION, "eu")]);
        assert_eq!(Dialer::of(&client), Some(Dialer::Client("eu".to_owned())));
        assert!((0..client.len()).all(|end| Dialer::of(&client[..end]).is_none()));
        let node = greeting(&[(MEMBER_METADATA, "7 8 b")]);
        assert_eq!(Dialer::of(&node), Some(Dialer::Node(NodeId(11))));
        assert_eq!(Dialer::of(b"GET /health HTTP/1.1\r\nhost: here\r\n\r\n"), None);
    }
}
