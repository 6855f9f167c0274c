//! The stream table of a shard. Messages are written to the overlay immediately, the records of
//! streams, consumers and workers at the end of the batch.

mod check;

use std::collections::{BTreeMap, BTreeSet};

use atoll_api::control_op::ControlId;
use atoll_api::pull_op::PullOp;
use atoll_api::refusal::Refusal;
use atoll_api::stream_id::stream_checksum;
use atoll_api::{
    DeliveryId, Reply, Retention, StreamOp, StreamOptions, StreamReply, StreamStep, StreamUpdate,
    Worker, dead_letters_of, is_dead_letters, stream_home,
};
use atoll_base::codec::DecodeError;
use atoll_base::{Code, Failure, Feature, KeyspaceId, LeaseId, Retry, Timestamp};
use bytes::Bytes;

use super::consumers::consumer::Consumer;
use super::consumers::delay::Now;
use super::consumers::usage::UsageTotals;
use super::state::StreamState;
use super::{FEW_STREAMS_MAX, NAME_BYTES_MAX, STREAMS_MAX};
use crate::overlay::STEP_BYTES;
use crate::shares::{Share, User, share_of};
use crate::step::Step;
use crate::stop::{Stop, refuse};

/// The last error of a job whose hold has ended.
const TIMED_OUT: &str = "the worker did not acknowledge the job in time";

/// Stream, consumer and worker.
type Membership = (Bytes, Bytes, Worker);

/// The streams of a shard.
#[derive(Clone, Default, Debug)]
pub(crate) struct StreamTable {
    pub(super) streams: BTreeMap<Bytes, StreamState>,
    pub(super) by_lease: BTreeMap<LeaseId, BTreeSet<Membership>>,
    /// What the consumers had in memory at the last flush.
    pub(super) usage: UsageTotals,
    /// Streams changed since the last flush.
    pub(super) changed: BTreeSet<Bytes>,
    pub(super) changed_controls: BTreeSet<ControlId>,
    /// Whether the entry may have changed a stream so far. Its commands reach one only through
    /// `live_mut` and `insert`.
    pub(crate) is_touched: bool,
    /// Records of consumers that were deleted.
    pub(super) gone: Vec<Vec<u8>>,
    /// Messages that the entry appended or settled.
    pub(super) handled: u64,
    /// Messages that consumers passed in the entry without a delivery.
    pub(super) passed: usize,
    /// A superset of the streams with work for the cleanup.
    pub(super) removable: BTreeSet<Bytes>,
    /// A superset of the streams with spent messages.
    pub(super) with_spent: BTreeSet<Bytes>,
    /// When messages and ids expire, by stream.
    pub(super) ages: BTreeSet<(Timestamp, Bytes)>,
    /// The last entry left spent messages that can be moved.
    pub(super) has_more_spent: bool,
    /// Whether the expiry of any stream is postponed.
    pub(super) has_postponed_expiry: bool,
    /// The time of the last entry, which shows when the clock goes back. It only triggers checks.
    pub(super) now: Now,
}

pub(super) fn text(name: &[u8]) -> impl std::fmt::Display {
    name.escape_ascii()
}

fn not_found(name: &[u8]) -> Failure {
    Refusal::StreamNotFound { stream: &text(name).to_string() }.into()
}

pub(super) fn no_consumer(name: &[u8], consumer: &[u8]) -> Failure {
    let (stream, consumer) = (&text(name).to_string(), &text(consumer).to_string());
    Refusal::ConsumerNotFound { stream, consumer }.into()
}

pub(super) fn too_many_consumers(name: &[u8], limit: usize) -> Stop {
    let (stream, limit) = (&text(name).to_string(), limit as u64);
    full_for(Refusal::TooManyConsumers { stream, limit })
}

pub(super) fn check_length(what: &str, name: &Bytes) -> Result<(), Stop> {
    let bytes = name.len();
    if (1..=NAME_BYTES_MAX).contains(&bytes) {
        return Ok(());
    }
    let text = format!("{what} has {bytes} bytes, 1 to {NAME_BYTES_MAX} are allowed");
    refuse(Code::InvalidArgument, text)
}

/// An `Overloaded` refusal. It is stored, so only a retry with a new command id can succeed.
pub(super) fn full_for(refusal: Refusal<'_>) -> Stop {
    Stop::Refused(Failure::from(refusal).with_retry(Retry::Never))
}

/// As [`full_for`], for a reason that no caller needs to recognize.
pub(super) fn full(text: String) -> Stop {
    Stop::Refused(Failure::new(Code::Overloaded, text).with_retry(Retry::Never))
}

impl StreamTable {
    pub(crate) fn count_workers_of(&self, lease: LeaseId) -> u64 {
        self.by_lease.get(&lease).map_or(0, |workers| workers.len() as u64)
    }

    /// The streams that the workers of a lease consume.
    pub(crate) fn of_lease(&self, lease: LeaseId) -> impl Iterator<Item = &Bytes> {
        self.by_lease.get(&lease).into_iter().flatten().map(|(stream, ..)| stream)
    }

    fn owned_by(&self, user: &User) -> impl Iterator<Item = &StreamState> {
        self.streams.values().filter(move |it| it.owner.as_ref() == Some(user))
    }

    /// The stream, unless it is being deleted.
    pub(super) fn live(&self, name: &[u8]) -> Result<&StreamState, Failure> {
        let found = self.streams.get(name).filter(|stream| !stream.is_deleted);
        found.ok_or_else(|| not_found(name))
    }

    pub(super) fn live_mut(&mut self, name: &Bytes) -> Result<&mut StreamState, Failure> {
        self.is_touched = true;
        self.changed.insert(name.clone());
        let found = self.streams.get_mut(name).filter(|stream| !stream.is_deleted);
        found.ok_or_else(|| not_found(name))
    }

    /// The checksum in the ids of the jobs of a stream, and of its dead letters.
    pub(super) fn checksum(&self, keyspace: KeyspaceId, name: &Bytes) -> Result<u32, Failure> {
        let home = stream_home(name);
        Ok(stream_checksum(keyspace, &home, self.live(&home)?.birth))
    }

    /// Gives every stream a new birth, since its readers' offsets may refer to lost messages.
    pub(crate) fn renew_births(&mut self, mut next_birth: impl FnMut() -> u64) {
        for (name, stream) in &mut self.streams {
            stream.birth = next_birth();
            self.changed.insert(name.clone());
        }
    }

    pub(super) fn consumer_mut(
        &mut self,
        name: &Bytes,
        consumer: &Bytes,
    ) -> Result<&mut Consumer, Failure> {
        let found = self.live_mut(name)?.consumers.get_mut(consumer);
        found.ok_or_else(|| no_consumer(name, consumer))
    }

    /// Applies one command.
    pub(crate) fn apply(&mut self, op: StreamOp, step: &mut Step<'_, '_>) -> Result<Reply, Stop> {
        let published = |all| Reply::Stream(StreamReply::Published(all));
        let (name, rules) = (op.stream().clone(), step.counters.rules);
        check_length("stream name", &name)?;
        crate::kv::check_holds(step.scope, &stream_home(&name))?;
        if rules.has(Feature::StreamProtection)
            && let Ok(stream) = self.live(&name)
        {
            stream.check_protection(&op, step)?;
        }
        match op {
            StreamOp::Create { stream, options } => self.create(stream, options, step)?,
            StreamOp::Delete { stream } => self.delete(&stream, step)?,
            StreamOp::Publish { stream, messages } => {
                return self.publish(&stream, &messages, step).map(published);
            }
            StreamOp::Update { stream, update } => self.update(&stream, update, step)?,
            StreamOp::Redrive { stream, before, limit } => {
                return self.redrive(&stream, before, limit, step).map(published);
            }
            StreamOp::Join(join) => return self.join(join, step).map(Reply::Stream),
            StreamOp::Pull { stream, op } => {
                if matches!(op, PullOp::PutConsumer { .. }) {
                    Self::check_no_prepared_cancel(&stream, step)?;
                }
                return self.pull(&stream, op, step).map(Reply::Pull);
            }
            StreamOp::Queue { stream, op } => return self.change_jobs(&stream, op, step),
            StreamOp::Control { stream, name, op } => {
                return self.control(&stream, &name, op, step).map(Reply::Stream);
            }
            StreamOp::Leave { stream, consumer, worker } => {
                self.leave(&stream, &consumer, worker, step)?;
            }
            StreamOp::Report(report) => self.report(&report, step)?,
            StreamOp::Ack(delivery) => self.ack(&delivery, step)?,
            StreamOp::Nak { delivery, pause_ms } => {
                self.give_back(&StreamStep::Nak { delivery, pause_ms }, step)?;
            }
            StreamOp::Fail { delivery, pause_ms, reason } => {
                self.give_back(&StreamStep::Fail { delivery, pause_ms, reason }, step)?;
            }
            StreamOp::Reject { delivery, reason } => {
                self.give_back(&StreamStep::Reject { delivery, reason }, step)?;
            }
            StreamOp::Postpone { delivery, until } => {
                self.give_back(&StreamStep::Postpone { delivery, until }, step)?;
            }
            StreamOp::EndHold { delivery: id, term } => {
                step.check_term(term)?;
                atoll_base::cov_mark!("a worker had a message for too long");
                let reason = if rules.has(Feature::JobErrors) { TIMED_OUT } else { "" };
                self.fail(&id, reason, step, |found| found.time_out(id.offset, id.token, rules))?;
            }
            StreamOp::EndBackoff { delivery, term } => {
                step.check_term(term)?;
                self.end_backoff(delivery, step)?;
            }
            StreamOp::DeleteConsumer { stream, consumer } => {
                // Limits can be set before their consumer exists.
                let has_limits = self.live_mut(&stream)?.controls.consumers.contains_key(&consumer);
                let workers = match self.consumer_mut(&stream, &consumer) {
                    Err(_) if has_limits => 0,
                    found => found?.members().len(),
                };
                if workers > 0 {
                    let text = format!("consumer {} has {workers} workers", text(&consumer));
                    return refuse(Code::PreconditionFailed, text);
                }
                self.delete_consumer(&stream, &consumer, step);
                self.removable.insert(stream);
            }
        }
        Ok(Reply::Stream(StreamReply::Done))
    }

    fn end_backoff(&mut self, delivery: DeliveryId, step: &mut Step<'_, '_>) -> Result<(), Stop> {
        let DeliveryId { stream, consumer, offset, token } = delivery;
        let found = self.consumer_mut(&stream, &consumer)?;
        if !found.is_retrying(offset, token) {
            let name = text(&stream);
            let text = format!("message {offset} of {name} is not in pause {token}");
            return refuse(Code::PreconditionFailed, text);
        }
        found.end_pause(offset, step.counters.rules);
        if found.spent().contains(&offset) {
            self.with_spent.insert(stream.clone());
        }
        Ok(self.deliver(&stream, &consumer, step)?)
    }

    pub(super) fn create(
        &mut self,
        name: Bytes,
        options: StreamOptions,
        step: &mut Step<'_, '_>,
    ) -> Result<(), Stop> {
        if is_dead_letters(&name) {
            let text = format!("stream name {} ends in .dead, which is reserved", text(&name));
            return refuse(Code::InvalidArgument, text);
        }
        check_options(options)?;
        // Deleting the dead-letter stream may take longer than deleting the stream.
        for name in [&name, &dead_letters_of(&name)] {
            if let Some(found) = self.streams.get(name).filter(|found| found.is_deleted) {
                let left = found.count();
                let text = format!("stream {} is being deleted, {left} messages left", text(name));
                return Err(full(text));
            }
        }
        if let Some(found) = self.streams.get(&name) {
            if found.matches(options, step.counters.rules) {
                return Ok(());
            }
            let text = format!("stream {} already exists with other options", text(&name));
            return refuse(Code::AlreadyExists, text);
        }
        self.insert(name, options, step)
    }

    fn update(
        &mut self,
        name: &Bytes,
        update: StreamUpdate,
        step: &mut Step<'_, '_>,
    ) -> Result<(), Stop> {
        let rules = step.counters.rules;
        let may_expire = is_dead_letters(name) && rules.has(Feature::ExpiringDeadLetters);
        if may_expire {
            // Its limits can be set before the first worker has joined.
            self.create_dead_letters(&stream_home(name), step)?;
        }
        let options = updated(self.live(name)?.options, update);
        let max_age_ms = options.max_age_ms.filter(|_| !may_expire);
        check_options(StreamOptions { max_age_ms, ..options })?;
        if is_dead_letters(name) && options.max_messages.is_some() {
            let limits = if may_expire { "bytes and its age" } else { "bytes" };
            let text = format!("{} holds dead letters: only its {limits} have a limit", text(name));
            return refuse(Code::InvalidArgument, text);
        }
        let stream = self.live_mut(name)?;
        stream.has_changed_limits |=
            stream.options != options && rules.has(Feature::CreateAfterUpdate);
        stream.options = options;
        self.removable.insert(name.clone());
        Ok(())
    }

    pub(super) fn insert(
        &mut self,
        name: Bytes,
        options: StreamOptions,
        step: &mut Step<'_, '_>,
    ) -> Result<(), Stop> {
        let has_many = step.counters.rules.has(Feature::ManyStreams);
        let limit = if has_many { STREAMS_MAX } else { FEW_STREAMS_MAX } as u64;
        let (shard, of_all) = (step.scope.shard, self.streams.len() as u64);
        if of_all >= limit {
            return Err(full(format!("shard {shard} has {limit} streams, which is the limit")));
        }
        // Dead letters belong to the owner of their stream.
        let home = self.streams.get(&stream_home(&name));
        let owner = home.map_or(&step.creator, |it| &it.owner).clone();
        // No user can have reached its share before all together have one.
        if let Some(user) = owner.as_ref().filter(|_| of_all >= share_of(limit)) {
            step.charge(STEP_BYTES * of_all);
            let of_user = self.owned_by(user).count() as u64;
            Share { what: "streams", of_user, of_all, limit }.check(1, user, shard)?;
        }
        let birth = step.counters.next_serial();
        self.is_touched = true;
        self.changed.insert(name.clone());
        let mut stream = StreamState { owner, ..StreamState::new(options, birth) };
        if step.counters.rules.has(Feature::StreamGaps) {
            stream.sweep_from = None;
        }
        self.streams.insert(name, stream);
        Ok(())
    }

    fn delete(&mut self, name: &Bytes, step: &mut Step<'_, '_>) -> Result<(), Stop> {
        if is_dead_letters(name) {
            let home = stream_home(name);
            let text = format!("{} is deleted with {}", text(name), text(&home));
            return refuse(Code::InvalidArgument, text);
        }
        self.live(name)?;
        for name in [name.clone(), dead_letters_of(name)] {
            if self.live(&name).is_err() {
                continue;
            }
            if let Ok(stream) = self.live_mut(&name) {
                stream.is_deleted = true;
            }
            self.delete_consumers(&name, step);
            self.delete_controls(&name, step);
            step.note_stream_changed(&name);
            if !atoll_base::injected_bug!(DeletedStreamNotCleaned) {
                self.removable.insert(name);
            }
        }
        Ok(())
    }
}

pub(super) fn updated(before: StreamOptions, update: StreamUpdate) -> StreamOptions {
    let limit = |new: Option<u64>, old| new.map_or(old, |new| (new > 0).then_some(new));
    StreamOptions {
        retention: before.retention,
        max_age_ms: limit(update.max_age_ms, before.max_age_ms),
        max_bytes: update.max_bytes.unwrap_or(before.max_bytes),
        max_messages: limit(update.max_messages, before.max_messages),
    }
}

pub(super) fn check_options(options: StreamOptions) -> Result<(), Stop> {
    if options.retention == Retention::Work && options.max_age_ms.is_some() {
        let text = "a work stream keeps messages until they are acknowledged: it has no max age";
        return refuse(Code::InvalidArgument, text);
    }
    if options.max_bytes == 0 {
        return refuse(Code::InvalidArgument, "max bytes of a stream is 0, 1 is the least");
    }
    Ok(())
}

/// The refusal of a worker that has left or never joined.
pub(super) fn not_joined(stream: &Bytes, consumer: &Bytes, worker: Worker) -> Failure {
    let Worker { lease, number } = worker;
    let (stream, consumer) = (text(stream), text(consumer));
    let text =
        format!("worker {number} of lease {lease} is not with consumer {consumer} of {stream}");
    Failure::new(Code::NotFound, text)
}

pub(super) fn invalid_load(id: &ControlId, error: &DecodeError) -> Failure {
    let text = format!("load of {} of {} refused: {error}", text(&id.name), text(&id.stream));
    Failure::new(Code::InvalidArgument, text)
}
