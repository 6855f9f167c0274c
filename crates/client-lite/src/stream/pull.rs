//! The calls on which the server builds JetStream's API. They may change
//! in any release.

use atoll_api::pull_query::{PullQuery, PullResponse};
use atoll_api::{Message, Op, Reply, StreamOp};
use atoll_base::{Code, Failure, NodeId};
use atoll_cluster::{MessagesQuery, ReadFrom, StreamQuery, StreamQueryResponse};
use bytes::Bytes;
use tokio::time::Instant;

pub use atoll_api::pull_op::*;
pub use atoll_api::pull_query::{
    Activity, Counted, Described, IndexPlace, LAST_OF_EACH_MAX, PullInfo, Scanned, Seen, Select,
    TARGETS_MAX, Target,
};

use super::Stream;
use super::partitions::is_missing;
use crate::kv::keyspace::Keyspace;
use crate::rpc::call::{Where, unexpected};

#[doc(hidden)]
impl Keyspace {
    /// Returns the pull consumers whose target is one of `subjects`, at most [`TARGETS_MAX`] of
    /// each shard. Needs the role `root`.
    ///
    /// # Errors
    /// `TooLarge` for over [`TARGETS_MAX`] subjects; otherwise as [`Keyspace::get`].
    pub async fn push_targets(&self, subjects: Vec<Bytes>) -> Result<Vec<Target>, Failure> {
        let mut all = Vec::new();
        for response in self.query_shards(StreamQuery::Targets(subjects)).await? {
            match response {
                StreamQueryResponse::Pull(PullResponse::Targets(targets)) => all.extend(targets),
                other => return Err(unexpected("a list of consumers", &other)),
            }
        }
        // A shard may have been asked twice during a merge.
        all.sort_unstable_by(|a, b| (&a.stream, &a.consumer).cmp(&(&b.stream, &b.consumer)));
        all.dedup();
        Ok(all)
    }
}

#[doc(hidden)]
impl Stream {
    /// Applies a command exactly once.
    ///
    /// # Errors
    /// `NotFound` for a missing stream, or for a missing consumer (`Refusal::ConsumerNotFound`);
    /// `Overloaded` at a limit of consumers; `InvalidArgument` for options that the stream
    /// can't have; those that [`PullOp`] names; otherwise as [`Keyspace::put`].
    pub async fn pull_command(&self, op: PullOp) -> Result<PullReply, Failure> {
        if self.known().is_some() && self.confirmed().await.is_some() {
            return Err(self.unsupported("JetStream's API"));
        }
        let home = self.home();
        let dest = Where::Key { keyspace: self.keyspace.target(), key: &home };
        let op = Op::Stream(StreamOp::Pull { stream: self.name.clone(), op });
        let op = self.keyspace.with_owner(op);
        match self.keyspace.inner().command(dest, op, self.keyspace.deadline()).await?.reply {
            Reply::Pull(reply) => Ok(reply),
            other => Err(unexpected("a command on a stream", &other)),
        }
    }

    /// Returns the options and the size of the stream.
    ///
    /// # Errors
    /// As [`Stream::info`].
    pub async fn describe(&self) -> Result<Described, Failure> {
        match self.pull_query(PullQuery::Describe).await? {
            PullResponse::Described(described) => Ok(*described),
            other => Err(unexpected("a stream query", &other)),
        }
    }

    /// Returns up to `limit` pull consumers, by name from `from` on.
    ///
    /// # Errors
    /// As [`Stream::info`].
    pub async fn pull_consumers(
        &self,
        mut from: Bytes,
        limit: u64,
    ) -> Result<Vec<PullInfo>, Failure> {
        let mut all: Vec<PullInfo> = Vec::new();
        while (all.len() as u64) < limit {
            let limit = limit - all.len() as u64;
            let page = match self.pull_query(PullQuery::Consumers { from, limit }).await? {
                PullResponse::Consumers(page) => page,
                other => return Err(unexpected("a list of consumers", &other)),
            };
            let Some(last) = page.last() else { break };
            from = [&last.name[..], &[0]].concat().into();
            all.extend(page);
        }
        Ok(all)
    }

    /// Returns the last message of a subject, or of all subjects that a filter matches.
    ///
    /// # Errors
    /// `InvalidArgument` if the stream has no [`Extras`]; otherwise as [`Stream::info`].
    pub async fn last_of(&self, subject: Bytes) -> Result<Option<Message>, Failure> {
        match self.pull_query(PullQuery::Last { subject }).await? {
            PullResponse::Last(message) => Ok(message),
            other => Err(unexpected("a stream query", &other)),
        }
    }

    /// Reads up to `limit` of the messages in `offsets` that are the last of their subject before
    /// its end.
    ///
    /// # Errors
    /// `TooLarge` if the filters match over [`LAST_OF_EACH_MAX`] subjects; otherwise as
    /// [`Stream::last_of`].
    #[doc(hidden)]
    pub async fn last_of_each(
        &self,
        filters: Vec<Bytes>,
        offsets: std::ops::Range<u64>,
        limit: u64,
    ) -> Result<Scanned, Failure> {
        let query =
            PullQuery::LastOfEach { filters, from: offsets.start, before: offsets.end, limit };
        match self.pull_query(query).await? {
            PullResponse::Scanned(scanned) => Ok(scanned),
            other => Err(unexpected("a read of a stream", &other)),
        }
    }

    /// Returns the offset of the first message that was appended at a time or later, or else the
    /// next offset. The time is milliseconds since 1970.
    ///
    /// # Errors
    /// As [`Stream::info`].
    #[doc(hidden)]
    pub async fn offset_since(&self, time_ms: u64) -> Result<u64, Failure> {
        let (stream, from) = (self.name.clone(), ReadFrom::Time(time_ms));
        let query = MessagesQuery { stream, birth: None, from, limit: 1, waits: false };
        match self.query(StreamQuery::Messages(query)).await? {
            StreamQueryResponse::Messages { page, .. } => {
                Ok(page.messages.first().map_or(page.next, |it| it.offset))
            }
            other => Err(unexpected("a read of a stream", &other)),
        }
    }

    /// Returns a page of the subjects after `after` that match, each with its number of messages,
    /// and the `after` of the next page. An empty page need not be the last.
    ///
    /// # Errors
    /// As [`Stream::last_of`].
    pub async fn subject_counts(
        &self,
        filter: Bytes,
        after: Bytes,
    ) -> Result<(Vec<(Bytes, u64)>, Option<Bytes>), Failure> {
        match self.pull_query(PullQuery::Subjects { filter, after }).await? {
            PullResponse::Subjects { counts, resume } => Ok((counts, resume)),
            other => Err(unexpected("a list of subjects", &other)),
        }
    }

    /// Reads up to `limit` messages from offset `from` on. Waits while the state is `unless`, and
    /// returns `None` if it still is at `until`. A message that becomes due changes no state, and a
    /// new message that the filters do not match need not end the wait.
    ///
    /// Cancel safe: yes.
    ///
    /// # Errors
    /// `NotFound` as for [`Stream::pull_command`]; otherwise as [`Keyspace::get`].
    pub async fn scan(
        &self,
        select: Select,
        from: u64,
        limit: u64,
        unless: Option<Seen>,
        until: Instant,
    ) -> Result<Option<Scanned>, Failure> {
        let query = PullQuery::Scan { select, from, limit, unless };
        let query = StreamQuery::Pull { stream: self.name.clone(), query };
        match self.keyspace.unless_renamed(self.query_until(query, until)).await {
            Ok(StreamQueryResponse::Pull(PullResponse::Scanned(scanned))) => Ok(Some(scanned)),
            Ok(StreamQueryResponse::Deliveries(none)) if none.is_empty() => Ok(None),
            Ok(other) => Err(unexpected("a read of a stream", &other)),
            Err(failure) if failure.code == Code::DeadlineExceeded && unless.is_some() => Ok(None),
            Err(failure) => Err(failure),
        }
    }

    /// Returns the milliseconds until [`PullOp::Report`] has a message of a consumer; `None` if no
    /// unreported message has had its last delivery.
    ///
    /// # Errors
    /// As [`Stream::scan`].
    pub async fn next_report(&self, consumer: Bytes) -> Result<Option<u64>, Failure> {
        match self.pull_query(PullQuery::NextReport { consumer }).await? {
            PullResponse::NextReport(ms) => Ok(ms),
            other => Err(unexpected("a stream query", &other)),
        }
    }

    /// Returns when a consumer was last used.
    ///
    /// # Errors
    /// As [`Stream::scan`].
    #[doc(hidden)]
    pub async fn pull_activity(&self, consumer: Bytes) -> Result<Activity, Failure> {
        match self.pull_query(PullQuery::Activity { consumer }).await? {
            PullResponse::Activity(activity) => Ok(activity),
            other => Err(unexpected("a stream query", &other)),
        }
    }

    /// Counts the selected messages from an offset on, one page of the index by subject at a time.
    /// Returns `None` if only scans can count them.
    ///
    /// # Errors
    /// As [`Stream::scan`].
    #[doc(hidden)]
    pub async fn count_by_subject(
        &self,
        select: Select,
        from: u64,
        place: Option<IndexPlace>,
    ) -> Result<Option<Counted>, Failure> {
        match self.pull_query(PullQuery::Count { select, from, place }).await? {
            PullResponse::Counted(page) => Ok(page),
            other => Err(unexpected("a stream query", &other)),
        }
    }

    /// Returns the leader of the stream's shard as of this client's last call there, and the other
    /// nodes that vote in it, by ascending id.
    #[must_use]
    #[doc(hidden)]
    pub fn leader_and_followers(&self) -> Option<(NodeId, Vec<NodeId>)> {
        let map = self.keyspace.inner().map.load();
        let shard = map.find(self.keyspace.target(), &self.home()).ok()?;
        let leader = map.route(shard).ok()?.node;
        let followers = shard.members.iter().filter(|it| it.role.votes() && it.node != leader);
        let mut followers = Vec::from_iter(followers.map(|it| it.node));
        followers.sort_unstable();
        Some((leader, followers))
    }

    async fn pull_query(&self, query: PullQuery) -> Result<PullResponse, Failure> {
        let response = self.query(StreamQuery::Pull { stream: self.name.clone(), query }).await;
        if response.as_ref().is_err_and(is_missing) && self.confirmed().await.is_some() {
            return Err(self.unsupported("JetStream's API"));
        }
        match response? {
            StreamQueryResponse::Pull(response) => Ok(response),
            other => Err(unexpected("a stream query", &other)),
        }
    }
}
