//! The headers that say where a dead letter has failed, and for which consumer it was redriven.

use std::borrow::Cow;

use atoll_api::{Header, NewMessage};
use atoll_base::Feature;
use bytes::Bytes;

use crate::step::Step;

/// The first of the headers that a dead letter gets.
pub(crate) const STREAM_HEADER: &str = "atoll-stream";
pub(crate) const CONSUMER_HEADER: &str = "atoll-consumer";
pub(crate) const FAILURES_HEADER: &str = "atoll-failures";
pub(crate) const ERROR_HEADER: &str = "atoll-error";
/// Names the only consumer that gets a redriven message. As a header, it is part of backups.
pub(crate) const REDRIVEN_HEADER: &str = "atoll-redriven-for";

/// What the headers of a dead letter say about its failures.
pub(crate) struct Origin {
    pub(crate) consumer: Option<Bytes>,
    pub(crate) failures: u64,
    pub(crate) error: Option<String>,
}

impl Origin {
    pub(crate) fn of(headers: &[Header]) -> Self {
        // Earlier headers are the publisher's.
        let own = || headers.iter().rev().take_while(|(name, _)| name != STREAM_HEADER);
        let value =
            |wanted: &'static str| own().find(|(name, _)| name == wanted).map(|it| it.1.clone());
        let string = |value: Bytes| String::from_utf8_lossy(&value).into_owned();
        Self {
            consumer: value(CONSUMER_HEADER),
            failures: value(FAILURES_HEADER).and_then(|it| string(it).parse().ok()).unwrap_or(0),
            error: value(ERROR_HEADER).map(string),
        }
    }
}

/// The consumer for which the message was redriven, if it was.
pub(crate) fn redriven_for(headers: &[Header]) -> Option<&Bytes> {
    headers.last().filter(|(name, _)| name == REDRIVEN_HEADER).map(|(_, consumer)| consumer)
}

/// A published message without the header of a redrive, which it may have from another stream.
pub(crate) fn for_all_consumers<'m>(
    message: &'m NewMessage,
    step: &Step<'_, '_>,
) -> Cow<'m, NewMessage> {
    let mut message = Cow::Borrowed(message);
    if step.counters.rules.has(Feature::Redrives) && redriven_for(&message.headers).is_some() {
        message.to_mut().headers.retain(|(name, _)| name != REDRIVEN_HEADER);
    }
    message
}
