//! Keeps a cache current: one task per range of keys watches it and sends its checks.
//!
//! Watch and checks go to the same node, and when either fails both move on; so a watch never stays
//! on a node that was cut off. When its keys have moved to another shard or its history is
//! compacted, the range's entries are dropped and new tasks take over. When the keyspace is renamed,
//! dropped or replaced, all entries are dropped, and the cache follows the next one with its name.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use atoll_api::{KeyRange, PartKey};
use atoll_base::{Code, Epoch, Failure, KeyspaceId, Retry, Revision, Time};
use atoll_client_connection::clock::now;
use atoll_client_connection::node_connection::{WatchItem, WatchStream};
use atoll_cluster::call::Call;
use atoll_cluster::{Include, RequestBody, ResponseBody, WatchEvents, WatchSpec};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::shared::{Checks, Shared};
use crate::rpc::call::{Where, unexpected};
use crate::rpc::keys::Keys;
use crate::rpc::map::Route;

/// How long a node may take to start a watch or to confirm a check.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// Delays before a range is watched again: after a move, and after a permanent error.
const RESTART_PAUSE: Duration = Duration::from_millis(50);
const REFUSAL_PAUSE: Duration = Duration::from_secs(1);

/// Held by each range until its watch has started; receives a permanent error.
type Starting = Option<mpsc::Sender<Failure>>;
/// Keys that need a watch.
type Unwatched = (Keys, Starting);

/// Starts the tasks, and waits until all keys are watched.
pub(super) async fn start(shared: &Arc<Shared>, keys: Keys) -> Result<JoinSet<()>, Failure> {
    let (starting, mut refusals) = mpsc::channel(1);
    let mut task = JoinSet::new();
    task.spawn(supervise(Arc::clone(shared), keys, Some(starting)));
    match timeout_at(shared.keyspace.deadline(), refusals.recv()).await {
        Ok(refusal) => refusal.map_or(Ok(task), Err),
        Err(_) => Err(late("the watches of the cache started")),
    }
}

/// Follows each keyspace that has the cache's name.
async fn supervise(shared: Arc<Shared>, keys: Keys, mut starting: Starting) {
    loop {
        let id = shared.read().id;
        let (watched, mut tasks) = (shared.keyspace.bound_to(id), JoinSet::new());
        tokio::select! {
            biased;
            _ = watched.renamed() => {}
            () = watch_keyspace(&shared, id, (keys.clone(), starting.take()), &mut tasks) => {}
        }
        // A task that still ran could open its range again.
        tasks.shutdown().await;
        shared.write().close_all();
        match shared.keyspace.id().await {
            Ok(new) if new != id => shared.write().id = new,
            _ => sleep(REFUSAL_PAUSE).await,
        }
    }
}

/// Ends when the keyspace has no shards any more.
async fn watch_keyspace(
    shared: &Arc<Shared>,
    id: KeyspaceId,
    whole: Unwatched,
    tasks: &mut JoinSet<Unwatched>,
) {
    let mut unwatched = Some(whole);
    while let Some((keys, starting)) = unwatched {
        let map = shared.keyspace.inner().map.load_full();
        for shard in map.catalog.shards_in(id, keys.start(), keys.end().map(|end| &end[..])) {
            let (shared, keys) = (Arc::clone(shared), keys.clip(&shard.start, shard.end.as_ref()));
            tasks.spawn(
                RangeWatch { shared, id, keys, checks: Arc::default() }.run(starting.clone()),
            );
        }
        drop((map, starting));
        unwatched = tasks.join_next().await.and_then(Result::ok);
    }
}

struct RangeWatch {
    shared: Arc<Shared>,
    id: KeyspaceId,
    keys: Keys,
    checks: Arc<Checks>,
}

impl RangeWatch {
    /// Returns its keys when they need a new watch.
    async fn run(self, mut starting: Starting) -> Unwatched {
        let Err(failure) = self.follow(&mut starting).await;
        tracing::debug!(keyspace = self.shared.keyspace.name(), %failure, "cached range is dropped");
        self.shared.write().cache.close(self.keys.start());
        self.shared.write().checks.remove(self.keys.start());
        let is_refused = failure.retry == Retry::Never;
        if let Some(starting) = starting.take_if(|_| is_refused) {
            let _ = starting.try_send(failure);
        }
        sleep(if is_refused { REFUSAL_PAUSE } else { RESTART_PAUSE }).await;
        // With an old map the next watch fails, too, and this is repeated.
        let _ = self.shared.keyspace.inner().refresh_map(Instant::now() + ATTEMPT_TIMEOUT).await;
        (self.keys, starting)
    }

    async fn follow(&self, starting: &mut Starting) -> Result<!, Failure> {
        let inner = self.shared.keyspace.inner();
        let first = PartKey { keyspace: self.id, key: self.keys.start().clone() };
        let (mut from, mut call) = (None, Call::read().ending_if_moved());
        loop {
            let route = inner.locate(Where::Part(&first), Instant::now() + ATTEMPT_TIMEOUT).await?;
            // The node checks the range; changes of members don't matter.
            let route = Route { epoch: Epoch::ZERO, ..route };
            let Err(failure) = self.attempt(&route, &mut from, starting).await;
            inner.after(failure, &mut call, &route, Instant::now() + ATTEMPT_TIMEOUT).await?;
        }
    }

    /// Watches and checks at one node. `from` is the next revision to deliver.
    async fn attempt(
        &self,
        route: &Route,
        from: &mut Option<Revision>,
        starting: &mut Starting,
    ) -> Result<!, Failure> {
        let stream = self.connect(route, *from)?;
        let item = timeout(ATTEMPT_TIMEOUT, stream.next()).await;
        self.on_item(item.map_err(|_| late("the watch started"))?, from)?;
        *starting = None;
        let receive = async {
            loop {
                self.on_item(self.shared.keyspace.inner().next_item(&stream, route).await, from)?;
            }
        };
        tokio::select! {
            failed = receive => failed,
            failed = self.check(route) => failed,
        }
    }

    fn connect(&self, route: &Route, from: Option<Revision>) -> Result<WatchStream, Failure> {
        let all = WatchSpec::new(self.keys.start().clone(), self.keys.key_end(), from);
        let body =
            RequestBody::Watch(WatchSpec { progress: Include::Yes, values: Include::No, ..all });
        self.shared.keyspace.inner().watch(route, body, Instant::now() + ATTEMPT_TIMEOUT)
    }

    fn on_item(&self, item: WatchItem, from: &mut Option<Revision>) -> Result<(), Failure> {
        let mut state = self.shared.write();
        match item {
            WatchItem::Started(first) if from.is_none() => {
                *from = Some(first);
                state.cache.open(self.range(), first);
                state.checks.insert(self.keys.start().clone(), Arc::clone(&self.checks));
            }
            WatchItem::Started(_) | WatchItem::Observed(_) => {}
            WatchItem::Batch(WatchEvents { events, through }) => {
                events.iter().for_each(|event| state.cache.on_event(&event.key, event.revision));
                *from = (*from).max(Some(through.next()));
                self.announce(state.cache.on_progress(self.keys.start(), through));
            }
            WatchItem::Lagging => return Err(Failure::new(Code::Overloaded, "the watch lags")),
            WatchItem::Compacted(_) => {
                let text = "the keys have moved or their history is compacted";
                return Err(Failure::new(Code::StaleEpoch, text));
            }
            WatchItem::Ended(failure) => return Err(failure),
        }
        Ok(())
    }

    /// Sends one check at once, then one at a time when gets need them.
    async fn check(&self, route: &Route) -> Result<!, Failure> {
        let mut confirmed = self.checks.confirmed.subscribe();
        loop {
            let (sent, deadline) = (now(), Instant::now() + ATTEMPT_TIMEOUT);
            self.checks.sent.store(sent.0, Ordering::Relaxed);
            let body = RequestBody::Revision { range: self.range() };
            let revision = match self.shared.keyspace.inner().attempt(route, body, deadline).await?
            {
                ResponseBody::Revision(revision) => revision,
                other => return Err(unexpected("a revision", &other)),
            };
            self.announce(self.shared.write().cache.on_check(self.keys.start(), sent, revision));
            if timeout_at(deadline, confirmed.wait_for(|at| *at >= sent)).await.is_err() {
                return Err(late("the watch caught up"));
            }
            self.checks.wanted.notified().await;
        }
    }

    fn announce(&self, confirmed: Option<Time>) {
        if let Some(sent) = confirmed {
            self.checks.confirmed.send_replace(sent);
        }
    }

    fn range(&self) -> KeyRange {
        KeyRange { start: self.keys.start().clone(), end: self.keys.end().cloned() }
    }
}

fn late(what: &str) -> Failure {
    Failure::new(Code::DeadlineExceeded, format!("deadline passed before {what}"))
}
