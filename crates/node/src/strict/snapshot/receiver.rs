//! Receives snapshots: chunks are fetched, staged, installed and persisted before Raft is notified.
//!
//! ```text
//! fetching     chunks are pulled and staged (`staged_snapshot`); the old state still serves
//! installing   the old state is deleted and the chunks are written, a part per turn
//! complete     the new state is in the engine, and durable with its next persist
//! ```
//!
//! The old state is deleted only after all chunks are staged, so a sender's failure costs only
//! another fetch. A marker in the engine identifies a half-installed state after a crash; the
//! installation then restarts from the staged chunks.

use atoll_base::{LogIndex, NodeId, Term, Time, checksum};
use atoll_raft::{Membership, Role};
use atoll_replica::{ChunkEnd, PeerBody, PeerMessage};
use atoll_state_machine::{Chunk, KeyRange, SnapshotWriter, StateMachine};
use atoll_storage::WriteBatch;

use super::staged as staged_snapshot;
use super::staged::StagedSnapshot;
use super::state::{Piece, SnapshotReceiver, Stage};
use crate::chunk_window::EarlyChunks;
use crate::records::{self, Held};
use crate::strict::replica::{Replica, ReplicaState};
use crate::turn::TurnContext;

/// Pulls without a chunk or an offer before the snapshot is aborted.
const RETRIES_MAX: u32 = 20;

/// Batches of old state deleted per turn, of about a thousand keys each.
const CLEAR_STEPS_PER_TURN: usize = 4;
/// Soft limit on the bytes installed per turn.
const INSTALL_BYTES_PER_TURN: usize = 1 << 20;

impl Replica {
    /// Starts to fetch an offered snapshot, unless it is obsolete or a duplicate.
    pub(crate) fn start_incoming(
        &mut self,
        offer: (NodeId, LogIndex, Term, Membership),
        turn: &mut TurnContext,
    ) {
        let (from, index, term, membership) = offer;
        if let Some(now) = &mut self.incoming {
            let is_here = (now.staged_snapshot.index, now.staged_snapshot.term) == (index, term);
            match now.stage {
                // Another sender may use different chunk boundaries for the same state.
                Stage::Fetching(sender) if sender != from || !is_here => {}
                // The sender is alive, so its chunks are only slow.
                Stage::Fetching(_) => {
                    now.retries = 0;
                    return;
                }
                _ => return,
            }
        }
        // The leader repeats its offer, and the deletion would also hit the new state.
        if !self.group.core().accepts_snapshot(index, term) || self.reshaping.discarding.is_some() {
            return;
        }
        tracing::info!(shard = self.shard().0, from = from.0, index = index.0, "fetching snapshot");
        self.drop_incoming(turn);
        let snapshot = StagedSnapshot { index, term, membership, chunks: 0 };
        let incoming = self.set_incoming(snapshot, Stage::Fetching(from), turn);
        if !incoming.is_for_witness {
            self.pull(turn);
        } else if let Err(reason) = self.begin_install(turn) {
            self.abandon_incoming(&reason, turn);
        }
    }

    /// Resumes the installation of a fully staged snapshot after a restart.
    pub(crate) fn resume_incoming(&mut self, staged_snapshot: StagedSnapshot, turn: &TurnContext) {
        atoll_base::cov_mark!("a staged snapshot is installed after a restart");
        let mut writer = SnapshotWriter::new(self.shard(), self.held.keyspace, self.key_range());
        // The engine already has the marker. Deletion and installation start over.
        drop(writer.begin());
        self.set_incoming(staged_snapshot, Stage::Installing(Box::new(writer)), turn);
    }

    fn set_incoming(
        &mut self,
        staged_snapshot: StagedSnapshot,
        stage: Stage,
        turn: &TurnContext,
    ) -> &SnapshotReceiver {
        let role = self.role_by(&staged_snapshot.membership, turn.config.node);
        self.incoming.insert(SnapshotReceiver {
            staged_snapshot,
            is_for_witness: role == Role::Witness,
            wider: None,
            stage,
            early: EarlyChunks::new(),
            asked_at: turn.now,
            retries: 0,
            install_at: Time::ZERO,
        })
    }

    /// Discards the incoming snapshot and its staged chunks.
    pub(crate) fn drop_incoming(&mut self, turn: &TurnContext) {
        let Some(incoming) = self.incoming.take() else { return };
        let shard = self.descriptor.shard;
        let mut batch = WriteBatch::new();
        staged_snapshot::remove(&mut batch, shard, incoming.staged_snapshot.chunks);
        if let Err(error) = turn.engine.write(batch) {
            // The chunks are overwritten, or deleted at the next start.
            tracing::warn!(shard = shard.0, %error, "staged snapshot can't be deleted");
        }
    }

    fn pull(&mut self, turn: &mut TurnContext) {
        let Some(incoming) = &mut self.incoming else { return };
        let Stage::Fetching(to) = incoming.stage else { return };
        incoming.asked_at = turn.now;
        let StagedSnapshot { index, term, chunks: chunk, .. } = incoming.staged_snapshot;
        let body = PeerBody::SnapshotPull { index, term, chunk };
        let message = PeerMessage { shard: self.shard(), epoch: self.group.epoch(), body };
        turn.sink.send(to, message);
    }

    /// Continues the installation, retries a pull, or aborts.
    pub(crate) fn retry_incoming(&mut self, turn: &mut TurnContext) {
        let Some(incoming) = &mut self.incoming else { return };
        if let Stage::Installing(_) = incoming.stage {
            if incoming.install_at > turn.now {
                return;
            }
            incoming.install_at = turn.flows.next_snapshot_step(turn.now).unwrap_or(Time::ZERO);
            if !turn.flows.is_paused(turn.now)
                && let Err(reason) = self.install_some(turn)
            {
                self.abandon_incoming(&reason, turn);
            }
            return;
        }
        if incoming.retry_at() > turn.now {
            return;
        }
        atoll_base::cov_mark!("a snapshot chunk was asked for again");
        incoming.retries += 1;
        if incoming.retries > RETRIES_MAX {
            atoll_base::cov_mark!("a snapshot was given up because its sender is silent");
            self.abandon_incoming("its sender does not answer", turn);
        } else {
            self.pull(turn);
        }
    }

    fn abandon_incoming(&mut self, reason: &str, turn: &mut TurnContext) {
        let Some(incoming) = &self.incoming else { return };
        let (shard, index) = (self.descriptor.shard, incoming.staged_snapshot.index);
        tracing::warn!(shard = shard.0, index = index.0, reason, "snapshot aborted");
        let is_cleared = !matches!(incoming.stage, Stage::Fetching(_));
        self.drop_incoming(turn);
        if is_cleared {
            self.state_lost(format!("snapshot install ended early: {reason}"), turn);
        }
    }

    pub(crate) fn on_snapshot_chunk(
        &mut self,
        from: NodeId,
        at: (LogIndex, Term),
        piece: Piece,
        turn: &mut TurnContext,
    ) {
        let Some(incoming) = &mut self.incoming else { return };
        let Stage::Fetching(sender) = incoming.stage else { return };
        let StagedSnapshot { index, term, chunks: next, .. } = incoming.staged_snapshot;
        if (sender, index, term) != (from, at.0, at.1) || piece.chunk < next {
            return;
        }
        if piece.end == ChunkEnd::Gone {
            if piece.chunk == next {
                atoll_base::cov_mark!("a snapshot's sender no longer had it");
                self.abandon_incoming("its sender no longer has it", turn);
            }
            return;
        }
        if checksum::crc32c(&piece.data) != piece.crc32c {
            tracing::warn!(shard = self.shard().0, chunk = piece.chunk, "chunk checksum mismatch");
            return;
        }
        incoming.retries = 0;
        if piece.chunk > next {
            let (number, bytes) = (piece.chunk, piece.data.len());
            return incoming.early.keep(number, piece, bytes);
        }
        let mut ready = Some(piece);
        while let Some(piece) = ready {
            if let Err(reason) = self.keep(piece, turn) {
                return self.abandon_incoming(&reason, turn);
            }
            let fetching =
                self.incoming.as_mut().filter(|it| matches!(it.stage, Stage::Fetching(_)));
            ready = fetching.and_then(|it| it.early.take(&it.staged_snapshot.chunks));
        }
        // Otherwise the pull is sent when it is due to be repeated.
        if turn.flows.next_snapshot_step(turn.now).is_none() {
            self.pull(turn);
        }
    }

    /// Stages a chunk. The last one starts the installation.
    fn keep(&mut self, piece: Piece, turn: &mut TurnContext) -> Result<(), String> {
        // Reject an undecodable chunk while the old state is still intact.
        let chunk = Chunk::decode(&piece.data).map_err(|e| e.to_string())?;
        if let Some(head) = chunk.head()
            && !self.held.range.includes(&head.range)
        {
            self.check_unclaimed(&head.range, turn)?;
            if let Some(incoming) = &mut self.incoming {
                incoming.wider = Some(head.range.clone());
            }
        }
        let Some(incoming) = &mut self.incoming else { return Ok(()) };
        let mut batch = WriteBatch::new();
        staged_snapshot::put_chunk(&mut batch, self.descriptor.shard, piece.chunk, piece.data);
        turn.engine.write(batch).map_err(|e| e.to_string())?;
        incoming.staged_snapshot.chunks += 1;
        if piece.end == ChunkEnd::Last {
            return self.begin_install(turn);
        }
        Ok(())
    }

    /// Refuses a snapshot with keys that another shard of this node holds (SHARD-1).
    fn check_unclaimed(&mut self, range: &KeyRange, turn: &TurnContext) -> Result<(), String> {
        let wanted = Held { range: range.clone(), ..self.held };
        let holder = records::holder(turn.engine.as_ref(), self.shard(), &wanted);
        let Some(holder) = holder.map_err(|e| e.to_string())? else { return Ok(()) };
        atoll_base::cov_mark!("a snapshot waited for its keys");
        self.reshaping.wanted = Some(wanted.range);
        Err(format!("shard {holder} still holds some of its keys on this node"))
    }

    /// Extends the replica to the snapshot's range, after the old state was invalidated.
    fn widen(&mut self, range: KeyRange, turn: &mut TurnContext) -> Result<(), String> {
        atoll_base::cov_mark!("a snapshot widened a replica");
        // Another lane may claim them at the same time: each writes first and then checks again.
        let before = self.key_range();
        self.record_range(range.clone(), turn)?;
        if let Err(reason) = self.check_unclaimed(&range, turn) {
            self.record_range(before, turn)?;
            turn.described.push(self.descriptor.clone());
            return Err(reason);
        }
        Ok(())
    }

    /// Writes the range to the engine at once, so that other lanes see it.
    pub(crate) fn record_range(
        &mut self,
        range: KeyRange,
        turn: &mut TurnContext,
    ) -> Result<(), String> {
        self.held.range = range;
        let mut batch = WriteBatch::new();
        records::put_held(&mut batch, self.shard(), &self.held);
        // The turn's batch is written later and may contain the old range.
        records::put_held(&mut turn.applied, self.shard(), &self.held);
        turn.engine.write(batch).map_err(|e| e.to_string())
    }

    /// Invalidates the old state and starts the installation. All chunks must be staged; a witness
    /// needs none.
    fn begin_install(&mut self, turn: &mut TurnContext) -> Result<(), String> {
        let Some(incoming) = &self.incoming else { return Ok(()) };
        let (shard, index) = (self.descriptor.shard, incoming.staged_snapshot.index);
        if !self.group.core().accepts_snapshot(index, incoming.staged_snapshot.term) {
            atoll_base::cov_mark!("the log overtook a snapshot while it was fetched");
            return Err("the log has overtaken it".to_owned());
        }
        let (wider, staged) = (incoming.wider.clone(), incoming.staged_snapshot.clone());
        if let Some(range) = &wider {
            self.check_unclaimed(range, turn)?;
        }
        let range = wider.clone().unwrap_or_else(|| self.key_range());
        let mut writer = SnapshotWriter::new(shard, self.descriptor.keyspace, range);
        let mut batch = writer.begin();
        staged_snapshot::put_whole(&mut batch, shard, &staged);
        turn.engine.write(batch).map_err(|e| e.to_string())?;
        let reason = format!("snapshot up to entry {index} is being installed");
        self.condition = ReplicaState::Rebuilding { reason };
        if let Some(incoming) = &mut self.incoming {
            incoming.stage = Stage::Installing(Box::new(writer));
        }
        self.step(atoll_raft::Input::InstallBegun, turn);
        wider.map_or(Ok(()), |range| self.widen(range, turn))
    }

    /// Deletes part of the old state or, once it is deleted, installs some chunks.
    fn install_some(&mut self, turn: &mut TurnContext) -> Result<(), String> {
        let Some(incoming) = &mut self.incoming else { return Ok(()) };
        let Stage::Installing(writer) = &mut incoming.stage else { return Ok(()) };
        for _ in 0..CLEAR_STEPS_PER_TURN {
            match writer.clear(turn.engine.as_ref()).map_err(|e| e.to_string())? {
                Some(batch) => turn.engine.write(batch).map_err(|e| e.to_string())?,
                None => return self.install_chunks(turn),
            }
        }
        Ok(())
    }

    fn install_chunks(&mut self, turn: &mut TurnContext) -> Result<(), String> {
        let Some(incoming) = &mut self.incoming else { return Ok(()) };
        let Stage::Installing(writer) = &mut incoming.stage else { return Ok(()) };
        let shard = self.descriptor.shard;
        let mut bytes = 0;
        while bytes < INSTALL_BYTES_PER_TURN
            && writer.next_chunk() < incoming.staged_snapshot.chunks
        {
            let number = writer.next_chunk();
            let data = staged_snapshot::chunk(turn.engine.as_ref(), shard, number);
            let data = data.map_err(|e| e.to_string())?;
            let data = data.ok_or_else(|| format!("chunk {number} is not staged"))?;
            bytes += data.len();
            let chunk = Chunk::decode(&data).map_err(|e| e.to_string())?;
            let batch = writer.install(&chunk).map_err(|e| e.to_string())?;
            turn.engine.write(batch).map_err(|e| e.to_string())?;
        }
        match writer.next_chunk() == incoming.staged_snapshot.chunks {
            true => self.end_install(turn),
            false => Ok(()),
        }
    }

    /// Completes the new state and updates the replica's records in the same batch.
    fn end_install(&mut self, turn: &mut TurnContext) -> Result<(), String> {
        let Some(incoming) = &mut self.incoming else { return Ok(()) };
        let stage = std::mem::replace(&mut incoming.stage, Stage::Complete);
        let Stage::Installing(writer) = stage else { return Ok(()) };
        let (shard, staged_snapshot) = (self.descriptor.shard, &incoming.staged_snapshot);
        let (index, term) = (staged_snapshot.index, staged_snapshot.term);
        let range = writer.range().clone();
        let mut last = match incoming.is_for_witness {
            true => writer.finish_empty(),
            false => writer.finish().map_err(|e| e.to_string())?,
        };
        records::put_membership(&mut last, shard, &staged_snapshot.membership.encode());
        match incoming.is_for_witness {
            true => records::put_witness(&mut last, shard, index, term),
            false => records::remove_witness(&mut last, shard),
        }
        records::put_installed(&mut last, shard, index, term);
        if self.held.range != range {
            self.held.range = range;
            records::put_held(&mut last, shard, &self.held);
            records::put_held(&mut turn.applied, shard, &self.held);
        }
        // Other replicas may be waiting for these keys, or for a split in the snapshot.
        turn.described.push(self.descriptor.clone());
        staged_snapshot::remove(&mut last, shard, staged_snapshot.chunks);
        turn.engine.write(last).map_err(|e| e.to_string())
    }

    /// Opens the new state and notifies Raft, once the installation is persisted.
    pub(crate) fn finish_incoming(&mut self, turn: &mut TurnContext) {
        let Some(incoming) = self.incoming.take_if(|it| it.is_complete()) else { return };
        let shard = self.descriptor.shard;
        let StagedSnapshot { index, term, membership, .. } = incoming.staged_snapshot;
        if incoming.is_for_witness {
            atoll_base::cov_mark!("a witness began");
            self.condition = ReplicaState::Witness;
            self.release_keys_as_witness(turn);
        } else {
            match self.open_installed(index, turn) {
                Ok(state_machine) => {
                    self.watches.narrow(&self.held.range, turn);
                    self.watches.reset(state_machine.revision());
                    self.condition = ReplicaState::Serving(Box::new(state_machine));
                }
                Err(reason) => return self.damaged(reason, turn),
            }
        }
        tracing::info!(shard = shard.0, index = index.0, "snapshot installed");
        atoll_base::cov_mark!("a snapshot was installed");
        self.is_uninitialized = false;
        self.group.snapshot_installed(turn.now, index, term, membership, &mut turn.sink);
        self.jump_to(index);
        self.drain_output(turn);
        self.catalog_changed = shard == atoll_base::ShardId::SYSTEM;
    }

    /// Opens the state machine of the snapshot installed at `index`.
    fn open_installed(&self, index: LogIndex, turn: &TurnContext) -> Result<StateMachine, String> {
        let (shard, keyspace) = (self.descriptor.shard, self.descriptor.keyspace);
        let limits = turn.config.limits.state_machine.clone();
        let state_machine =
            StateMachine::open(shard, keyspace, self.key_range(), limits, turn.engine.as_ref())
                .map_err(|e| format!("installed snapshot can't be opened: {e}"))?;
        match state_machine.applied() {
            applied if applied == index => Ok(state_machine),
            applied => Err(format!("snapshot ends at {applied}, not {index}")),
        }
    }
}
