//! Looks for damaged values and tables, before a node rebuilds its engine (DAMAGE-7).
//!
//! It reads only the replicas that no other voter could rebuild. In a healthy cluster those are
//! the shards with one copy. An intact replica delays the rebuild only until it is read.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::time::Duration;

use atoll_base::{ShardId, Time};
use atoll_state_machine::snapshot::TreeSpan;
use atoll_storage::{Direction, Engine, EngineError};

use crate::knobs;
use crate::rebuild_source::{READ_RETRY_PAUSE, Source};
use crate::records::{RecordsError, borrowed, spans_by_shard};

/// All lanes wait while a page is read, so pages have pauses between them.
const PAGE_PAUSE: Duration = Duration::from_millis(2);
/// The fixed cost of a pair, so that a page of small pairs is bounded too.
const PAIR_BYTES: usize = 32;
/// A search that has not advanced for this long is dropped, since new damage may have appeared.
const IDLE_MAX: Duration = Duration::from_secs(60);

/// The parts of a node's replicas that are not known to be intact.
#[derive(Debug)]
pub(super) struct DamageSearch {
    replicas: BTreeMap<ShardId, SearchedReplica>,
    /// The earliest time for the next page.
    read_at: Time,
    advanced_at: Time,
}

#[derive(Debug)]
struct SearchedReplica {
    unread: Vec<TreeSpan>,
    /// As of the last turn of the shard's lane.
    source: Source,
    /// Its last page has failed in a table.
    has_damaged_table: bool,
}

impl DamageSearch {
    /// The first page waits, so that all lanes can name their sources before it.
    pub(super) fn new(engine: &dyn Engine, now: Time) -> Result<Self, RecordsError> {
        let replicas = spans_by_shard(engine)?
            .map(|(shard, unread)| {
                (
                    shard,
                    SearchedReplica { unread, source: Source::Missing, has_damaged_table: false },
                )
            })
            .collect();
        Ok(Self { replicas, read_at: now.after(READ_RETRY_PAUSE), advanced_at: now })
    }

    /// A search that waits at a table is kept, or the intact replicas would be read every minute.
    pub(super) fn is_outdated(&self, now: Time) -> bool {
        now.since(self.advanced_at) >= IDLE_MAX && !self.waits_for_source()
    }

    /// Whether a replica with a damaged table has no voter to rebuild it from.
    pub(super) fn waits_for_source(&self) -> bool {
        let mut damaged = self.replicas.values().filter(|it| it.has_damaged_table);
        damaged.any(|it| matches!(it.source, Source::Missing | Source::OnlyCopy))
    }

    pub(super) fn with_damaged_tables(&self) -> impl Iterator<Item = ShardId> {
        self.replicas.iter().filter(|(_, it)| it.has_damaged_table).map(|(shard, _)| *shard)
    }

    pub(super) fn shards(&self) -> impl Iterator<Item = ShardId> {
        self.replicas.keys().copied()
    }

    /// `source_of` returns `None` for the shards of other lanes.
    pub(super) fn update_sources(&mut self, source_of: impl Fn(ShardId) -> Option<Source>) {
        for (shard, replica) in &mut self.replicas {
            replica.source = source_of(*shard).unwrap_or(replica.source);
        }
    }

    /// Reads a page if one is due. Returns when to continue, or `None` if each replica has a source,
    /// is intact, or is known to have a damaged value. The engine reports that as a failed read.
    pub(super) fn advance(
        &mut self,
        engine: &dyn Engine,
        now: Time,
        is_damaged: impl Fn(ShardId) -> bool,
    ) -> Option<Time> {
        let mut replicas = self.replicas.iter_mut();
        let (_, replica) = replicas.find(|(shard, it)| it.may_be_lost() && !is_damaged(**shard))?;
        if now < self.read_at {
            return Some(self.read_at);
        }
        let read = replica.read_page(engine);
        replica.has_damaged_table = !matches!(read, Ok(()) | Err(EngineError::DamagedValue(_)));
        if read.is_ok() {
            self.advanced_at = now;
            self.read_at = now.after(PAGE_PAUSE);
        } else {
            self.read_at = now.after(READ_RETRY_PAUSE);
        }
        Some(self.read_at)
    }
}

impl SearchedReplica {
    fn may_be_lost(&self) -> bool {
        !self.unread.is_empty() && !matches!(self.source, Source::Ready | Source::None)
    }

    /// A damaged value stays unread, so the search goes on there once the value is repaired. That
    /// of an only copy is passed, as the rebuild passes it.
    fn read_page(&mut self, engine: &dyn Engine) -> Result<(), EngineError> {
        let view = engine.view();
        let mut bytes = 0;
        while let Some(span) = self.unread.last_mut() {
            let (tree, range) = borrowed(span);
            // A forward scan may be served from a cache, which a rebuild does not have.
            let pairs = view.scan(tree, range, Direction::Backward);
            let mut first_read = None;
            let mut result = Ok(());
            for pair in pairs {
                let pair = match self.source {
                    Source::OnlyCopy => pair.or_else(EngineError::into_placeholder),
                    _ => pair,
                };
                match pair {
                    Ok((key, value)) => {
                        bytes += key.len() + value.len() + PAIR_BYTES;
                        if result.is_ok() {
                            first_read = Some(key);
                        }
                    }
                    // The page goes on, so that its damaged values are fetched together.
                    Err(EngineError::DamagedValue(value)) => {
                        bytes += value.head.value_len;
                        result = Err(EngineError::DamagedValue(value));
                    }
                    Err(error) => return Err(error),
                }
                if bytes >= knobs::damage_page_bytes() {
                    break;
                }
            }
            // The scan may have had its blocks from a cache too.
            if result.is_ok() && bytes < knobs::damage_page_bytes() {
                engine.verify_blocks(tree, range)?;
                self.unread.pop();
                continue;
            }
            if let Some(key) = first_read {
                engine.verify_blocks(tree, (Bound::Included(&key), range.1))?;
                let (_, (_, end)) = span;
                *end = Bound::Excluded(key);
            }
            return result;
        }
        Ok(())
    }
}
