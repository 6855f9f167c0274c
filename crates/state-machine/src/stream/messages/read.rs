//! Read-only queries on streams.

use atoll_api::stream_op::HeldDeliveries;
use atoll_api::{
    Delivery, DeliveryId, DeliveryState, Message, MessagePage, StreamInfo, StreamStatus, Token,
    Worker,
};
use atoll_base::{Code, Failure, Timestamp};
use atoll_storage::engine::is_placeholder;
use atoll_storage::{Direction, Engine, ReadView};
use bytes::Bytes;

use crate::error::damaged;
use crate::keys::{Scope, borrowed};
use crate::overlay::with_placeholders;
use crate::state_machine::StateMachine;
use crate::stream::consumers::consumer::Consumer;
use crate::stream::records::lookup::{Lookup, offset_of};
use crate::stream::records::record;
use crate::stream::records::stored::{decode, decode_intact, offset_since, read_message};
use crate::stream::table::not_joined;

/// Where a page of messages ends.
#[derive(Clone, Copy, Debug)]
pub struct PageSize {
    /// It has at most this many.
    pub messages: u64,
    /// They have at most this many bytes, unless the first one alone is larger.
    pub bytes: u64,
}

impl PageSize {
    /// A page with all messages.
    pub const UNLIMITED: Self = Self { messages: u64::MAX, bytes: u64::MAX };
}

impl StateMachine {
    /// Returns the state of a stream and its consumers, without the offsets of deferred messages.
    /// It reads no message, so all that a consumer has not reached count as waiting.
    ///
    /// # Errors
    /// `NotFound` if the stream does not exist.
    pub fn stream_info(&self, name: &Bytes) -> Result<StreamInfo, Failure> {
        let stream = self.streams.live(name)?;
        let consumers = stream.consumers.iter();
        Ok(StreamInfo {
            options: stream.options,
            birth: stream.birth,
            first: stream.first,
            next: stream.next,
            bytes: stream.bytes,
            oldest: stream.oldest,
            consumers: consumers
                .map(|(name, found)| found.info(name, stream.next, stream.count()))
                .collect(),
        })
    }

    /// Returns the offset of a stream's next message.
    ///
    /// # Errors
    /// As [`StateMachine::stream_info`].
    pub fn next_offset(&self, name: &Bytes) -> Result<u64, Failure> {
        Ok(self.streams.live(name)?.next)
    }

    /// Returns the birth of a stream that has or had a message at the offset `reached`, unless that is
    /// 0. The message of a transaction that has committed may still be in an intent.
    ///
    /// # Errors
    /// `NotFound` if the stream does not exist, or has not reached the offset.
    pub fn stream_birth(&self, name: &Bytes, reached: u64) -> Result<u64, Failure> {
        let stream = self.streams.live(name)?;
        if reached >= stream.next && !self.is_stream_locked(name) {
            let text = format!("stream {} never had offset {reached}", name.escape_ascii());
            return Err(Failure::new(Code::NotFound, text));
        }
        Ok(stream.birth)
    }

    /// Returns the state of a stream with the number of its messages.
    ///
    /// # Errors
    /// As [`StateMachine::stream_info`].
    pub fn stream_status(&self, name: &Bytes) -> Result<StreamStatus, Failure> {
        Ok(StreamStatus::new(self.stream_info(name)?, self.streams.live(name)?.count()))
    }

    /// Adds the offsets of deferred messages to the consumers of `info`.
    ///
    /// # Errors
    /// `NotFound` if the stream does not exist; `TooLarge` if its consumers together have more than
    /// `limit` of them; `Damaged` when the engine fails.
    pub fn list_deferred(
        &self,
        view: &dyn ReadView,
        name: &Bytes,
        info: &mut StreamInfo,
        limit: usize,
    ) -> Result<(), Failure> {
        let stream = self.streams.live(name)?;
        let count: u64 = stream.consumers.values().map(|it| it.backlog.count()).sum();
        if count > limit as u64 {
            let text = format!(
                "the consumers of {} have {count} waiting messages, at most {limit} can be listed: \
                 ask for counts only, or back up with a newer program",
                name.escape_ascii()
            );
            return Err(Failure::new(Code::TooLarge, text));
        }
        let lookup = Lookup { scope: &self.scope, reads: &view, name };
        for consumer in &mut info.consumers {
            let Some(found) = stream.consumers.get(&consumer.name) else { continue };
            for offset in found.backlog.offsets(lookup, 0) {
                consumer.unacknowledged.push(offset.map_err(|e| damaged(&e))?);
            }
            consumer.unacknowledged.sort();
        }
        Ok(())
    }

    /// The names of all streams of the shard.
    pub fn stream_names(&self) -> impl Iterator<Item = &Bytes> {
        self.streams.streams.iter().filter(|(_, s)| !s.is_deleted).map(|(name, _)| name)
    }

    /// The bytes of the messages of all streams of the shard.
    #[must_use]
    pub fn stream_bytes(&self) -> u64 {
        self.streams.streams.values().filter(|it| !it.is_deleted).map(|it| it.bytes).sum()
    }

    /// An estimate of the bytes of the message ids that the streams of the shard remember, and of
    /// their indexes of names.
    #[must_use]
    pub fn message_id_bytes(&self) -> u64 {
        let streams = self.streams.streams.values().filter(|it| !it.is_deleted);
        streams.flat_map(|it| [it.ids.stored_bytes, it.name_bytes]).fold(0, u64::saturating_add)
    }

    /// An estimate of the bytes of the records that consumers have for their deferred messages, and
    /// of the last errors of jobs.
    #[must_use]
    pub fn backlog_bytes(&self) -> u64 {
        let bytes = self.streams.streams.iter().map(|(name, stream)| {
            let count: u64 = stream.consumers.values().map(|it| it.backlog.count()).sum();
            let errors: u64 = stream.consumers.values().map(Consumer::error_bytes).sum();
            // A message has about three records, each with the stream's name in its key.
            count.saturating_mul(3 * (name.len() as u64 + 40)).saturating_add(errors)
        });
        bytes.fold(0, u64::saturating_add)
    }

    /// About the bytes of the shard's consumers, workers and controls, without open messages.
    pub(crate) fn consumer_bytes(&self) -> u64 {
        let controls = self.streams.streams.values().map(|it| it.controls.bytes());
        self.streams.usage.all.bytes + controls.sum::<u64>()
    }

    /// Reads messages from offset `from`, or from the first retained one. `birth` comes from an earlier
    /// page.
    ///
    /// # Errors
    /// `NotFound` if the stream does not exist or was recreated; `Damaged` when the engine fails.
    pub fn messages(
        &self,
        engine: &dyn Engine,
        name: &Bytes,
        birth: Option<u64>,
        from: u64,
        size: PageSize,
    ) -> Result<MessagePage, Failure> {
        let stream = self.streams.live(name)?;
        if birth.is_some_and(|birth| birth != stream.birth) {
            let text =
                format!("stream {} was deleted and created again since", name.escape_ascii());
            return Err(Failure::new(Code::NotFound, text));
        }
        let mut page = MessagePage {
            birth: stream.birth,
            first: stream.first,
            next: stream.next,
            messages: Vec::new(),
        };
        let from = from.max(stream.first);
        if from >= stream.next || size.messages == 0 {
            return Ok(page);
        }
        let (view, span) = (engine.view(), Scope::messages_from(name, from));
        let mut bytes = 0;
        let pairs = view.scan(self.scope.messages(), borrowed(&span), Direction::Forward);
        for pair in with_placeholders(pairs) {
            let (key, value) = pair.map_err(|e| damaged(&self.scope.engine(e)))?;
            if is_placeholder(&value) && !page.messages.is_empty() {
                // The next page reports it.
                break;
            }
            let offset = offset_of(&key).unwrap_or_default();
            let message = self.decode(offset, value)?;
            bytes += message.cost();
            if bytes > size.bytes && !page.messages.is_empty() {
                break;
            }
            page.messages.push(message);
            if page.messages.len() as u64 >= size.messages {
                break;
            }
        }
        Ok(page)
    }

    /// All messages that `view` has of a stream, for a rescue. A damaged one comes with its failure.
    /// It has no body, and the header `atoll-damaged`.
    pub fn rescue_messages<'a>(
        &'a self,
        view: &'a dyn ReadView,
        name: &Bytes,
    ) -> impl Iterator<Item = Result<(Message, Option<Failure>), Failure>> + use<'a> {
        let span = Scope::messages_from(name, self.streams.live(name).map_or(0, |it| it.first));
        let pairs = view.scan(self.scope.messages(), borrowed(&span), Direction::Forward);
        with_placeholders(pairs).map(|pair| {
            let (key, stored) = pair.map_err(|e| damaged(&self.scope.engine(e)))?;
            let offset = offset_of(&key).unwrap_or_default();
            match self.decode(offset, stored.clone()) {
                Ok(message) => Ok((message, None)),
                Err(failure) => {
                    let remains = decode(&self.scope, offset, stored).map_err(|e| damaged(&e))?;
                    Ok((remains.0, Some(failure)))
                }
            }
        })
    }

    /// What a rescue saves for a message of which nothing is left.
    #[must_use]
    pub fn lost_message(offset: u64, appended_at: Timestamp) -> Message {
        record::lost_message(offset, appended_at)
    }

    fn decode(&self, offset: u64, stored: Bytes) -> Result<Message, Failure> {
        decode_intact(&self.scope, offset, stored).map_err(|e| damaged(&e))
    }

    /// The offset of the first message that was appended at `since` or later.
    ///
    /// # Errors
    /// As [`StateMachine::messages`].
    pub fn offset_since(
        &self,
        engine: &dyn Engine,
        name: &Bytes,
        since: Timestamp,
    ) -> Result<u64, Failure> {
        let stream = self.streams.live(name)?;
        let view: &dyn ReadView = &*engine.view();
        offset_since(&self.scope, &view, name, stream, since).map_err(|e| damaged(&e))
    }

    /// The state of a delivery.
    #[must_use]
    pub fn delivery_state(&self, delivery: &DeliveryId) -> DeliveryState {
        let DeliveryId { stream, consumer, offset, token } = delivery;
        let stream = self.streams.live(stream).ok();
        match stream.and_then(|stream| stream.consumers.get(consumer)) {
            Some(found) if found.is_held(*offset, *token) => DeliveryState::Held,
            Some(found) if found.is_retrying(*offset, *token) => DeliveryState::Retrying,
            _ => DeliveryState::Over,
        }
    }

    /// Returns the tokens of a worker's deliveries.
    ///
    /// # Errors
    /// `NotFound` when the worker has left or never joined.
    pub fn held_deliveries(
        &self,
        name: &Bytes,
        consumer: &Bytes,
        worker: Worker,
    ) -> Result<HeldDeliveries, Failure> {
        let stream = self.streams.live(name)?;
        let found = stream.consumers.get(consumer);
        let member = found.and_then(|found| Some((found, found.member(worker)?)));
        let (found, member) = member.ok_or_else(|| not_joined(name, consumer, worker))?;
        Ok(HeldDeliveries {
            tokens: member.held.keys().copied().collect(),
            started: member.progress.started,
            is_over_limit: stream.controls.is_over_limit(consumer, found),
        })
    }

    /// Returns a worker's deliveries with tokens above `after`, in token order: about `bytes_max`
    /// bytes, but at least one if any exists.
    ///
    /// # Errors
    /// `NotFound` when the worker has left or never joined; `Damaged` when the engine fails.
    pub fn deliveries(
        &self,
        engine: &dyn Engine,
        name: &Bytes,
        consumer: &Bytes,
        worker: Worker,
        after: Token,
        bytes_max: u64,
    ) -> Result<Vec<Delivery>, Failure> {
        let stream = self.streams.live(name)?;
        let found = stream.consumers.get(consumer);
        let member = found.and_then(|found| Some((found, found.member(worker)?)));
        let (found, member) = member.ok_or_else(|| not_joined(name, consumer, worker))?;
        let is_rate_limited =
            stream.controls.consumers.get(consumer).is_some_and(|it| it.rate.is_some());
        let stream_checksum = self.streams.checksum(self.scope.keyspace, name)?;
        let mut deliveries = Vec::new();
        let (view, mut bytes) = (engine.view(), 0);
        for (token, offset) in member.held.range(Token(after.0.saturating_add(1))..) {
            let stored = read_message(&self.scope, &&*view, name, *offset);
            let stored = stored.map_err(|e| damaged(&e))?;
            if is_placeholder(&stored) && !deliveries.is_empty() {
                // The next call reports it.
                break;
            }
            let message = self.decode(*offset, stored)?;
            bytes += message.cost();
            if bytes > bytes_max && !deliveries.is_empty() {
                break;
            }
            let open = found.open().get(offset);
            let (failures, is_suspect) = open.map_or((0, false), |it| (it.failures, it.is_suspect));
            let (hold_ms, by_key) = (found.hold_of(worker), found.by_key);
            deliveries.push(Delivery {
                token: *token,
                failures,
                message,
                hold_ms,
                by_key,
                is_suspect,
                is_rate_limited,
                stream_checksum,
            });
        }
        Ok(deliveries)
    }
}
