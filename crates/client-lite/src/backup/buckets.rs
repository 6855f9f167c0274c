//! Lets the revisions of JetStream's buckets and object stores continue far above the old ones, as
//! those of keys do. Clients may still know the revisions that were issued after the backup.

use std::collections::BTreeMap;

use atoll_api::pull_load::PullLoad;
use bytes::Bytes;

use crate::{LoadData, Revision};

/// Clients of JetStream give the streams of buckets and object stores these prefixes.
const PREFIXES: [&[u8]; 2] = [b"KV_", b"OBJ_"];

/// The buckets among the blocks that a restore has read so far.
#[derive(Default)]
pub(super) struct Buckets {
    /// The offset that follows each in the backup, once its block has been read.
    ends: BTreeMap<Bytes, Option<u64>>,
}

impl Buckets {
    /// Changes the next block of a backup so that buckets continue at `revision`.
    pub(super) fn continue_at(&mut self, revision: Revision, block: &mut LoadData) {
        match block {
            LoadData::Messages { stream, messages } => {
                let is_jetstream = matches!(PullLoad::of(messages), Some(Ok(PullLoad::Extras(_))));
                if is_jetstream && PREFIXES.iter().any(|prefix| stream.starts_with(prefix)) {
                    self.ends.insert(stream.clone(), None);
                }
            }
            // The second such block of a stream follows its messages, and sets its next offset.
            LoadData::Stream { stream, first, .. } => {
                if let Some(end) = self.ends.get_mut(stream) {
                    *end = Some(*first);
                    *first = revision.0.max(*first);
                }
            }
            // The consumers of an empty bucket would count the skipped offsets as lost messages.
            LoadData::Consumers { stream, consumers } => {
                let end = self.ends.get(stream).copied().flatten();
                for consumer in consumers.iter_mut().filter(|it| Some(it.cursor) == end) {
                    consumer.cursor = revision.0.max(consumer.cursor);
                }
            }
            LoadData::Pairs(_) => {}
        }
    }
}
