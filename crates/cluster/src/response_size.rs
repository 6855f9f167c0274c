//! The size of a response, which its request does not bound.

use atoll_api::pull_query::PullResponse;
use atoll_api::{KeyValue, Message, RangePage};
use bytes::Bytes;

use crate::leaderless::LeaderlessResult;
use crate::{ResponseBody, StreamQueryResponse};

/// What an item of a list counts besides its name.
const ITEM_BYTES: u64 = 64;

impl ResponseBody {
    /// Roughly the bytes of the keys, values and messages that it returns.
    #[must_use]
    pub fn size(&self) -> u64 {
        match self {
            Self::Command(reply) => reply.pair_bytes(),
            Self::Get { kv, .. } => kv.iter().map(KeyValue::cost).sum(),
            Self::Range { page, .. } | Self::ExpiringRange { page, .. } => of_page(page),
            Self::AsOf(past) => 2 * of_items(past.parts.iter().map(|(range, _)| &range.start)),
            Self::Barrier(parts) => 2 * of_items(parts.iter().map(|(range, _)| &range.start)),
            Self::Paused(paused) => {
                let open = paused.intents.iter().chain(paused.decisions.iter().map(|(it, _)| it));
                of_items(open.map(|it| &it.anchor.key))
            }
            Self::KeyHistory(all) => all.iter().flat_map(|it| &it.kv).map(KeyValue::cost).sum(),
            Self::Watch(batch) => batch.events.iter().map(|event| event.cost()).sum(),
            Self::Lease(status) | Self::OwnedLease(status, _) => of_items(&status.keys),
            Self::LeaseCopies(inner) => inner.0.size(),
            Self::Locks(locks) => of_items(locks.iter().map(|lock| &lock.name)),
            Self::Stream(response) => response.size(),
            Self::StreamView(response) => response.cost(),
            Self::Leaderless(response) => response.result.size(),
            _ => 0,
        }
    }
}

impl StreamQueryResponse {
    fn size(&self) -> u64 {
        match self {
            Self::Messages { page, .. } => of_messages(&page.messages),
            Self::Deliveries(all) => of_messages(all.iter().map(|it| &it.message)),
            Self::Names(names) => of_items(names),
            Self::Pull(PullResponse::Last(message)) => of_messages(message),
            Self::Pull(PullResponse::Scanned(it)) => of_messages(it.due.iter().chain(&it.fresh)),
            Self::Pull(PullResponse::Subjects { counts, .. }) => {
                of_items(counts.iter().map(|(subject, _)| subject))
            }
            Self::Job(found) => found.job.as_ref().map_or(0, |it| it.cost()),
            Self::Held(held) => 8 * held.tokens.len() as u64,
            Self::Jobs(found) => found.cost(),
            Self::Controls(controls) => controls.cost(),
            Self::Pull(_) | Self::Info(_) | Self::Birth(_) => 0,
        }
    }
}

impl LeaderlessResult {
    /// As [`ResponseBody::size`].
    #[must_use]
    pub fn size(&self) -> u64 {
        match self {
            Self::Versions(all) => of_items(all.iter().map(|it| &it.value)),
            Self::ExpiringVersions(all) => of_items(all.iter().map(|(it, _)| &it.value)),
            Self::Range(page) | Self::ExpiringRange(page, _) => of_page(page),
            Self::Counters(page) => of_items(page.items.iter().map(|(key, _)| key)),
            Self::Elements(page) => of_items(page.items.iter().flat_map(|(key, it)| [key, it])),
            Self::Written { .. } => 0,
        }
    }
}

fn of_page(page: &RangePage) -> u64 {
    page.kvs.iter().map(KeyValue::cost).sum()
}

fn of_messages<'a>(messages: impl IntoIterator<Item = &'a Message>) -> u64 {
    messages.into_iter().map(Message::cost).sum()
}

fn of_items<'a>(items: impl IntoIterator<Item = &'a Bytes>) -> u64 {
    items.into_iter().map(|item| ITEM_BYTES + item.len() as u64).sum()
}
