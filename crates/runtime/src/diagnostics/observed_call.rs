//! Records the calls of gateways, by observing what the node's internal client sends for them.

use std::sync::{Arc, Mutex, OnceLock};
use std::time::Instant;

use atoll_base::{Failure, ShardId};
use atoll_client::observer::{
    Fetch, HeldBytes, Observer, OnResponse, Response, StageTimes, observed,
};
use atoll_cluster::{RequestBody, ResponseBody};

use super::changes;
use super::clients::Api;
use super::record::{Record, Work, note_leases, on_request};
use super::state::{Diagnostics, Requester};
use crate::mutex::lock;
use crate::shares::{CallerMemory, Holder, Recipient, Resource, ResponseMemory};

/// What one record of a call covers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Scope {
    /// The call from its request to its end.
    WholeCall,
    /// The call is a stream, and each of its pages or keepalives is a request.
    EachRequest,
}

/// The requests to shards that a call has made so far.
#[derive(Default)]
struct Attempts {
    work: Work,
    /// Since when `work.time` is growing.
    since: Option<Instant>,
    open: usize,
    /// Another request has succeeded or runs.
    has_steps: bool,
    has_command: bool,
    last_shard: Option<ShardId>,
}

impl Attempts {
    /// Whether giving up would leave the call half done.
    fn must_finish(&self) -> bool {
        self.has_steps && self.has_command
    }

    fn begin(&mut self, shard: ShardId, body: &RequestBody) {
        self.since.get_or_insert_with(Instant::now);
        self.has_steps |= self.open > 0;
        self.has_command |= matches!(body, RequestBody::Command(_));
        self.open += 1;
        self.last_shard = Some(shard);
        self.work.on_request(shard, body);
    }

    fn end(&mut self, response: Option<&Response>, stages: StageTimes) {
        self.open -= 1;
        match response {
            Some(response) => self.work.on_response(response, stages),
            None => self.work.failure = Some(CANCELLED),
        }
        self.has_steps |= self.work.failure.is_none();
        let now = Instant::now();
        self.work.time += now - self.since.unwrap_or(now);
        self.since = (self.open > 0 || self.work.failure.is_some()).then_some(now);
    }
}

const CANCELLED: &str = "cancelled";

/// A call in progress.
pub struct ObservedCall {
    scope: Scope,
    state: Mutex<(Record, Attempts)>,
    /// What waits for the client, if the call is a stream.
    stream: Option<Arc<CallerMemory>>,
    growth_factor: OnceLock<usize>,
}

/// Ends the record of a call, also if the call is cancelled.
struct Finish {
    call: Arc<ObservedCall>,
    failure: Option<&'static str>,
}

impl ObservedCall {
    /// Describes a call that has yet to run.
    #[must_use]
    pub fn new(record: Record, scope: Scope) -> Arc<Self> {
        let stream = (scope == Scope::EachRequest).then(Arc::default);
        Arc::new(Self {
            scope,
            stream,
            growth_factor: OnceLock::new(),
            state: Mutex::new((record, Attempts::default())),
        })
    }

    /// Counts what is not encoded yet `factor` times, because its encoding can't be refused.
    pub fn expect_growth(&self, factor: usize) {
        self.growth_factor.get_or_init(|| factor);
    }

    /// Counts a response of the call against the shares of its keyspace, connection and user.
    pub fn count_response(&self, bytes: usize) -> ResponseMemory {
        let (record, attempts) = &*lock(&self.state);
        let shard = attempts.last_shard.filter(|_| !ResponseMemory::is_plentiful(bytes));
        let recipient = recipient(&record.requester, shard);
        match &self.stream {
            Some(stream) => recipient.count(bytes).of_stream(stream),
            None => recipient.count(bytes),
        }
    }

    /// Runs and records a call. `failure` returns the code of a result that is one; it also gets
    /// the code of the last response of a shard.
    pub async fn run<T>(
        self: Arc<Self>,
        call: impl Future<Output = T>,
        failure: impl FnOnce(&T, Option<&'static str>) -> Option<&'static str>,
    ) -> T {
        let mut finish = Finish { call: self.clone(), failure: Some(CANCELLED) };
        let result = observed(Some(self), call).await;
        finish.failure = failure(&result, lock(&finish.call.state).1.work.failure);
        result
    }
}

impl Drop for Finish {
    fn drop(&mut self) {
        if self.call.scope == Scope::WholeCall {
            let (record, attempts) = &mut *lock(&self.call.state);
            attempts.work.failure = self.failure;
            finish(record, attempts);
        }
    }
}

fn finish(record: &mut Record, attempts: &mut Attempts) {
    record.work = std::mem::take(&mut attempts.work);
    attempts.since = None;
    record.finish(|| record.work.time, Instant::now());
    // The keys would keep their request in memory.
    record.work = Work::default();
}

fn recipient(requester: &Requester, shard: Option<ShardId>) -> Recipient {
    let keyspace = shard.and_then(|shard| requester.diagnostics.keyspace_of(shard));
    Recipient { keyspace, ..requester.recipient() }
}

impl Requester {
    /// Whose shares its responses count against, apart from their keyspace.
    #[must_use]
    pub fn recipient(&self) -> Recipient {
        let is_user = matches!(self.holder, Holder::User(_));
        let connection = is_user.then_some(Holder::Connection(self.connection.number));
        Recipient { caller: self.holder, connection, keyspace: None }
    }
}

/// For the tasks that a call leaves behind. It only counts their watches and waiting calls.
impl Observer for Requester {
    fn user_with_share(&self) -> Option<Arc<str>> {
        self.user_with_share().map(Arc::from)
    }

    fn take_share(&self, shard: ShardId, body: &RequestBody) -> Result<HeldBytes, Failure> {
        let (resource, weight) = Resource::of_request(shard, body);
        Ok(self.take_share(resource, weight)?.map(HeldBytes::new).unwrap_or_default())
    }

    fn on_request(&self, _: ShardId, _: &RequestBody) -> Option<OnResponse> {
        None
    }

    fn on_end(&self, _: Option<&Response>, _: StageTimes) {}
}

impl Observer for ObservedCall {
    fn user_of_commands(&self) -> Option<Arc<str>> {
        lock(&self.state).0.requester.user_of_commands()
    }

    fn user_with_share(&self) -> Option<Arc<str>> {
        lock(&self.state).0.requester.user_with_share().map(Arc::from)
    }

    fn take_share(&self, shard: ShardId, body: &RequestBody) -> Result<HeldBytes, Failure> {
        Observer::take_share(&*lock(&self.state).0.requester, shard, body)
    }

    fn user_only(&self) -> Option<Arc<dyn Observer>> {
        let requester = lock(&self.state).0.requester.clone();
        requester.user_with_share().is_some().then_some(requester)
    }

    fn is_awaited(&self) -> bool {
        let (record, attempts) = &*lock(&self.state);
        // A NATS connection has one call at a time, and no error that would name the quota.
        self.scope == Scope::WholeCall && record.call.api != Api::Nats && !attempts.must_finish()
    }

    fn on_request(&self, shard: ShardId, body: &RequestBody) -> Option<OnResponse> {
        let (record, attempts) = &mut *lock(&self.state);
        attempts.begin(shard, body);
        on_request(&record.requester, shard, body)
    }

    fn refusal(&self, shard: ShardId, response: &ResponseBody) -> Option<Failure> {
        if !ResponseMemory::is_scarce() {
            return None;
        }
        let (record, _) = &*lock(&self.state);
        recipient(&record.requester, Some(shard)).refusal(response)
    }

    fn has_room(&self, bytes: usize, fetch: Fetch) -> bool {
        if !ResponseMemory::is_counted(bytes) || ResponseMemory::is_plentiful(0) {
            return true;
        }
        let (record, attempts) = &*lock(&self.state);
        let recipient = recipient(&record.requester, attempts.last_shard);
        let stream = self.stream.as_ref().filter(|_| fetch == Fetch::Ahead);
        recipient.has_room(bytes) && stream.is_none_or(|it| recipient.may_read_ahead(it))
    }

    fn hold(&self, bytes: usize) -> HeldBytes {
        if !ResponseMemory::is_counted(bytes) {
            return HeldBytes::default();
        }
        HeldBytes::new(self.count_response(bytes * self.growth_factor.get().unwrap_or(&1)))
    }

    fn on_watch(&self, shard: ShardId) {
        lock(&self.state).1.last_shard = Some(shard);
    }

    fn on_end(&self, response: Option<&Response>, stages: StageTimes) {
        let (record, attempts) = &mut *lock(&self.state);
        attempts.end(response, stages);
        response.inspect(|it| note_leases(&record.requester.connection, it));
        if self.scope == Scope::EachRequest && attempts.open == 0 {
            record.began = Instant::now().checked_sub(attempts.work.time).unwrap_or(record.began);
            finish(record, attempts);
        }
    }
}

/// Work that serves several requests at once, such as a batch of messages.
#[derive(Default)]
pub(crate) struct SharedWork(Mutex<Attempts>);

impl SharedWork {
    pub(crate) async fn run<T>(work: impl Future<Output = T>) -> (Arc<Self>, T) {
        let this = Arc::new(Self::default());
        let result = observed(Some(this.clone()), work).await;
        (this, result)
    }

    /// Ends the record of one of the requests, which had so many `bytes`.
    pub(crate) fn finish(&self, mut record: Record, bytes: u64, now: Instant) {
        record.work = lock(&self.0).work.shared(bytes);
        record.finish(|| record.work.time, now);
    }
}

impl Observer for SharedWork {
    fn on_request(&self, shard: ShardId, body: &RequestBody) -> Option<OnResponse> {
        lock(&self.0).begin(shard, body);
        None
    }

    fn on_end(&self, response: Option<&Response>, stages: StageTimes) {
        lock(&self.0).end(response, stages);
    }
}

/// Adds the events of a task that changes the catalog for no client, such as the balancer.
pub struct Background(Arc<Diagnostics>);

impl Background {
    /// Runs a task, and adds events for its changes of the catalog.
    pub fn run<F: Future>(
        diagnostics: &Arc<Diagnostics>,
        task: F,
    ) -> impl Future<Output = F::Output> + use<F> {
        observed(Some(Arc::new(Self(diagnostics.clone()))), task)
    }
}

impl Observer for Background {
    fn on_request(&self, shard: ShardId, body: &RequestBody) -> Option<OnResponse> {
        changes::expect(&self.0, None, shard, body)
    }

    fn on_end(&self, _: Option<&Response>, _: StageTimes) {}
}
