//! Interests and messages to and from peers.

use std::pin::Pin;
use std::sync::{Arc, PoisonError};

use atoll_base::NodeId;
use atoll_cluster::subjects::{
    ConnectionNumber, Interest, InterestChange, Message, Pattern, SubjectError,
};
use atoll_transport::link::{PeerSubjects, SubjectSink};
use atoll_transport::outbox::Outbox;
use atoll_wire::peer_v1::{self as pb, SubjectsFrame};
use atoll_wire::subjects::write_frame;

use super::{INTERESTS_PER_FRAME, SubjectConnection, Subjects, encode_interest};

/// Connects this node's publish-subscribe state to its peer links.
pub(crate) struct SubjectLinks(pub(crate) Arc<Subjects>);

impl SubjectSink for SubjectLinks {
    fn outbox(&self, peer: NodeId) -> Arc<Outbox> {
        let outbox = Arc::new(Outbox::new(self.0.buffered.clone()));
        let mut peers = self.0.peers.write().unwrap_or_else(PoisonError::into_inner);
        peers.retain(|(node, _)| *node != peer);
        peers.push((peer, outbox.clone()));
        self.0.changed();
        outbox
    }

    fn link_opened(&self, peer: NodeId, connection: ConnectionNumber) {
        let subjects = &self.0;
        let mut table = subjects.write();
        let gap = table.link_opened(peer, connection);
        let interests: Vec<_> = table.interests().map(|i| encode_interest(i, false)).collect();
        let peers = subjects.peers();
        let Some((_, outbox)) = peers.iter().find(|(node, _)| *node == peer) else { return };
        let write = |frame| outbox.append_always(|buffer| write_frame(buffer, frame));
        for changes in interests.chunks(INTERESTS_PER_FRAME) {
            write(SubjectsFrame { changes: changes.to_vec(), ..SubjectsFrame::default() });
        }
        write(SubjectsFrame { last_change: table.changes(), ..SubjectsFrame::default() });
        if let Some((connection, change)) = table.taken_in(peer) {
            write(confirmation(connection, change));
        }
        outbox.flush();
        drop(table);
        subjects.report_gap(gap);
        subjects.linked.send_modify(|linked| _ = linked.insert(peer));
    }

    fn link_closed(&self, peer: NodeId) {
        self.0.linked.send_modify(|linked| _ = linked.remove(&peer));
        let gap = self.0.write().link_closed(peer);
        self.0.report_gap(gap);
        self.0.confirmed.notify_waiters();
    }

    fn peer_opened(&self, peer: NodeId, connection: ConnectionNumber) -> Box<dyn PeerSubjects> {
        let gap = self.0.write().peer_opened(peer, connection);
        self.0.changed();
        self.0.report_gap(gap);
        let subjects = self.0.clone();
        let delivers = SubjectConnection::new(subjects.clone());
        Box::new(FromPeer { peer, connection, subjects, delivers })
    }
}

fn confirmation(connection: ConnectionNumber, change: u64) -> SubjectsFrame {
    let confirmed = pb::InterestConfirmed { connection: connection.0, change };
    SubjectsFrame { confirmed: Some(confirmed), ..SubjectsFrame::default() }
}

/// One connection of a peer to this node.
struct FromPeer {
    peer: NodeId,
    connection: ConnectionNumber,
    subjects: Arc<Subjects>,
    delivers: SubjectConnection,
}

impl FromPeer {
    fn take_changes(&mut self, changes: Vec<pb::InterestChange>, last_change: u64) {
        let subjects = &self.subjects;
        let changes = changes.into_iter().filter_map(|change| {
            let ignored = |error: &SubjectError| {
                tracing::warn!(peer = %self.peer, %error, "a peer's subscription is ignored");
            };
            decode_change(&change).inspect_err(ignored).ok()
        });
        let mut table = subjects.write();
        table.peer_changed(self.peer, self.connection, changes, last_change);
        subjects.changed();
        drop(table);
        if last_change > 0 {
            self.delivers.send_to_peer(self.peer, confirmation(self.connection, last_change));
        }
    }

    fn take_message(&mut self, message: &pb::SubjectMessage) {
        let text = |bytes| std::str::from_utf8(bytes);
        let (Ok(subject), Ok(reply)) = (text(&message.subject), text(&message.reply)) else {
            tracing::warn!(peer = %self.peer, "ignoring a message whose subject is not UTF-8");
            return;
        };
        let (headers, payload) = (&message.headers[..], &message.payload[..]);
        let parts = Message { subject, reply, headers, payload };
        self.delivers.deliver_from_peer(&parts, &message.queues);
    }
}

impl PeerSubjects for FromPeer {
    fn take(&mut self, frame: SubjectsFrame) {
        if !frame.changes.is_empty() || frame.last_change > 0 {
            self.take_changes(frame.changes, frame.last_change);
        }
        if let Some(message) = &frame.message {
            self.take_message(message);
        }
        if let Some(pb::InterestConfirmed { connection, change }) = frame.confirmed {
            let connection = ConnectionNumber(connection);
            let gap = self.subjects.write().link_confirmed(self.peer, connection, change);
            self.subjects.report_gap(gap);
            self.subjects.confirmed.notify_waiters();
        }
    }

    fn is_replaced(&self) -> bool {
        let current = self.subjects.read().taken_in(self.peer);
        current.is_none_or(|(connection, _)| connection != self.connection)
    }

    fn end_batch(&mut self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(self.delivers.end_batch())
    }
}

impl Drop for FromPeer {
    fn drop(&mut self) {
        let mut table = self.subjects.write();
        let gap = table.peer_closed(self.peer, self.connection);
        self.subjects.changed();
        drop(table);
        self.subjects.report_gap(gap);
    }
}

fn decode_change(change: &pb::InterestChange) -> Result<InterestChange, SubjectError> {
    let pattern = Pattern::new(&change.pattern)?;
    let interest = Interest { pattern, queue: change.queue.as_deref().map(Into::into) };
    Ok(match change.removed {
        false => InterestChange::Added(interest),
        true => InterestChange::Removed(interest),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_interest_change() {
        atoll_fuzz::check_text(&["a.*.>"], |pattern| {
            decode_change(&pb::InterestChange { pattern: pattern.into(), ..Default::default() })
        });
    }
}
