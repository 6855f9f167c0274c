//! The recent events of a shard, shared by all its watchers.

use std::collections::VecDeque;

use atoll_api::{Event, EventKind};
use atoll_base::Revision;
use bytes::{Bytes, BytesMut};

use crate::knobs;

/// Whether any watcher requests previous values.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Previous {
    Wanted,
    Unwanted,
}

/// Whole revisions, oldest first.
#[derive(Debug)]
pub(super) struct EventRing {
    events: VecDeque<Event>,
    bytes: u64,
    /// The ring has all events from this revision on.
    first: Revision,
    /// Events from this revision on include their previous values.
    previous_from: Revision,
}

/// Allocates room for the copies of the first events, as many as fit into one block.
pub(super) fn shared_block(events: &[Event]) -> BytesMut {
    let mut total = 0;
    for bytes in events.iter().map(copied_bytes) {
        if total + bytes > knobs::ring_block_bytes_max() {
            break;
        }
        total += bytes;
    }
    BytesMut::with_capacity(total)
}

/// The bytes that [`unshare`] copies.
fn copied_bytes(event: &Event) -> usize {
    match &event.kind {
        EventKind::Put(record) if record.value.len() <= knobs::ring_copied_bytes_max() => {
            event.key.len() + record.value.len()
        }
        _ => event.key.len(),
    }
}

/// Copies the key and a small value, which would keep a whole log entry or block in memory.
fn unshare(event: &mut Event, block: &mut BytesMut) {
    let bytes = copied_bytes(event);
    let value = match &mut event.kind {
        EventKind::Put(record) if record.value.len() <= knobs::ring_copied_bytes_max() => {
            &mut record.value
        }
        _ => &mut Bytes::new(),
    };
    let mut both = if bytes <= block.capacity() {
        let rest = block.split_off(bytes);
        std::mem::replace(block, rest)
    } else {
        BytesMut::with_capacity(bytes)
    };
    both.extend_from_slice(&event.key);
    both.extend_from_slice(value);
    *value = both.freeze();
    event.key = value.split_to(event.key.len());
}

/// The memory of an event: its slot and the bytes that it references.
fn cost(event: &Event) -> u64 {
    size_of::<Event>() as u64 + event.cost()
}

impl EventRing {
    pub(super) fn new(first: Revision) -> Self {
        Self { events: VecDeque::new(), bytes: 0, first, previous_from: first }
    }

    /// The ring has all events from this revision on.
    pub(super) fn first(&self) -> Revision {
        self.first
    }

    /// The ring has all events, with previous values, from this revision on.
    pub(super) fn first_with_previous(&self) -> Revision {
        self.first.max(self.previous_from)
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Adds an event; revisions must not decrease. Keeps the previous value only if it is wanted,
    /// since that takes a copy. The key and the value are copied into `block` if it has room.
    pub(super) fn push(&mut self, mut event: Event, previous: Previous, block: &mut BytesMut) {
        match (&mut event.previous, previous) {
            (None, _) => {}
            // Copy the value, or it would pin the engine's whole buffer.
            (Some(record), Previous::Wanted) => {
                record.value = Bytes::copy_from_slice(&record.value);
            }
            (before, Previous::Unwanted) => {
                *before = None;
                self.previous_from = event.revision.next();
            }
        }
        unshare(&mut event, block);
        self.bytes += cost(&event);
        self.events.push_back(event);
    }

    /// Drops the oldest revisions, if necessary all, until at most `bytes_max` are left.
    pub(super) fn shrink(&mut self, bytes_max: u64) {
        while self.bytes > bytes_max {
            let Some(oldest) = self.events.front() else { break };
            let revision = oldest.revision;
            while let Some(event) = self.events.front().filter(|e| e.revision == revision) {
                self.bytes -= cost(event);
                self.events.pop_front();
            }
            self.first = revision.next();
        }
        let needed = 2 * self.events.len().max(knobs::ring_capacity_min());
        if self.events.capacity() > 2 * needed {
            self.events.shrink_to(needed);
        }
    }

    /// The events from `revision` on.
    pub(super) fn from(&self, revision: Revision) -> impl Iterator<Item = &Event> {
        let at = self.events.partition_point(|event| event.revision < revision);
        self.events.range(at..)
    }
}

#[cfg(test)]
mod tests {
    use atoll_api::Record;

    use super::*;

    #[test]
    fn events_keep_no_buffer_in_memory() {
        let (mut ring, buffer) = (EventRing::new(Revision(1)), Bytes::from(b"key=value".to_vec()));
        let record = || Record {
            mod_revision: Revision(1),
            create_revision: Revision(1),
            version: 1,
            lease: None,
            value: buffer.slice(4..),
        };
        let events = || {
            [EventKind::Put(record()), EventKind::Delete].map(|kind| {
                let (key, previous) = (buffer.slice(..3), Some(record()));
                Event { revision: Revision(1), key, kind, previous }
            })
        };
        // Only the first event has room in the block.
        let mut block = shared_block(&events()[..1]);
        events().into_iter().for_each(|event| ring.push(event, Previous::Wanted, &mut block));
        assert!(ring.from(Revision(1)).eq(&events()));
        assert!(buffer.is_unique());
    }

    #[test]
    fn events_share_a_block_of_limited_size() {
        let event = |n: u8| {
            let key = Bytes::from(vec![n; 1000]);
            Event { revision: Revision(1), key, kind: EventKind::Delete, previous: None }
        };
        let events: Vec<Event> = (0..100).map(event).collect();
        let mut ring = EventRing::new(Revision(1));
        let mut block = shared_block(&events);
        assert_eq!(block.capacity(), 65_000);
        for event in &events {
            ring.push(event.clone(), Previous::Unwanted, &mut block);
        }
        assert_eq!(block.capacity(), 0);
        assert!(ring.from(Revision(1)).eq(&events));
    }

    #[test]
    fn event_ring_shrinks_when_nearly_empty() {
        let mut ring = EventRing::new(Revision(1));
        for n in 1..=10_000 {
            let key = Bytes::from_static(b"key");
            let event =
                Event { revision: Revision(n), key, kind: EventKind::Delete, previous: None };
            ring.push(event, Previous::Unwanted, &mut BytesMut::new());
            ring.shrink(1 << 20);
        }
        let (bytes, space) = (ring.bytes(), ring.events.capacity() * size_of::<Event>());
        assert!((1 << 19..=1 << 20).contains(&bytes), "{bytes} bytes");
        assert!(space <= 2 << 20, "{space} bytes of capacity");
        ring.shrink(0);
        assert_eq!((ring.bytes(), ring.first()), (0, Revision(10_001)));
        assert!(
            ring.events.capacity() <= 4 * knobs::ring_capacity_min(),
            "{} places",
            ring.events.capacity()
        );
    }
}
