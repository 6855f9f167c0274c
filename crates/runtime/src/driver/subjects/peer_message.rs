//! What one node sends to another over a link for subjects.
//!
//! The released frames have only messages. So the other kinds travel under subjects with a space,
//! to which no client can publish.

use atoll_cluster::subjects::Message;

/// The subject of a [`PeerMessage::Lookup`].
pub(super) const LOOKUP_SUBJECT: &str = "look up";
const COPY_PREFIX: &str = "copy ";

/// A message from a peer, by its kind.
pub(super) enum PeerMessage<'a> {
    /// A message that a client has published.
    Published,
    /// A subject that may be the deliver subject of a new push consumer.
    Lookup(&'a [u8]),
    /// A push consumer's delivery, with the subject of the stored message.
    Copy(CopyAddress<'a>, Message<'a>),
}

/// Who gets the copy of a delivery: the plain subscribers of `target` that may consume the stream.
#[derive(Clone, Copy)]
pub(super) struct CopyAddress<'a> {
    /// The consumer's deliver subject.
    pub(super) target: &'a str,
    pub(super) keyspace: &'a str,
    pub(super) stream: &'a str,
}

impl<'a> PeerMessage<'a> {
    pub(super) fn of(message: &Message<'a>) -> Self {
        if message.subject == LOOKUP_SUBJECT {
            return Self::Lookup(message.payload);
        }
        match CopyAddress::split_off(message.subject) {
            Some((address, subject)) => Self::Copy(address, Message { subject, ..*message }),
            None => Self::Published,
        }
    }
}

impl<'a> CopyAddress<'a> {
    /// Returns what precedes the subject of the stored message.
    pub(super) fn to_prefix(self) -> String {
        format!("{COPY_PREFIX}{} {} {} ", self.target, self.keyspace, self.stream)
    }

    fn split_off(subject: &'a str) -> Option<(Self, &'a str)> {
        let mut parts = subject.strip_prefix(COPY_PREFIX)?.splitn(4, ' ');
        let address =
            Self { target: parts.next()?, keyspace: parts.next()?, stream: parts.next()? };
        Some((address, parts.next()?))
    }
}
