//! Joins: any number of jobs, and one more that is published when all of them have ended. The keys and
//! the steps are those of `docs/formats/job-outcomes.md`.

use std::time::Duration;

use atoll_api::increment::Increment;
use atoll_api::job_headers::{JOIN_DEAD_HEADER, JOIN_JOBS_HEADER, JoinMember, join_prefix};
use atoll_api::queue_op::NamedPublish;
use atoll_api::{KeyValue, NewMessage};
use atoll_base::{Code, Failure, Feature};
use atoll_client_connection::ids::random;
use atoll_transport::call::{decode_named_job, encode_new_message};
use atoll_wire::v1 as pb;
use bytes::Bytes;
use prost::Message as _;

use crate::rpc::keys::Keys;
use crate::stream::{NamedJob, Stream};
use crate::txn::transaction::Transaction;

/// How long a repeat of a join's id continues that join.
const ID_KEPT_FOR: Duration = Duration::from_secs(24 * 3600);
const ID_BYTES_MAX: usize = 256;
/// The most jobs and bytes of one transaction. Each job takes two steps.
const BATCH_JOBS_MAX: usize = 500;
const BATCH_BYTES_MAX: u64 = 512 << 10;
/// The digits of a run in a key.
const RUN_DIGITS: usize = 32;

/// A join that is being published.
struct Join<'a> {
    stream: &'a Stream,
    id: Bytes,
    total: u64,
    last_stream: &'a Stream,
    last: NamedPublish,
}

impl Stream {
    /// Publishes any number of jobs. When runners have ended all of them, `last` is published to
    /// `last_stream` exactly once, and [learns](crate::Message::joined) how many have died.
    ///
    /// The jobs are published in several transactions. Within a day, a repeat with the same `id`
    /// continues where an earlier call has ended. Returns whether that had published everything.
    ///
    /// # Errors
    /// `InvalidArgument` unless both streams are in one keyspace, or if the id has another number of
    /// jobs; otherwise as [`Stream::publish_named_job`].
    pub async fn publish_join(
        &self,
        id: impl Into<Bytes>,
        jobs: Vec<NewMessage>,
        last_stream: &Self,
        last: NamedJob,
    ) -> Result<bool, Failure> {
        let places = (0, jobs.len() as u64);
        Box::pin(self.publish_join_page(id.into(), places, &jobs, (last_stream, *last.0))).await
    }

    /// For gateways: as [`Stream::publish_join`], for the jobs that follow `first` others, of `total`.
    #[doc(hidden)]
    pub async fn publish_join_page(
        &self,
        id: Bytes,
        (first, total): (u64, u64),
        mut jobs: &[NewMessage],
        (last_stream, mut last): (&Self, NamedPublish),
    ) -> Result<bool, Failure> {
        self.require_feature(Feature::JobOutcomes).await?;
        last.message = last.message.with_header(JOIN_JOBS_HEADER, total.to_string());
        let join = Join { stream: self, id, total, last_stream, last };
        join.check(first, jobs)?;
        let (mut next, mut jobs_max, mut is_duplicate) = (first, BATCH_JOBS_MAX, true);
        loop {
            let mut bytes = 0;
            let is_too_much = |it: &NewMessage| {
                bytes += it.cost();
                bytes > BATCH_BYTES_MAX
            };
            let count =
                jobs.iter().position(is_too_much).map_or(jobs.len(), |it| it.max(1)).min(jobs_max);
            let add = async |transaction| join.add(&transaction, next, &jobs[..count]).await;
            match self.keyspace().client().transaction(add).await {
                Ok(has_added) => {
                    is_duplicate &= !has_added;
                    (next, jobs) = (next + count as u64, &jobs[count..]);
                    if jobs.is_empty() {
                        return Ok(is_duplicate);
                    }
                }
                // The cluster may allow fewer steps, or the keys of the jobs may select too many shards.
                Err(failure)
                    if count > 1
                        && matches!(failure.code, Code::TooLarge | Code::InvalidArgument) =>
                {
                    jobs_max = count / 2;
                }
                Err(failure) => return Err(failure),
            }
        }
    }

    /// The keys of the joins that have yet to publish a job of this name, with their numbers of jobs.
    async fn pending_joins(&self, name: &[u8]) -> Result<Vec<KeyValue>, Failure> {
        let prefix = self.outcome_key(name, "join/");
        let mut found =
            self.keyspace().scan(Keys::prefix(prefix.clone())).limit(100).collect().await?;
        // Longer names may have this prefix too.
        found.retain(|it| it.key.len() == prefix.len() + RUN_DIGITS);
        Ok(found)
    }

    /// If a join has yet to publish a job of this name: how many of its jobs have ended, and of how many.
    pub(super) async fn join_progress(&self, name: &[u8]) -> Result<Option<(u64, u64)>, Failure> {
        let Some(pending) = self.pending_joins(name).await?.pop() else { return Ok(None) };
        let run = String::from_utf8_lossy(&pending.key[pending.key.len() - RUN_DIGITS..]);
        let run = u128::from_str_radix(&run, 16).unwrap_or_default();
        // Without that key, the last job has just been published.
        let Some(left) = self.keyspace().get(run_key(self, run, "left")).await? else {
            return Ok(None);
        };
        let [jobs, left] = [pending.value, left.value].map(|it| count_of(&it));
        Ok(Some((jobs.saturating_sub(left), jobs)))
    }

    /// Counts the end of a job of this stream, and publishes the join's last job after the last end.
    /// Returns false if the job does not count.
    pub(super) async fn count_in_join(
        &self,
        transaction: &Transaction,
        member: &JoinMember,
        has_died: bool,
    ) -> Result<bool, Failure> {
        let (keyspace, last_stream) =
            (self.keyspace().name(), self.keyspace().stream(member.last_stream.clone()));
        let key = |name: &str| run_key(&last_stream, member.run, name);
        let own = key(&format!("job/{}", member.number));
        // A job of another stream has only copied the header.
        if transaction.get(keyspace, own.clone()).await?.as_ref() != Some(self.name()) {
            return Ok(false);
        }
        transaction.delete(keyspace, own);
        // As a read of the transaction, it would conflict with the end of every other job.
        let Some(left) = self.keyspace().get(key("left")).await? else { return Ok(false) };
        if left.value != "1" {
            transaction.expect_other_value(keyspace, key("left"), "1".into()).await?;
            transaction.increment(keyspace, Increment::new(key("left"), -1));
            if has_died {
                transaction.increment(keyspace, Increment::new(key("dead"), 1));
            }
            return Ok(true);
        }
        let dead = transaction.get(keyspace, key("dead")).await?.unwrap_or_default();
        let dead = count_of(&dead) + u64::from(has_died);
        let stored = transaction.get(keyspace, key("last")).await?.unwrap_or_default();
        let last = decode_named_job(pb::NamedJob::decode(stored).ok())?;
        for key in [
            key("left"),
            key("dead"),
            key("last"),
            pending_key(&last_stream, &last.name, member.run),
        ] {
            transaction.delete(keyspace, key);
        }
        publish_last(transaction, &last_stream, *last, dead);
        Ok(true)
    }
}

impl Join<'_> {
    /// Refuses now what would otherwise fail halfway.
    fn check(&self, first: u64, jobs: &[NewMessage]) -> Result<(), Failure> {
        let (id_bytes, total) = (self.id.len(), self.total);
        if !(1..=ID_BYTES_MAX).contains(&id_bytes) {
            return Err(invalid(format!(
                "its id has {id_bytes} bytes, 1 to {ID_BYTES_MAX} are allowed"
            )));
        }
        if self.stream.keyspace().name() != self.last_stream.keyspace().name() {
            return Err(invalid("its two streams must be in one keyspace".to_owned()));
        }
        if first.saturating_add(jobs.len() as u64) > total || i64::try_from(total).is_err() {
            return Err(invalid(format!(
                "it has {total} jobs in all, but this page goes beyond them"
            )));
        }
        // One that was left out as a duplicate would never end.
        if jobs.iter().any(|it| it.id.is_some()) {
            return Err(invalid("its jobs can't have ids of their own".to_owned()));
        }
        jobs.iter().try_for_each(|it| self.stream.check_message(it))
    }

    /// Adds the jobs that no earlier call has published, and returns whether it has added anything.
    async fn add(
        &self,
        transaction: &Transaction,
        first: u64,
        jobs: &[NewMessage],
    ) -> Result<bool, Failure> {
        let keyspace = self.stream.keyspace().name();
        let guards =
            self.stream.keyspace().guards().iter().chain(self.last_stream.keyspace().guards());
        guards.for_each(|guard| transaction.guarded_by(guard.clone()));
        let id_key =
            Bytes::from([&join_prefix(self.last_stream.name()), &b"id/"[..], &self.id].concat());
        let known =
            transaction.get(keyspace, id_key.clone()).await?.and_then(|it| parse_progress(&it));
        let new_run = || u128::from(random()) << 64 | u128::from(random());
        let (run, total, published) = known.unwrap_or_else(|| (new_run(), self.total, 0));
        if total != self.total || published < first {
            return Err(invalid(format!(
                "within the last day, a join with this id had {total} jobs, of which {published} \
                 are published: give a new join a new id"
            )));
        }
        let end = first + jobs.len() as u64;
        if known.is_some() && published >= end {
            return Ok(false);
        }
        if known.is_none() {
            self.last_stream.check_named_job(&self.last).await?;
            // From now on the name stands for this join, and no longer for what it has meant before.
            let earlier = self.last_stream.pending_joins(&self.last.name).await?;
            for key in earlier
                .into_iter()
                .map(|it| it.key)
                .chain([self.last_stream.outcome_key(&self.last.name, "result")])
            {
                transaction.delete(keyspace, key);
            }
            self.begin(transaction, run);
        }
        for (number, job) in (first..).zip(jobs).filter(|(number, _)| *number >= published) {
            let member = JoinMember { last_stream: self.last_stream.name().clone(), run, number };
            let own = run_key(self.last_stream, run, &format!("job/{number}"));
            transaction.put(keyspace, own, self.stream.name().clone());
            transaction.publish(keyspace, self.stream.name().clone(), job.clone().in_join(&member));
        }
        transaction.put_with_ttl(
            keyspace,
            id_key,
            format!("{run:032x} {total} {end}"),
            ID_KEPT_FOR,
        );
        Ok(true)
    }

    fn begin(&self, transaction: &Transaction, run: u128) {
        let (keyspace, last) = (self.stream.keyspace().name(), self.last.clone());
        if self.total == 0 {
            return publish_last(transaction, self.last_stream, last, 0);
        }
        transaction.put(
            keyspace,
            pending_key(self.last_stream, &last.name, run),
            self.total.to_string(),
        );
        transaction.put(keyspace, run_key(self.last_stream, run, "left"), self.total.to_string());
        let last = pb::NamedJob {
            name: last.name,
            message: Some(encode_new_message(last.message)),
            due_at_ms: last.due.map(|it| it.0),
            keep_existing: last.keeps_existing,
        };
        transaction.put(keyspace, run_key(self.last_stream, run, "last"), last.encode_to_vec());
    }
}

fn publish_last(transaction: &Transaction, stream: &Stream, mut last: NamedPublish, dead: u64) {
    last.message = last.message.with_header(JOIN_DEAD_HEADER, dead.to_string());
    transaction.publish_named_job(
        stream.keyspace().name(),
        stream.name().clone(),
        NamedJob(Box::new(last)),
    );
}

fn run_key(last_stream: &Stream, run: u128, name: &str) -> Bytes {
    [&join_prefix(last_stream.name()), format!("run/{run:032x}/{name}").as_bytes()].concat().into()
}

fn pending_key(last_stream: &Stream, name: &[u8], run: u128) -> Bytes {
    last_stream.outcome_key(name, &format!("join/{run:032x}"))
}

/// Returns the run, the number of all jobs, and of those that are published.
fn parse_progress(value: &[u8]) -> Option<(u128, u64, u64)> {
    let mut words = str::from_utf8(value).ok()?.split(' ');
    let run = u128::from_str_radix(words.next()?, 16).ok()?;
    Some((run, words.next()?.parse().ok()?, words.next()?.parse().ok()?))
}

fn count_of(value: &[u8]) -> u64 {
    String::from_utf8_lossy(value).parse().unwrap_or(0)
}

fn invalid(reason: String) -> Failure {
    Failure::new(Code::InvalidArgument, format!("join refused: {reason}"))
}
