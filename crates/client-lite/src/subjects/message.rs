//! A published message, and what a subscription receives.

use bytes::Bytes;

/// A message that was published.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SubjectMessage {
    /// The subject that it was published to.
    pub subject: String,
    /// The reply subject; empty if there is none.
    pub reply: String,
    /// Names and values, in order.
    pub headers: Vec<(String, String)>,
    /// The content.
    pub payload: Bytes,
}

/// An item of a subscription.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Received {
    /// A message.
    Message(SubjectMessage),
    /// Messages were lost at this point: their number after a buffer overflow, or `None` after a
    /// connection failure.
    Lost(Option<u64>),
}
