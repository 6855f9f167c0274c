//! This node's view of an etcd store, and the routing of its reads.
//!
//! A read goes to the local replica first. A follower requests one read index from its leader for
//! all pending reads and responds once it has applied that index. So no value is sent between
//! nodes, and the leader's lane stays free for writes. If the local replica fails, reads go to the
//! leader for a while.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Weak};
use std::time::Duration;

use atoll_api::refusal::Refusal;
use atoll_base::{Code, Failure, KeyspaceId, Revision, ShardId, Time};
use atoll_client::Keyspace;
use atoll_cluster::routing::avoid_for;
use atoll_cluster::{Consistency, ReplicaStatus, ReportedState, RequestBody, ResponseBody};
use atoll_runtime::driver::{LocalCaller, NodeContext};
use atoll_runtime::spawn::{Scope, spawn};
use atoll_wire::etcd::etcdserverpb::ResponseHeader;

use super::page_counts::PageCounts;

/// How often the leader and term are refreshed.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for the local replica's status.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for a local read before it falls back to the leader.
pub(super) const LOCAL_READ_TIMEOUT: Duration = Duration::from_secs(2);

/// One store.
pub(super) struct EtcdStore {
    pub(super) ctx: Arc<NodeContext>,
    pub(super) shard: ShardId,
    pub(super) keyspace: KeyspaceId,
    /// The newest revision seen in a response.
    newest: AtomicU64,
    /// The newest compaction seen. The shard may keep earlier history, which its clients must not see.
    compacted: AtomicU64,
    term: AtomicU64,
    /// The node that leads the shard; 0 for none known.
    leader: AtomicU64,
    /// For a node without a replica: whether it has reached the leader at the last check.
    reaches_leader: AtomicBool,
    /// Until then, on the node's clock, reads go to the leader.
    use_leader_until: AtomicU64,
    pub(super) page_counts: PageCounts,
}

impl EtcdStore {
    pub(super) fn new(ctx: Arc<NodeContext>, shard: ShardId, keyspace: KeyspaceId) -> Self {
        let number = AtomicU64::default;
        // A response may come before the first refresh, and etcd has no term below 1.
        let (newest, term, leader) = (AtomicU64::new(1), AtomicU64::new(1), number());
        Self {
            ctx,
            shard,
            keyspace,
            newest,
            compacted: number(),
            term,
            leader,
            reaches_leader: true.into(),
            use_leader_until: number(),
            page_counts: PageCounts::default(),
        }
    }

    /// Whether its keyspace was dropped, or replaced by a restore.
    pub(super) fn is_dropped(&self) -> bool {
        self.ctx.catalog.with(|catalog| catalog.has_dropped_shard(self.shard))
    }

    /// Whether reads try the local replica first.
    pub(super) fn reads_locally(&self) -> bool {
        self.ctx.now() >= Time(self.use_leader_until.load(Relaxed))
    }

    /// Backs off from the local replica after a failed read, unless the request itself was invalid.
    pub(super) fn on_local_failure(&self, failure: &Failure) {
        if let Some(pause) = avoid_for(failure) {
            self.use_leader_until.store(self.ctx.now().after(pause).0, Relaxed);
        }
    }

    /// A response header, with the term of the last refresh.
    pub(super) fn header(&self, revision: Revision) -> ResponseHeader {
        ResponseHeader {
            cluster_id: self.ctx.cluster,
            member_id: self.ctx.node.0,
            revision: revision.0 as i64,
            raft_term: self.term.load(Relaxed),
        }
    }

    /// Records the revision of a response.
    pub(super) fn observe_revision(&self, revision: Revision) {
        self.newest.fetch_max(revision.0, Relaxed);
    }

    /// The newest revision that this node has seen.
    pub(super) fn newest(&self) -> Revision {
        Revision(self.newest.load(Relaxed))
    }

    /// Records a compaction.
    pub(super) fn observe_compaction(&self, revision: Revision) {
        self.compacted.fetch_max(revision.0, Relaxed);
    }

    /// The revision of the newest compaction that this node has seen.
    pub(super) fn compacted(&self) -> Revision {
        Revision(self.compacted.load(Relaxed))
    }

    /// Refuses a read or a watch from before that compaction.
    pub(super) fn check_revision(&self, revision: Option<Revision>) -> Result<(), Failure> {
        let Some(revision) = revision.filter(|it| *it < self.compacted()) else { return Ok(()) };
        Err(Failure::new(Code::Compacted, format!("revision {revision} is compacted")))
    }

    /// Whether the shard had a leader at the last refresh.
    pub(super) fn has_leader(&self) -> bool {
        self.leader.load(Relaxed) != 0
    }

    /// Refreshes leader, term and revision from the local replica, if there is one.
    pub(super) async fn refresh_status(&self) -> Option<ReplicaStatus> {
        let mut caller = LocalCaller::new(self.ctx.clone());
        let answer = caller.call(self.shard, RequestBody::Status, STATUS_TIMEOUT).await;
        let status = match answer.body {
            Ok(ResponseBody::Status(status)) if status.state() != ReportedState::Witness => status,
            // A node without data forwards its requests, and names itself as the leader.
            _ => {
                let leader = if self.reaches_leader.load(Relaxed) { self.ctx.node.0 } else { 0 };
                self.leader.store(leader, Relaxed);
                return None;
            }
        };
        self.observe_revision(status.revision);
        self.observe_compaction(status.compacted);
        self.term.fetch_max(status.term.0, Relaxed);
        self.leader.store(status.leader.unwrap_or_default().0, Relaxed);
        Some(status)
    }
}

/// Keeps term and leader up to date for as long as the store is known.
pub(super) fn follow(store: &Arc<EtcdStore>, keyspace: Keyspace) {
    let keyspace = keyspace.with_timeout(LOCAL_READ_TIMEOUT);
    let store: Weak<EtcdStore> = Arc::downgrade(store);
    spawn(Scope::Shared("the leader check of an etcd store"), async move {
        loop {
            tokio::time::sleep(LEADER_CHECK_INTERVAL).await;
            let Some(store) = store.upgrade() else { return };
            if store.ctx.is_stopping() {
                return;
            }
            let has_leader =
                store.refresh_status().await.is_some() || reaches_leader(&store, &keyspace).await;
            store.reaches_leader.store(has_leader, Relaxed);
        }
    });
}

async fn reaches_leader(store: &EtcdStore, keyspace: &Keyspace) -> bool {
    // A status does not wake an idle shard. A read also finds the leader if another node is it.
    if let Ok(ResponseBody::Status(status)) = keyspace.ask(RequestBody::Status).await
        && status.state() == ReportedState::Leader
    {
        store.observe_compaction(status.compacted);
        return true;
    }
    await_leader(keyspace).await.is_ok()
}

/// Waits for a leader by reading any key. A flood does not fail this, or it would end keepalives.
pub(super) async fn await_leader(keyspace: &Keyspace) -> Result<(), Failure> {
    let (key, consistency) = (bytes::Bytes::from_static(&[0]), Consistency::Linearizable);
    match keyspace.ask(RequestBody::Get { key, at: None, consistency }).await {
        Err(it) if !matches!(Refusal::of(&it), Some(Refusal::RateQuota { .. })) => Err(it),
        _ => Ok(()),
    }
}
