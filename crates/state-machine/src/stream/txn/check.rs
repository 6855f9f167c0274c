//! Checks the stream steps of a transaction before any of them runs, and finds out what they will do.

use std::collections::{BTreeMap, BTreeSet};

use atoll_api::queue_op::NamedPublish;
use atoll_api::queued_job::QueuedJobId;
use atoll_api::stream_op::stream_of_job;
use atoll_api::{
    Appended, DeliveryId, NewMessage, StreamReply, StreamStep, TxnResult, stream_home,
};
use atoll_base::Code;
use bytes::Bytes;

use crate::counters::FormatRules;
use crate::step::Step;
use crate::stop::{Stop, refuse};
use crate::stream::PUBLISH_BYTES_MAX;
use crate::stream::jobs::commands::due_at;
use crate::stream::jobs::named::message_of;
use crate::stream::jobs::waiting::WaitingJob;
use crate::stream::messages::publish::check_messages;
use crate::stream::table::{StreamTable, check_length, text};

/// What the steps will do.
pub(super) struct Checked {
    /// The outcome of each step. For a cancel by id, the caller fills it in.
    pub(super) outcomes: Vec<Outcome>,
    /// A cancel by id for each job that a name cancels or replaces.
    pub(super) cancels: Vec<StreamStep>,
}

/// What one step will do.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Done,
    Published(Appended),
    /// With the number of jobs.
    Cancelled(u64),
}

/// The messages for one stream. All lists have the same length.
#[derive(Default)]
struct Publishes<'a> {
    /// The numbers of their steps.
    numbers: Vec<usize>,
    messages: Vec<NewMessage>,
    named: Vec<Option<&'a NamedPublish>>,
}

/// What the steps so far have named. A transaction may name each only once.
#[derive(Default)]
struct Seen<'a> {
    jobs: BTreeSet<(Bytes, u64)>,
    names: BTreeSet<(&'a Bytes, &'a Bytes)>,
    deliveries: BTreeSet<&'a DeliveryId>,
}

impl Outcome {
    /// The offset of the message because of which a publish is left out.
    pub(super) fn duplicate_of(self) -> Option<u64> {
        match self {
            Self::Published(Appended { offset, duplicate: true }) => Some(offset),
            _ => None,
        }
    }

    pub(super) fn into_result(self) -> TxnResult {
        match self {
            Self::Done => TxnResult::Stream(StreamReply::Done),
            Self::Published(appended) => TxnResult::Stream(StreamReply::Published(vec![appended])),
            Self::Cancelled(deleted) => TxnResult::Delete { deleted, previous: Vec::new() },
        }
    }
}

impl Checked {
    fn cancel(&mut self, stream: &Bytes, jobs: &[WaitingJob], seen: &mut Seen<'_>) {
        for WaitingJob { offset, .. } in jobs {
            seen.jobs.insert((stream.clone(), *offset));
            let job = QueuedJobId::new(None, *offset);
            self.cancels.push(StreamStep::Cancel { stream: stream.clone(), job });
        }
    }
}

impl StreamTable {
    /// Validates all steps, and leaves `at` at the refused one, if that is known.
    pub(super) fn check_steps(
        &self,
        steps: &[&StreamStep],
        at: &mut Option<usize>,
        step: &Step<'_, '_>,
    ) -> Result<Checked, Stop> {
        let mut published: BTreeMap<&Bytes, Publishes<'_>> = BTreeMap::new();
        let mut checked =
            Checked { outcomes: vec![Outcome::Done; steps.len()], cancels: Vec::new() };
        let mut seen = Seen::default();
        for (number, one) in steps.iter().enumerate() {
            *at = Some(number);
            self.check_step(one, &mut seen, step)?;
            let (message, named) = match one {
                StreamStep::Publish { message, .. } => (message.clone(), None),
                StreamStep::PublishAt { message, due, .. } => {
                    (due_at(message.clone(), *due, step), None)
                }
                StreamStep::PublishNamed { job, .. } => (message_of(job, step), Some(&**job)),
                StreamStep::CancelNamed { stream, name } => {
                    let jobs = self.live(stream)?.waiting_jobs(stream, name, step)?;
                    checked.outcomes[number] = Outcome::Cancelled(jobs.len() as u64);
                    checked.cancel(stream, &jobs, &mut seen);
                    continue;
                }
                _ => continue,
            };
            let of_stream = published.entry(one.stream()).or_default();
            of_stream.numbers.push(number);
            of_stream.messages.push(message);
            of_stream.named.push(named);
        }
        for (stream, Publishes { numbers, messages, named }) in published {
            let note = |stop: &Stop| {
                *at = refused_message(stream, &messages, stop, step.counters.rules)
                    .map(|it| numbers[it]);
            };
            let prepared = self.prepare(stream, &messages, &named, step).inspect_err(note)?;
            checked.cancel(stream, &prepared.replaced, &mut seen);
            for (number, appended) in numbers.into_iter().zip(prepared.appended) {
                if seen.jobs.contains(&(stream.clone(), appended.offset)) {
                    *at = Some(number);
                    return refuse(
                        Code::InvalidArgument,
                        cancels_original(steps[number], appended),
                    );
                }
                checked.outcomes[number] = Outcome::Published(appended);
            }
        }
        Ok(checked)
    }

    /// Checks all of a step that does not depend on the other messages for its stream.
    fn check_step<'a>(
        &self,
        one: &'a StreamStep,
        seen: &mut Seen<'a>,
        step: &Step<'_, '_>,
    ) -> Result<(), Stop> {
        let stream = one.stream();
        check_length("stream name", stream)?;
        crate::kv::check_holds(step.scope, &stream_home(stream))?;
        let refusal = match one {
            StreamStep::Publish { .. } | StreamStep::PublishAt { .. } => None,
            StreamStep::Cancel { job, .. } => {
                self.check_cancel(stream, *job, step)?;
                let (stream, offset) = (stream_of_job(stream, *job), job.offset);
                (!seen.jobs.insert((stream.clone(), offset))).then(|| {
                    format!(
                        "the transaction cancels the job at offset {offset} of {} twice",
                        text(&stream)
                    )
                })
            }
            StreamStep::PublishNamed { job, .. } => {
                self.check_use_of_name(stream, &job.name, seen, step)?
            }
            StreamStep::CancelNamed { name, .. } => {
                self.check_use_of_name(stream, name, seen, step)?
            }
            StreamStep::KeepJob { .. } => {
                Some("only a shard adds the step that keeps a job".to_owned())
            }
            StreamStep::Ack(delivery)
            | StreamStep::Nak { delivery, .. }
            | StreamStep::Fail { delivery, .. }
            | StreamStep::Reject { delivery, .. }
            | StreamStep::Postpone { delivery, .. } => {
                self.check_verdict(one, step)?;
                (!seen.deliveries.insert(delivery))
                    .then(|| "the transaction acknowledges a message twice".to_owned())
            }
        };
        refusal.map_or(Ok(()), |text| refuse(Code::InvalidArgument, text))
    }

    /// Returns the text of the refusal if an earlier step has the same name.
    fn check_use_of_name<'a>(
        &self,
        stream: &'a Bytes,
        name: &'a Bytes,
        seen: &mut Seen<'a>,
        step: &Step<'_, '_>,
    ) -> Result<Option<String>, Stop> {
        self.check_name(stream, name, step)?;
        let twice =
            || format!("the transaction names the job {} of {} twice", text(name), text(stream));
        Ok((!seen.names.insert((stream, name))).then(twice))
    }
}

/// The text for a publish that would be left out because of a job that the transaction cancels.
fn cancels_original(publish: &StreamStep, original: Appended) -> String {
    let (offset, stream) = (original.offset, text(publish.stream()));
    let cause = match publish {
        StreamStep::PublishNamed { job, .. } if job.keeps_existing => {
            "its name or message id again, which would be left out as a duplicate"
        }
        _ => "its message id again, which would be left out as a duplicate: use a new id",
    };
    format!("the transaction cancels the job at offset {offset} of {stream} and publishes {cause}")
}

/// Returns which of the messages for one stream is refused. The stream's limits refuse them together.
fn refused_message(
    stream: &Bytes,
    messages: &[NewMessage],
    stop: &Stop,
    rules: FormatRules,
) -> Option<usize> {
    let Stop::Refused(failure) = stop else { return None };
    if messages.len() == 1 || failure.code == Code::NotFound || atoll_api::is_dead_letters(stream) {
        return Some(0);
    }
    messages.iter().position(|message| {
        let alone = check_messages(std::iter::once(message), PUBLISH_BYTES_MAX, rules);
        matches!(alone, Err(Stop::Refused(it)) if it.code == failure.code)
    })
}
