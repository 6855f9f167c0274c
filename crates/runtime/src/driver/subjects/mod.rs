//! Publish-subscribe on this node: the table of subscriptions, and the buffers that messages go to.
//!
//! ```text
//!  client or peer --> SubjectConnection --> Subscriber (one per connection of a client)
//!                       |  finds matches       Outbox (one per peer)
//!                       |  once per subject
//!                       '--end_batch: writes every buffer that got something
//! ```
//!
//! [`atoll_cluster::subjects`] has the routing logic; this module adds locks, buffers and
//! connections. Table changes are made and queued for peers under the table's lock, so all peers
//! receive them in order.

mod connection;
mod copies;
mod direct;
mod events;
mod feed;
mod lookups;
mod message_ttls;
mod peer;
mod peer_message;
mod subscription;
mod subscription_memory;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Duration;

use atoll_base::NodeId;
use atoll_cluster::Catalog;
use atoll_cluster::auth::ProtectedSubjects;
use atoll_cluster::subjects::{Gap, Interest, InterestChange, Pattern, SubscriptionId, Table};
use atoll_transport::outbox::{Appended, Buffered, Outbox};
use atoll_wire::peer_v1::{self as pb, SubjectsFrame};
use atoll_wire::subjects::write_frame;
use tokio::sync::{Notify, watch};
use tokio::time::timeout;

pub use self::connection::SubjectConnection;
pub use self::copies::Copies;
pub use self::events::Event;
pub(crate) use self::peer::SubjectLinks;
pub use self::subscription::{Subscriber, Subscription};
use self::subscription_memory::SubscriptionMemory;
use crate::mutex::lock;

/// How long a flush waits for peers.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a node has no link to any peer before it sends its clients to other nodes.
const CUT_OFF_AFTER: Duration = Duration::from_secs(1);
/// Interests in one frame.
const INTERESTS_PER_FRAME: usize = 1000;

/// The publish-subscribe state of one node.
#[derive(Default)]
pub struct Subjects {
    table: RwLock<Table<Arc<Subscription>>>,
    memory: Mutex<SubscriptionMemory>,
    /// Incremented when the table or the peers change, to invalidate cached matches.
    version: AtomicU64,
    peers: RwLock<Vec<(NodeId, Arc<Outbox>)>>,
    buffered: Arc<Buffered>,
    /// Notified when a peer confirms a change or goes down.
    confirmed: Notify,
    feeds: feed::Feeds,
    /// The subjects that the NATS gateway has yet to look up.
    pub lookups: lookups::Lookups,
    /// The peers to which a link is open.
    pub linked: watch::Sender<BTreeSet<NodeId>>,
    /// The peers that are reachable. A link may stay open long after its peer has fallen silent.
    alive: watch::Sender<BTreeSet<NodeId>>,
    /// Replaced after each change of users and of the subjects of streams.
    protected: watch::Sender<Arc<ProtectedSubjects>>,
    /// The counts for `/metrics`.
    pub counters: Counters,
}

/// Message counters.
#[derive(Default)]
pub struct Counters {
    /// Published by clients of this node.
    pub published: AtomicU64,
    /// Those among them without a valid subject or without permission.
    pub refused: AtomicU64,
    /// Deliveries to subscriptions of this node.
    pub delivered: AtomicU64,
    /// Deliveries that a slow subscriber missed.
    pub lost: AtomicU64,
    /// Messages stored in a stream.
    pub stored: AtomicU64,
    /// Messages that a stream refused or did not confirm.
    pub store_failures: AtomicU64,
}

impl Subjects {
    fn read(&self) -> RwLockReadGuard<'_, Table<Arc<Subscription>>> {
        self.table.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, Table<Arc<Subscription>>> {
        self.table.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes publishers look up matches again. Call it before the lock is released.
    fn changed(&self) {
        self.version.fetch_add(1, Ordering::Release);
    }

    /// Follows the catalog.
    pub(crate) fn on_catalog(&self, catalog: &Catalog) {
        let (auth, streams) = (catalog.auth(), catalog.stream_subjects());
        if !self.protected.borrow().is_from(auth, streams) {
            self.protected.send_replace(Arc::new(ProtectedSubjects::new(auth, streams)));
            self.changed();
        }
        self.set_feeds(streams);
    }

    /// Which subjects are protected. After a change, subscriptions must be checked again.
    pub fn protected(&self) -> watch::Receiver<Arc<ProtectedSubjects>> {
        self.protected.subscribe()
    }

    /// The buffers of all peers.
    fn peers(&self) -> Vec<(NodeId, Arc<Outbox>)> {
        self.peers.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Bytes that wait in large buffers.
    pub fn buffered(&self) -> &Arc<Buffered> {
        &self.buffered
    }

    /// Subscriptions of this node's clients.
    pub fn subscriptions(&self) -> usize {
        self.read().subscriptions().len()
    }

    /// Adds a subscription. Buffers of peers that are to be flushed go to `due`.
    fn subscribe(
        &self,
        pattern: Pattern,
        queue: Option<&str>,
        make: impl FnOnce(SubscriptionId) -> Arc<Subscription>,
        due: &mut Vec<Arc<Outbox>>,
    ) -> Arc<Subscription> {
        let mut table = self.write();
        let (subscription, change) = table.subscribe(pattern, queue.map(Into::into), make);
        self.notify_peers(&table, change, due);
        subscription
    }

    /// Ends subscriptions; those that have ended already are skipped.
    fn unsubscribe(
        &self,
        ids: impl IntoIterator<Item = SubscriptionId>,
        due: &mut Vec<Arc<Outbox>>,
    ) {
        let mut table = self.write();
        for id in ids {
            lock(&self.memory).by_id.remove(&id);
            let change = table.unsubscribe(id);
            self.notify_peers(&table, change, due);
        }
    }

    fn notify_peers(
        &self,
        table: &Table<Arc<Subscription>>,
        change: Option<InterestChange>,
        due: &mut Vec<Arc<Outbox>>,
    ) {
        self.changed();
        let Some(change) = change else { return };
        let change = encode_change(change);
        for (_, outbox) in self.peers() {
            let changes = vec![change.clone()];
            let frame =
                SubjectsFrame { changes, last_change: table.changes(), ..SubjectsFrame::default() };
            if outbox.append_always(|buffer| write_frame(buffer, frame)) == Appended::First {
                due.push(outbox);
            }
        }
    }

    /// Notifies all subscribers if messages of a peer may have been lost.
    fn report_gap(&self, gap: Gap) {
        if gap == Gap::Unknown {
            let all: Vec<_> = self.read().subscriptions().cloned().collect();
            all.iter().for_each(|subscription| subscription.lost(None));
            self.lookups.add_all();
        }
    }

    /// Waits until every reachable peer has confirmed all current subscriptions, for at most a
    /// second. Cancel safe: yes.
    async fn confirmed(&self) {
        let change = self.read().changes();
        let all = async {
            loop {
                let notified = self.confirmed.notified();
                tokio::pin!(notified);
                notified.as_mut().enable();
                if self.read().is_confirmed(change) {
                    return;
                }
                notified.await;
            }
        };
        if timeout(FLUSH_TIMEOUT, all).await.is_err() {
            tracing::debug!(change, "a flush ended before all peers knew of the subscriptions");
        }
    }

    /// Waits until this node loses its last link, in a cluster whose other nodes may be a majority.
    /// A connection then ends, so that its client tries another node. One that is made while the
    /// node is cut off stays, since its client may reach no other. Cancel safe: yes.
    pub async fn cut_off(&self) {
        let mut alive = self.alive.subscribe();
        loop {
            // The sender is in `self`, so these waits don't fail.
            drop(alive.wait_for(|peers| !peers.is_empty()).await);
            drop(alive.wait_for(BTreeSet::is_empty).await);
            let is_back = timeout(CUT_OFF_AFTER, alive.wait_for(|it| !it.is_empty())).await.is_ok();
            if !is_back && self.peers().len() >= 2 {
                return;
            }
        }
    }

    /// Records whether a peer is reachable.
    pub(crate) fn peer_alive(&self, peer: NodeId, is_alive: bool) {
        self.write().peer_alive(peer, is_alive);
        self.alive
            .send_if_modified(|all| if is_alive { all.insert(peer) } else { all.remove(&peer) });
        self.confirmed.notify_waiters();
    }
}

fn encode_change(change: InterestChange) -> pb::InterestChange {
    let (interest, removed) = match change {
        InterestChange::Added(interest) => (interest, false),
        InterestChange::Removed(interest) => (interest, true),
    };
    encode_interest(&interest, removed)
}

fn encode_interest(interest: &Interest, removed: bool) -> pb::InterestChange {
    let queue = interest.queue.as_deref().map(ToOwned::to_owned);
    pb::InterestChange { pattern: interest.pattern.to_string(), queue, removed }
}
