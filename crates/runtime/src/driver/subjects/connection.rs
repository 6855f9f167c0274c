//! The publishing side of one connection: matches its messages and fills the recipients' buffers.

use std::hash::BuildHasher;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Relaxed};
use std::time::{Duration, Instant};

use atoll_base::{Code, Failure, NodeId, Rng};
use atoll_cluster::auth::{ProtectedSubjects, Protection, SubjectUse};
use atoll_cluster::catalog::StreamName;
use atoll_cluster::subjects::{
    Deliver, Interest, Matches, Message, Pattern, SubjectError, SubscriptionId, Taken,
    check_subject,
};
use atoll_transport::outbox::{Appended, Fill, Outbox};
use atoll_wire::peer_v1::SubjectsFrame;
use atoll_wire::subjects::{MessageParts, write_frame, write_message};
use foldhash::fast::RandomState;

use super::feed::{Feed, NotStored};
use super::peer_message::PeerMessage;
use super::subscription::{Delivered, Subscriber, Subscription};
use super::{Counters, Subjects};
use crate::diagnostics::{Api, Record, RequestKind, Requester};
use crate::mutex::lock;

/// Size of a connection's match cache, in subjects.
const MATCH_CACHE_SIZE: usize = 512;
/// How long a connection is not read when a subscriber's buffer is three quarters full, or full.
const PAUSE_HIGH: Duration = Duration::from_millis(2);
const PAUSE_FULL: Duration = Duration::from_millis(10);

/// Publishes and subscribes for one connection, in its order (SUBJECT-2).
pub struct SubjectConnection {
    subjects: Arc<Subjects>,
    rng: Rng,
    found: Found,
    /// As of `Outgoing::peers_version`.
    protected: Arc<ProtectedSubjects>,
    outgoing: Outgoing,
    published: u64,
    /// The client that publishes; `None` for the node itself and for peers.
    requester: Option<(Arc<Requester>, Api)>,
    /// The messages and bytes of this batch that go to no stream, and so have no record.
    unrecorded: (u64, u64),
    /// Subscriptions were added that peers may not know yet.
    has_new: bool,
}

/// A direct-mapped cache of the matches of recent subjects.
struct Found {
    hasher: RandomState,
    places: Vec<Option<Place>>,
}

struct Place {
    /// The table version at the time of the lookup.
    version: u64,
    subject: Box<str>,
    targets: Arc<Targets>,
}

/// Where the messages of one subject go.
struct Targets {
    live: Matches<Arc<Subscription>>,
    feeds: Vec<Arc<Feed>>,
    protection: Option<Protection>,
}

/// The recipients of the current batch.
#[derive(Default)]
struct Outgoing {
    peers: Vec<(NodeId, Arc<Outbox>)>,
    peers_version: Option<u64>,
    /// A subscriber that receives no messages from this connection.
    muted: Option<Arc<dyn Subscriber>>,
    subscribers_due: Vec<Arc<dyn Subscriber>>,
    peers_due: Vec<Arc<Outbox>>,
    /// The last stream whose queue was full.
    full_feed: Option<Arc<Feed>>,
    ended: Vec<SubscriptionId>,
    delivered: u64,
    lost: u64,
}

impl SubjectConnection {
    /// Creates the state of a new connection.
    pub fn new(subjects: Arc<Subjects>) -> Self {
        let found = Found { hasher: RandomState::default(), places: Vec::new() };
        let rng = Rng::new(found.hasher.hash_one(0));
        Self {
            subjects,
            rng,
            found,
            protected: Arc::default(),
            outgoing: Outgoing::default(),
            published: 0,
            requester: None,
            unrecorded: (0, 0),
            has_new: false,
        }
    }

    /// From now on its messages count for this client.
    pub fn set_requester(&mut self, requester: Arc<Requester>, api: Api) {
        requester.connection.count(api, (0, 0), Instant::now());
        self.requester = Some((requester, api));
    }

    /// From now on `subscriber` gets no messages of this connection.
    pub fn mute(&mut self, subscriber: Option<Arc<dyn Subscriber>>) {
        self.outgoing.muted = subscriber;
    }

    /// Adds a subscription. `name` is the subscriber's id for it.
    ///
    /// # Errors
    /// `Overloaded` if the node or the user has no memory for it.
    pub fn subscribe(
        &mut self,
        pattern: Pattern,
        queue: Option<&str>,
        subscriber: Arc<dyn Subscriber>,
        name: &str,
    ) -> Result<Arc<Subscription>, Failure> {
        let interest = Interest { pattern: pattern.clone(), queue: queue.map(Into::into) };
        let user = self.requester.as_ref().and_then(|(it, _)| it.user_with_share());
        let held = lock(&self.subjects.memory).take(user, &interest, name)?;
        let make = |id| Arc::new(Subscription::new(id, subscriber, name, interest));
        self.has_new = true;
        let due = &mut self.outgoing.peers_due;
        let subscription = self.subjects.subscribe(pattern, queue, make, due);
        lock(&self.subjects.memory).by_id.insert(subscription.id(), held);
        Ok(subscription)
    }

    /// Waits until all peers know this connection's subscriptions (SUBJECT-5).
    pub async fn confirm_subscriptions(&mut self) {
        if std::mem::take(&mut self.has_new) {
            self.end_batch().await;
            self.subjects.confirmed().await;
        }
    }

    /// Ends subscriptions; those that have ended already are skipped.
    pub fn unsubscribe(&mut self, ids: impl IntoIterator<Item = SubscriptionId>) {
        self.subjects.unsubscribe(ids, &mut self.outgoing.peers_due);
    }

    /// Publishes a message. Returns how many subscriptions, peers and streams accept it, or why it
    /// is dropped: its subject is invalid, or `check` refuses. Call [`Self::end_batch`] soon.
    pub fn publish(
        &mut self,
        message: &Message<'_>,
        check: impl Fn(SubjectUse<'_>) -> Result<(), Failure>,
        check_purge: impl Fn(&StreamName) -> Result<(), Failure>,
    ) -> Result<usize, Failure> {
        self.published += 1;
        let matches = self.admit(message, &check).inspect_err(|_| {
            self.subjects.counters.refused.fetch_add(1, Relaxed);
        })?;
        let count =
            matches.live.publish(&mut self.rng, &mut self.outgoing.sending(message, &matches));
        self.unsubscribe_ended();
        if matches.feeds.is_empty() {
            self.unrecorded = (self.unrecorded.0 + 1, self.unrecorded.1 + message.size() as u64);
        }
        for feed in &matches.feeds {
            let record = self.requester.clone().map(|(requester, api)| {
                Record::new(
                    requester,
                    RequestKind { api, name: "Publish", waits: false },
                    Instant::now(),
                )
            });
            let checked = check(SubjectUse::Store(message.subject, &feed.name));
            match checked.and_then(|()| feed.push(message, record, &check_purge)) {
                Ok(true) => self.outgoing.full_feed = Some(feed.clone()),
                Ok(false) => {}
                Err(failure) => self.report_stored(feed, message.reply, Err((&failure).into())),
            }
        }
        Ok(count + matches.feeds.len())
    }

    /// Counts a message that can't be passed to [`Self::publish`], and returns its failure.
    pub fn refuse(&mut self, reason: &str) -> Failure {
        self.published += 1;
        self.subjects.counters.refused.fetch_add(1, Relaxed);
        Failure::new(Code::InvalidArgument, reason)
    }

    /// Returns the recipients of a message that may be published.
    fn admit(
        &mut self,
        message: &Message<'_>,
        check: impl Fn(SubjectUse<'_>) -> Result<(), Failure>,
    ) -> Result<Arc<Targets>, Failure> {
        let invalid = |error: SubjectError| Failure::new(Code::InvalidArgument, error.to_string());
        let matches = self.matches(message.subject).map_err(invalid)?;
        if !message.reply.is_empty()
            && let Some(reply) = self.protected.of(message.reply)
        {
            check(SubjectUse::Publish(&reply))?;
        }
        if let Some(protection) = &matches.protection
            && let Err(failure) = check(SubjectUse::Publish(protection))
        {
            for feed in &matches.feeds {
                self.report_stored(feed, message.reply, Err((&failure).into()));
            }
            return Err(failure);
        }
        Ok(matches)
    }

    /// Whether [`Self::end_batch`] is due before the next message: a stream's queue is full.
    pub fn must_wait(&self) -> bool {
        self.outgoing.full_feed.is_some()
    }

    /// Counts the result of a stream append, and responds if there is a reply subject and the stream
    /// is not silent. The response is never stored in a stream.
    pub(super) fn report_stored(
        &mut self,
        feed: &Feed,
        reply: &str,
        result: Result<atoll_client::Appended, NotStored>,
    ) {
        let Counters { stored, store_failures, .. } = &self.subjects.counters;
        let counter = if result.is_ok() { stored } else { store_failures };
        counter.fetch_add(1, Relaxed);
        if !reply.is_empty() && !feed.is_silent() {
            let json = feed.acknowledgement(result);
            let payload = json.as_bytes();
            self.publish_unstored(&Message { subject: reply, reply: "", headers: b"", payload });
        }
    }

    /// Publishes a message of the node itself to subscriptions only.
    pub(super) fn publish_unstored(&mut self, message: &Message<'_>) {
        let Ok(matches) = self.matches(message.subject) else { return };
        matches.live.publish(&mut self.rng, &mut self.outgoing.sending(message, &matches));
        self.unsubscribe_ended();
    }

    /// Delivers a peer's message to local subscriptions.
    pub(super) fn deliver_from_peer(&mut self, message: &Message<'_>, queues: &[String]) {
        match PeerMessage::of(message) {
            PeerMessage::Published => {}
            PeerMessage::Lookup(subject) => {
                return self.subjects.lookups.add(&String::from_utf8_lossy(subject));
            }
            PeerMessage::Copy(address, copy) => {
                for subscription in self.subjects.recipients_of_copy(address) {
                    let _ = self.outgoing.deliver(&subscription, &copy);
                }
                return self.unsubscribe_ended();
            }
        }
        let Ok(matches) = self.matches(message.subject) else { return };
        let queues = queues.iter().map(String::as_str);
        let sending = &mut self.outgoing.sending(message, &matches);
        matches.live.deliver_from_peer(queues, &mut self.rng, sending);
        self.unsubscribe_ended();
    }

    /// Delivers a message only to a matching subscription of `subscriber`.
    pub fn respond(&mut self, subscriber: &Arc<dyn Subscriber>, message: &Message<'_>) {
        let Ok(matches) = self.matches(message.subject) else { return };
        let mut own =
            matches.live.subscriptions().filter(|subscription| subscription.is_of(subscriber));
        if let Some(subscription) = own.next() {
            self.outgoing.deliver(subscription, message);
        }
        self.unsubscribe_ended();
    }

    /// Sends a frame to a peer.
    pub(super) fn send_to_peer(&mut self, peer: NodeId, frame: SubjectsFrame) {
        self.refresh_peers();
        if let Some(outbox) = self.outgoing.outbox(peer)
            && outbox.append_always(|buffer| write_frame(buffer, frame)) == Appended::First
        {
            self.outgoing.peers_due.push(outbox);
        }
    }

    fn refresh_peers(&mut self) -> u64 {
        let version = self.subjects.version.load(Acquire);
        if self.outgoing.peers_version != Some(version) {
            self.outgoing.peers = self.subjects.peers();
            self.protected = self.subjects.protected.borrow().clone();
            self.outgoing.peers_version = Some(version);
        }
        version
    }

    fn matches(&mut self, subject: &str) -> Result<Arc<Targets>, SubjectError> {
        let version = self.refresh_peers();
        if self.found.places.is_empty() {
            self.found.places.resize_with(MATCH_CACHE_SIZE, || None);
        }
        let hash = self.found.hasher.hash_one(subject);
        let place = &mut self.found.places[hash as usize % MATCH_CACHE_SIZE];
        if let Some(known) = place
            && known.version == version
            && *known.subject == *subject
        {
            return Ok(known.targets.clone());
        }
        check_subject(subject)?;
        let live = self.subjects.read().matches(subject);
        let (feeds, protection) =
            (self.subjects.feeds.matching(subject), self.protected.of(subject));
        let targets = Arc::new(Targets { live, feeds, protection });
        *place = Some(Place { version, subject: subject.into(), targets: targets.clone() });
        Ok(targets)
    }

    fn unsubscribe_ended(&mut self) {
        if !self.outgoing.ended.is_empty() {
            let ended = std::mem::take(&mut self.outgoing.ended);
            self.unsubscribe(ended);
        }
    }

    /// Schedules a flush of `subscriber` at the end of the batch.
    pub fn flush_due(&mut self, subscriber: &Arc<dyn Subscriber>) {
        self.outgoing.subscribers_due.push(subscriber.clone());
    }

    /// Flushes the batch and applies backpressure: pauses if a subscriber is slow, and waits for
    /// space in the peers' buffers, which never drop messages (SUBJECT-6).
    pub async fn end_batch(&mut self) {
        let pause = match self.flush() {
            Fill::Low => None,
            Fill::High => Some(PAUSE_HIGH),
            Fill::Full => Some(PAUSE_FULL),
        };
        if let Some(pause) = pause {
            tokio::time::sleep(pause).await;
        }
        while let Some(peer) = self.outgoing.peers_due.pop() {
            peer.has_space().await;
        }
        if let Some(feed) = self.outgoing.full_feed.take() {
            feed.has_space().await;
        }
    }

    /// Flushes all buffers. Returns the highest fill level of a subscriber.
    fn flush(&mut self) -> Fill {
        let Counters { published, delivered, lost, .. } = &self.subjects.counters;
        let counts = [
            (published, &mut self.published),
            (delivered, &mut self.outgoing.delivered),
            (lost, &mut self.outgoing.lost),
        ];
        for (total, count) in counts.into_iter().filter(|(_, count)| **count > 0) {
            total.fetch_add(std::mem::take(count), Relaxed);
        }
        if let Some((requester, api)) = self.requester.as_ref().filter(|_| self.unrecorded.0 > 0) {
            requester.connection.count(*api, std::mem::take(&mut self.unrecorded), Instant::now());
        }
        self.outgoing.peers_due.retain(|peer| peer.flush() == Fill::Full);
        let fills = self.outgoing.subscribers_due.drain(..).map(|subscriber| subscriber.flush());
        fills.max().unwrap_or(Fill::Low)
    }
}

impl Drop for SubjectConnection {
    /// Other connections may rely on this one to flush shared buffers.
    fn drop(&mut self) {
        self.flush();
    }
}

impl Outgoing {
    fn sending<'a>(&'a mut self, message: &'a Message<'a>, targets: &'a Targets) -> Sending<'a> {
        let protection = targets.protection.as_ref();
        let advisory = protection.and_then(|it| it.of_advisory(message.headers));
        Sending { message, protection, advisory, to: self }
    }

    fn outbox(&self, peer: NodeId) -> Option<Arc<Outbox>> {
        self.peers.iter().find(|(node, _)| *node == peer).map(|(_, outbox)| outbox.clone())
    }

    fn deliver(&mut self, subscription: &Arc<Subscription>, message: &Message<'_>) -> Taken {
        match subscription.deliver(message) {
            Delivered::Taken { flush_due, is_last } => {
                if flush_due {
                    self.subscribers_due.push(subscription.subscriber().clone());
                }
                if is_last {
                    self.ended.push(subscription.id());
                }
                self.delivered += 1;
                Taken::Yes
            }
            Delivered::Ended => Taken::No,
            Delivered::Full => Taken::Full,
        }
    }
}

/// A message being delivered to all that match.
struct Sending<'a> {
    message: &'a Message<'a>,
    protection: Option<&'a Protection>,
    /// Replaces `protection` if the message is an advisory.
    advisory: Option<Protection>,
    to: &'a mut Outgoing,
}

impl Deliver<Arc<Subscription>> for Sending<'_> {
    fn to_subscription(&mut self, subscription: &Arc<Subscription>) -> Taken {
        let is_muted = self.to.muted.as_ref().is_some_and(|muted| subscription.is_of(muted));
        let may_receive =
            |it| subscription.subscriber().may_receive(it, &subscription.interest.pattern);
        if is_muted || !self.advisory.as_ref().or(self.protection).is_none_or(may_receive) {
            Taken::No
        } else {
            self.to.deliver(subscription, self.message)
        }
    }

    fn lost(&mut self, subscription: &Arc<Subscription>) {
        self.to.lost += 1;
        subscription.lost(Some(1));
    }

    fn to_peer(&mut self, peer: NodeId, queues: &[&str]) -> bool {
        let Some(outbox) = self.to.outbox(peer) else { return false };
        let Message { subject, reply, headers, payload } = *self.message;
        let parts = MessageParts { subject, reply, headers, payload, queues };
        match outbox.append_always(|buffer| write_message(buffer, &parts)) {
            Appended::First => self.to.peers_due.push(outbox),
            Appended::Behind => {}
            Appended::Full | Appended::Closed => return false,
        }
        true
    }
}
