//! Sends snapshots: the leader serves the chunks that a follower requests.
//!
//! Pulling bounds memory on both sides to a window (`chunk_window`), tolerates lost messages, and
//! lets the follower set the pace. All chunks come from one read view. The leader keeps the entries
//! after the snapshot until the follower has caught up (`log_hold`). A snapshot has only committed
//! entries, so its sender finishes it also after its leadership has ended.

use std::time::Duration;

use atoll_base::{LogIndex, NodeId, Term, Time, checksum, injected_bug};
use atoll_raft::{Body, Input, Message, Progress, SendState};
use atoll_replica::{ChunkEnd, PeerBody, PeerMessage};
use atoll_state_machine::SnapshotReader;
use atoll_storage::Tree;
use bytes::Bytes;

use super::state::SnapshotSender;
use crate::chunk_window::SendWindow;
use crate::log_hold::LogHold;
use crate::strict::catch_up::needs_snapshot;
use crate::strict::replica::Replica;
use crate::turn::TurnContext;

/// A snapshot is aborted if no chunk arrives for this long, because its read view pins old data.
const CHUNK_TIME_MAX: Duration = Duration::from_secs(120);

/// How long the log is held for a follower that has not responded to the offer.
const OFFER_HELD_FOR: Duration = Duration::from_secs(2);

/// A snapshot without progress is offered again after this time.
pub(super) const ANNOUNCE_AGAIN: Duration = Duration::from_secs(1);

impl Replica {
    /// The core asks for snapshots for these followers.
    pub(crate) fn want_snapshots(&mut self, followers: Vec<NodeId>) {
        for node in followers {
            self.lagging.snapshots_wanted.insert(node);
            self.lagging.review_soon();
        }
    }

    /// Begins the snapshots whose turn has come, and ends those that are over. Called after the turn's
    /// engine write, so that a read view matches the applied index.
    pub(crate) fn serve_outgoing(&mut self, turn: &mut TurnContext) {
        self.sweep_outgoing(turn);
        self.review_lagging(turn);
        if self.lagging.snapshots_wanted.is_empty() {
            return;
        }
        for to in std::mem::take(&mut self.lagging.snapshots_wanted) {
            let transfer = turn.catch_ups.transfers.get(&(self.shard(), to));
            if self.follower(to).is_some_and(|it| it.is_witness) {
                self.announce_to_witness(to, self.applied, turn);
            } else if !self.follower(to).is_some_and(needs_snapshot) {
                self.step(Input::SnapshotSent { to, index: self.applied, ok: false }, turn);
            } else if transfer.is_some_and(|it| it.is_admitted()) {
                self.start_outgoing(to, turn);
            } else {
                self.lagging.snapshots_wanted.insert(to);
            }
        }
    }

    /// This replica has become the leader, or no longer is.
    pub(crate) fn hand_over_outgoing(&mut self, turn: &TurnContext) {
        let goes_on = !injected_bug!(SnapshotEndsWithLeadership);
        self.outgoing.retain(|_, it| goes_on && it.has_begun());
        for sender in self.outgoing.values_mut() {
            atoll_base::cov_mark!("a snapshot went on under another leader");
            sender.offer = None;
        }
        self.lagging.snapshots_wanted.clear();
        // Until the followers have responded, all would seem to lag.
        self.lagging.review_at = turn.now.after(turn.config.raft.heartbeat_interval);
        self.lagging.recent_commit = self.group.core().commit();
        self.lagging.marked_until = self.lagging.review_at;
    }

    /// Offers a snapshot to a follower that can't catch up from the log.
    fn start_outgoing(&mut self, to: NodeId, turn: &mut TurnContext) {
        if let Some(running) = self.outgoing.get_mut(&to).filter(|it| it.has_begun())
            && let Some(offer) = self.group.core().snapshot_message(to, running.index)
        {
            running.offer = Some(self.group.envelope(offer).1);
            return;
        }
        let index = self.applied;
        let Some(reader) = self.snapshot_reader(index, turn) else {
            atoll_base::cov_mark!("a snapshot could not be made");
            // Report the failure, so that the core retries.
            self.step(Input::SnapshotSent { to, index, ok: false }, turn);
            return;
        };
        let Some(offer) = self.group.core().snapshot_message(to, index) else { return };
        let term = reader.applied_term();
        tracing::info!(shard = self.shard().0, to = to.0, index = index.0, "snapshot offered");
        let (used_at, announced_at) = (turn.now, turn.now);
        let (to, envelope) = self.group.envelope(offer);
        let (offer, total_bytes) = (Some(envelope.clone()), self.stored_bytes());
        let is_repeated = self.log_holds.get(&to).is_some_and(|it| it.is_over_budget)
            && turn.catch_ups.has_sent_to((self.shard(), to));
        let outgoing = SnapshotSender {
            index,
            term,
            reader,
            range: self.key_range(),
            offer,
            total_bytes,
            window: SendWindow::new(0, turn.now),
            used_at,
            announced_at,
            is_repeated,
            has_damage: false,
        };
        self.outgoing.insert(to, outgoing);
        turn.sink.send(to, envelope);
    }

    /// Sends a witness its snapshot, which is only the offer. If that is lost, the witness's next
    /// request or heartbeat response triggers another one.
    fn announce_to_witness(&mut self, to: NodeId, index: LogIndex, turn: &mut TurnContext) {
        let known = self.group.core().membership_at(index).is_some_and(|m| !m.members.is_empty());
        let offer = self.group.core().snapshot_message(to, index).filter(|_| known);
        let ok = offer.is_some();
        if let Some(offer) = offer {
            let (to, envelope) = self.group.envelope(offer);
            turn.sink.send(to, envelope);
        }
        self.step(Input::SnapshotSent { to, index, ok }, turn);
    }

    fn snapshot_reader(&self, index: LogIndex, turn: &TurnContext) -> Option<SnapshotReader> {
        // A replica that replayed its log from the start may lack the configuration at `index`.
        self.group.core().membership_at(index).filter(|m| !m.members.is_empty())?;
        let chunk_bytes = turn.config.limits.snapshot_chunk_bytes;
        let trees = [&Tree::of_keyspace(self.held.keyspace)[..], &[Tree::Meta]].concat();
        match self.state_machine()?.snapshot_chunks(turn.engine.long_view(&trees), chunk_bytes) {
            Ok(reader) => (reader.applied() == index).then_some(reader),
            Err(e) => {
                tracing::error!(shard = self.shard().0, error = %e, "snapshot can't be read");
                None
            }
        }
    }

    pub(crate) fn on_snapshot_pull(
        &mut self,
        from: NodeId,
        index: LogIndex,
        term: Term,
        chunk: u64,
        turn: &mut TurnContext,
    ) {
        let mut found = None;
        let sender = self.outgoing.get_mut(&from);
        if let Some(out) = sender.filter(|out| (out.index, out.term) == (index, term)) {
            let is_first = !out.has_begun();
            let is_useless = is_first && index.next() < self.group.first_index();
            let pulled = out.on_pull(chunk, turn.now);
            let damaged = out.reader.take_damaged_values();
            out.has_damage |= !damaged.is_empty();
            let pulled = match out.has_damage && out.window.has_sent_all() {
                true => Err("it has damaged values, and begins again".to_owned()),
                false => pulled,
            };
            let silence_max = out.silence_max();
            let unused_for = turn.now.since(out.used_at);
            match self.give_up_sent_values(&damaged, turn).and(pulled) {
                // The follower has returned late, and the log no longer continues the snapshot.
                Ok(Some(_)) if is_useless => self.abort_outgoing(from, index, turn),
                Ok(Some(chunks)) => {
                    found = Some(chunks);
                    let until = turn.now.after(silence_max);
                    if is_first {
                        self.log_holds.remove(&from);
                        self.lagging.review_soon();
                    }
                    self.log_holds.entry(from).or_insert(LogHold::after(index, until)).until =
                        until;
                }
                // Too late for a duplicate pull: the follower lost its chunks and has restarted.
                Ok(None) if unused_for >= ANNOUNCE_AGAIN => {
                    atoll_base::cov_mark!("a follower lost the snapshot it was pulling");
                    self.abort_outgoing(from, index, turn);
                }
                Ok(None) => {}
                Err(reason) => {
                    tracing::error!(shard = self.shard().0, reason, "snapshot can't be read");
                    self.abort_outgoing(from, index, turn);
                }
            }
        }
        let mut send = |chunk, data: Bytes, end| {
            let crc32c = checksum::crc32c(&data);
            let body = PeerBody::SnapshotChunk { index, term, chunk, data, crc32c, end };
            let message = PeerMessage { shard: self.shard(), epoch: self.group.epoch(), body };
            turn.sink.send(from, message);
        };
        let Some(chunks) = found else { return send(chunk, Bytes::new(), ChunkEnd::Gone) };
        for it in chunks {
            send(it.at, it.data, if it.next.is_some() { ChunkEnd::More } else { ChunkEnd::Last });
        }
    }

    /// The first entry that another member still needs.
    pub(crate) fn first_held(&self, now: Time) -> Option<LogIndex> {
        let offered = self.outgoing.values().filter(|it| !it.has_begun());
        let offered = offered.filter(|it| now.since(it.used_at) < OFFER_HELD_FOR);
        let held = self.log_holds.values().filter_map(LogHold::first);
        held.chain(offered.map(|it| it.index.next())).min()
    }

    /// Whether a follower needs more than one snapshot, because the log has outgrown its budget.
    pub(crate) fn repeats_snapshot(&self) -> bool {
        let is_over_budget = |to| self.log_holds.get(to).is_some_and(|it| it.is_over_budget);
        self.outgoing
            .iter()
            .any(|(to, out)| out.is_repeated || out.has_begun() && is_over_budget(to))
    }

    /// Ends a snapshot that the follower has refused as too old. Its next request gets a new one.
    pub(crate) fn end_refused_outgoing(&mut self, message: &Message, turn: &mut TurnContext) {
        if let Body::SnapshotReply { index, installed: false, .. } = message.body
            && self.outgoing.get(&message.from).is_some_and(|it| it.index == index)
        {
            atoll_base::cov_mark!("a follower refused a snapshot that ends before its log");
            self.abort_outgoing(message.from, index, turn);
        }
    }

    fn abort_outgoing(&mut self, to: NodeId, index: LogIndex, turn: &mut TurnContext) {
        self.outgoing.remove(&to);
        turn.catch_ups.end((self.shard(), to));
        self.step(Input::SnapshotSent { to, index, ok: false }, turn);
    }

    /// Ends installed and abandoned snapshots, and repeats idle offers.
    fn sweep_outgoing(&mut self, turn: &mut TurnContext) {
        if self.outgoing.is_empty() {
            return;
        }
        let mut over = Vec::new();
        let core = self.group.core();
        let serves = self.state_machine().is_some() && core.membership().contains(core.id());
        let may_send = serves || self.leads();
        self.outgoing.retain(|to, out| {
            // Every follower matches index 0, also before it has installed an empty snapshot.
            let end = out.index.max(LogIndex(1));
            let follower = core.progress().iter().find(|(node, _)| node == to).map(|(_, it)| it);
            let arrived = follower.is_some_and(|it| it.matched >= end && !it.is_stateless);
            // It has installed a former leader's snapshot, and would take this newer one too.
            let follows_log = |it: &Progress| it.state == SendState::Replicate && !it.is_stateless;
            let is_needless = !out.has_begun() && follower.is_some_and(follows_log);
            // The follower may never be able to take keys that the shard has lost since.
            let may_fit = out.range == self.held.range || out.window.is_past(&0);
            let is_idle = match may_fit {
                true => turn.now.since(out.used_at) > out.silence_max(),
                // Its repeated pulls of the first chunk are no progress.
                false => turn.now.since(out.announced_at) > ANNOUNCE_AGAIN,
            };
            let is_stuck = out.used_at.since(out.window.progress_at) > CHUNK_TIME_MAX;
            // Further offers would keep a removed replica from noticing that it has no leader.
            let is_removed = follower.is_none() && !core.membership().contains(*to);
            if arrived || is_needless || is_idle || is_stuck || is_removed || !may_send {
                over.push((*to, out.index, arrived));
                return false;
            }
            if let Some(offer) = &out.offer
                && turn.now.since(out.window.progress_at.max(out.announced_at)) > ANNOUNCE_AGAIN
            {
                // The offer may have been lost. It also keeps the follower waiting for a slow chunk.
                atoll_base::cov_mark!("a snapshot was announced again");
                out.announced_at = turn.now;
                turn.sink.send(*to, offer.clone());
            }
            true
        });
        // Report successes too: if the log was compacted past the snapshot meanwhile, the core must
        // request another one.
        for (to, index, ok) in over {
            self.lagging.review_soon();
            self.step(Input::SnapshotSent { to, index, ok }, turn);
        }
    }
}
