//! Replays the logs of one node's strict replicas, through their splits and merges.

use std::collections::{BTreeMap, BTreeSet};

use atoll_api::{AbsorbOp, KeyRange, Op};
use atoll_base::{Entry, KeyspaceId, LogIndex, Role, ShardId};
use atoll_cluster::Descriptor;
use atoll_state_machine::{
    Applied, Chunk, MachineError, MachineLimits, SnapshotWriter, StateMachine,
};
use atoll_storage::Engine;

use super::{Cause, NodeData, OfflineCluster, Stored};
use crate::error_text::text_of;
use crate::records;
use crate::strict::damage::op_at;
use crate::strict::snapshot::staged as staged_snapshot;
use crate::strict::state::is_blank;

/// The replicas of a node that are not absorbed.
struct Replay<'a> {
    data: &'a NodeData,
    waiting: BTreeMap<ShardId, StateMachine>,
    done: BTreeMap<ShardId, StateMachine>,
    failed: BTreeMap<ShardId, Cause>,
    lost: Vec<String>,
}

impl OfflineCluster {
    pub(super) fn add_strict(&mut self, descriptors: Vec<Descriptor>, data: &NodeData) {
        let (waiting, done, failed) = Default::default();
        let mut replay = Replay { data, waiting, done, failed, lost: Vec::new() };
        for descriptor in descriptors {
            match open_replica(&descriptor, &*data.engine) {
                Ok(opened) => replay.waiting.extend(opened.map(|it| (descriptor.shard, it))),
                Err(cause) => drop(replay.failed.insert(descriptor.shard, cause)),
            }
        }
        replay.run();
        self.lost_writes.append(&mut replay.lost);
        for (shard, cause) in &replay.failed {
            self.warn(*shard, data.node, cause);
        }
        // A replica without entries waits for its first snapshot.
        for (shard, state) in
            replay.done.into_iter().filter(|(_, it)| it.applied() > LogIndex::ZERO)
        {
            if !replay.failed.contains_key(&shard) {
                self.complete.entry(shard).or_default().push(data.node);
            }
            self.keep_newer(Stored { state, engine: data.engine.clone() });
        }
    }
}

impl Replay<'_> {
    /// Always continues the replica with the highest keys, so that a shard is at the end of its log
    /// before its left neighbor absorbs it.
    fn run(&mut self) {
        while let Some(next) = self.waiting.values().max_by_key(|it| &it.key_range().start) {
            let (shard, keyspace, range) =
                (next.shard(), next.keyspace(), next.key_range().clone());
            let Some(mut state) = self.waiting.remove(&shard) else { break };
            let before = state.applied();
            match self.step(&mut state) {
                Ok(()) if state.applied() > before => drop(self.waiting.insert(shard, state)),
                Ok(()) => drop(self.done.insert(shard, state)),
                Err(cause) => {
                    // The engine has the state before the batch that failed.
                    let reopened = open(shard, keyspace, range, &*self.data.engine);
                    self.done.extend(reopened.ok().map(|state| (shard, state)));
                    self.failed.insert(shard, cause);
                }
            }
        }
    }

    /// Applies the next entries, if there are any. An entry that absorbs a shard is applied alone.
    fn step(&mut self, state: &mut StateMachine) -> Result<(), Cause> {
        let (shard, applied, engine) = (state.shard(), state.applied(), &*self.data.engine);
        let logged = self.data.log_of(shard).and_then(|log| log.term(applied));
        if logged.is_some_and(|term| term != state.applied_term()) {
            // A snapshot has replaced this log.
            return Ok(());
        }
        let mut entries = self.data.entries_after(shard, applied)?;
        let is_alone = |entry| is_blank(entry) || AbsorbOp::of_entry(entry).is_some();
        entries.truncate(entries.iter().position(is_alone).map_or(usize::MAX, |at| at.max(1)));
        let absorbed =
            entries.first().and_then(AbsorbOp::of_entry).filter(|op| state.would_absorb(op));
        let mut end = state.key_range().end.clone();
        for split in apply(state, &entries, engine, &mut self.lost)?.splits {
            let range = KeyRange { start: split.op.key.clone(), end: end.replace(split.op.key) };
            self.waiting
                .insert(split.op.child, open(split.op.child, state.keyspace(), range, engine)?);
        }
        if let Some(op) = absorbed {
            self.done.remove(&op.right);
        }
        Ok(())
    }
}

/// Applies entries and writes their batch. An only copy leaves out the commands that need a damaged
/// table or value, and adds a line to `lost` for each.
pub(super) fn apply(
    state: &mut StateMachine,
    entries: &[Entry],
    engine: &dyn Engine,
    lost: &mut Vec<String>,
) -> Result<Applied, Cause> {
    let shard = state.shard();
    let described = records::descriptor(engine, shard)?;
    let members = described.iter().flat_map(|it| &it.members);
    let is_only_copy = members.filter(|it| it.role != Role::Witness).count() == 1;
    let mut commands = BTreeSet::new();
    let mut own_work = BTreeSet::new();
    loop {
        let mut batch = state.begin(engine);
        if is_only_copy {
            batch.give_up_damaged_values();
            batch.give_up_commands(&commands);
            own_work.iter().for_each(|work| batch.skip_work(*work, LogIndex::ZERO));
        }
        let result = entries.iter().try_for_each(|entry| {
            if is_only_copy {
                batch.mark_replayed(entry.index);
            }
            let mut replies = Vec::new();
            batch.apply(entry, &mut replies).map_err(|error| (entry, replies.len(), error))
        });
        let Err((entry, place, error)) = result else {
            let mut applied = batch.finish()?;
            engine.write(std::mem::take(&mut applied.writes))?;
            return Ok(applied);
        };
        if !is_only_copy || !error.is_damage() {
            return Err(error.into());
        }
        // Later entries rely on the range that a split or merge has left.
        let keeps_range =
            op_at(entry, place).is_some_and(|op| !matches!(op, Op::Split(_) | Op::Merge(_)));
        match batch.into_failed_work() {
            Some(work) if own_work.insert(work) => {}
            None if keeps_range && commands.insert((entry.index, place)) => {
                let (index, cause) = (entry.index, text_of(&error));
                lost.push(format!(
                    "a write in entry {index}, and those that depend on it: {cause}"
                ));
            }
            _ => return Err(error.into()),
        }
        *state = open(shard, state.keyspace(), state.key_range().clone(), engine)?;
    }
}

fn open(
    shard: ShardId,
    keyspace: KeyspaceId,
    range: KeyRange,
    engine: &dyn Engine,
) -> Result<StateMachine, MachineError> {
    StateMachine::open(shard, keyspace, range, MachineLimits::default(), engine)
}

/// Returns `None` for a witness. Completes the installation of a snapshot.
fn open_replica(
    descriptor: &Descriptor,
    engine: &dyn Engine,
) -> Result<Option<StateMachine>, Cause> {
    let Descriptor { shard, keyspace, .. } = *descriptor;
    if records::witness(engine, shard)?.is_some() {
        return Ok(None);
    }
    let range = records::held(engine, shard)?.map_or_else(|| descriptor.range(), |held| held.range);
    let staged = match (
        open(shard, keyspace, range.clone(), engine),
        staged_snapshot::whole(engine, shard)?,
    ) {
        (Err(MachineError::SnapshotUnfinished { .. }), Some(staged)) => staged,
        (opened, _) => return Ok(Some(opened?)),
    };
    let mut writer = SnapshotWriter::new(shard, keyspace, range);
    engine.write(writer.begin())?;
    while let Some(batch) = writer.clear(engine)? {
        engine.write(batch)?;
    }
    for number in 0..staged.chunks {
        let chunk =
            staged_snapshot::chunk(engine, shard, number)?.ok_or("its snapshot lacks a chunk")?;
        engine.write(writer.install(&Chunk::decode(&chunk)?)?)?;
    }
    let range = writer.range().clone();
    engine.write(writer.finish()?)?;
    Ok(Some(open(shard, keyspace, range, engine)?))
}
