//! Decides when a node that has met damaged values restarts to rebuild their replicas.
//!
//! A rebuild discards each replica with a damaged value, unless that is the only copy of its shard.
//!
//! * **DAMAGE-7** The node restarts only while other voters can rebuild all those replicas. Until
//!   then they keep their other values.

use std::collections::BTreeMap;

use atoll_base::{Code, Retry, ShardId, injected_bug};

use crate::lane::Lane;
use crate::output::Output;
use crate::rebuild_source::{READ_RETRY_PAUSE, Source};
use crate::records;

/// The shards of a node in which a read has met a damaged value. All lanes share it.
#[derive(Default, Debug)]
pub struct DamagedShards {
    /// With the first damage in each, and its source as of the last turn of its lane.
    shards: BTreeMap<ShardId, (String, Source)>,
}

impl DamagedShards {
    /// Call this after each turn, before its output leaves. Returns the damage if the node must
    /// restart and rebuild its engine now. While it waits, clients are told to repeat what has failed.
    pub fn after_turn(&mut self, lane: &Lane, output: &mut Output) -> Option<String> {
        let engine = &*lane.turn.engine;
        for value in engine.take_failed_reads() {
            if let Ok(Some(shard)) = records::shard_of_key(engine, value.tree, &value.key) {
                self.shards.entry(shard).or_insert((value.reason, Source::Missing));
            }
        }
        self.shards.retain(|shard, (_, source)| {
            *source = lane.source_of(*shard).unwrap_or(*source);
            *source != Source::None
        });
        let (_, (reason, _)) = self.shards.first_key_value()?;
        let failures = output.answers.iter_mut().filter_map(|it| it.body.as_mut().err());
        for failure in failures.filter(|it| it.code == Code::Damaged) {
            failure.retry = Retry::After(READ_RETRY_PAUSE);
        }
        let is_safe = self.shards.values().all(|(_, source)| *source == Source::Ready);
        (is_safe && !injected_bug!(DamagedValueNotFetched))
            .then(|| format!("a value is damaged: {reason}"))
    }
}

impl Lane {
    /// `None` if the shard belongs to another lane.
    fn source_of(&self, shard: ShardId) -> Option<Source> {
        self.owns(shard).then(|| match self.replicas.get(&shard) {
            Some(replica) => replica.rebuild_source(&self.turn),
            None => self.leaderless.rebuild_source(shard, &self.turn),
        })
    }
}
