//! Receives snapshots: chunks are fetched, staged, installed and persisted before Raft is notified.
//!
//! ```text
//! staging      chunks are pulled and staged (`staged`); the old state still serves
//! installing   the old state is deleted and the chunks are written, a part per turn
//! complete     the new state is in the engine, and durable with its next persist
//! ```
//!
//! A large snapshot is installed while it is fetched, so that most of it is written once. A marker in
//! the engine identifies a half-installed state after a crash. The installation then restarts from
//! the staged chunks if those are complete, and with another snapshot otherwise.
//!
//! * **CATCH-UP-4** A replica deletes its old state before it has all chunks only if the shard has
//!   another copy besides the leader's. If the only one were lost, a rescue would need the old state.

use atoll_api::KeyRange;
use atoll_base::{LogIndex, NodeId, Term, Time, checksum};
use atoll_raft::{Membership, Role};
use atoll_replica::{ChunkEnd, PeerBody, PeerMessage};
use atoll_state_machine::{Chunk, SnapshotWriter, StateMachine};
use atoll_storage::WriteBatch;

use super::sender::ANNOUNCE_AGAIN;
use super::staged as staged_snapshot;
use super::staged::StagedSnapshot;
use super::state::{Piece, SnapshotReceiver, Stage};
use crate::chunk_window::{EarlyChunks, PULL_INTERVAL};
use crate::knobs;
use crate::offload::TaskState;
use crate::records::{self, Held};
use crate::strict::replica::{Replica, ReplicaState};
use crate::turn::TurnContext;

impl Replica {
    /// Starts to fetch an offered snapshot, unless it is obsolete or a duplicate.
    pub(crate) fn start_incoming(
        &mut self,
        offer: (NodeId, LogIndex, Term, Membership),
        turn: &mut TurnContext,
    ) {
        let (from, index, term, membership) = offer;
        let is_for_witness = self.role_by(&membership, turn.config.node) == Role::Witness;
        if let Some(now) = &mut self.incoming {
            let Some(sender) = now.sender else { return };
            let is_here = (now.staged_snapshot.index, now.staged_snapshot.term) == (index, term);
            if sender == from && is_here {
                // The sender is alive, so its chunks are only slow.
                now.retries = 0;
                return;
            }
            let is_arriving =
                u64::from(now.retries) < now.received.div_ceil(knobs::chunks_per_retry());
            if sender != from && is_arriving && !turn.is_down(sender) && !is_for_witness {
                return;
            }
        }
        let core = self.group.core();
        let current = core.term();
        let may_be_stale = turn.now < self.lagging.ignores_offers_until && !core.is_damaged();
        // The leader repeats its offer, and the deletion would also hit the new state.
        if may_be_stale
            || !core.accepts_snapshot(index, term)
            || self.reshaping.discarding.is_some()
        {
            return;
        }
        tracing::info!(shard = self.shard().0, from = from.0, index = index.0, "fetching snapshot");
        self.drop_incoming(turn);
        let snapshot = StagedSnapshot { index, term, membership, chunks: 0 };
        let incoming = self.set_incoming(snapshot, Stage::Staging, turn);
        (incoming.sender, incoming.offered_in) = ((!is_for_witness).then_some(from), current);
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
    ) -> &mut SnapshotReceiver {
        let role = self.role_by(&staged_snapshot.membership, turn.config.node);
        self.incoming.insert(SnapshotReceiver {
            received: staged_snapshot.chunks,
            offered_in: staged_snapshot.term,
            staged_snapshot,
            is_for_witness: role == Role::Witness,
            wider: None,
            stage,
            early: EarlyChunks::new(),
            sender: None,
            pull_at: turn.now,
            retries: 0,
            is_spare_until: Time::ZERO,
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
        let Some(to) = incoming.sender else { return };
        incoming.pull_at = turn.now.after(PULL_INTERVAL);
        let StagedSnapshot { index, term, .. } = incoming.staged_snapshot;
        let body = PeerBody::SnapshotPull { index, term, chunk: incoming.received };
        let message = PeerMessage { shard: self.shard(), epoch: self.group.epoch(), body };
        turn.sink.send(to, message);
    }

    /// Asks for more chunks as soon as they can be written. Until then the pull is only repeated.
    fn pull_if_ready(&mut self, turn: &mut TurnContext) {
        let Some(incoming) = self.incoming.as_mut().filter(|it| !it.has_staged_work()) else {
            return;
        };
        match turn.flows.next_snapshot_step(turn.now) {
            None => self.pull(turn),
            Some(_) if turn.flows.is_paused(turn.now) => {}
            Some(at) => incoming.pull_at = incoming.pull_at.min(at),
        }
    }

    /// Continues the installation, retries a pull, or aborts.
    pub(crate) fn retry_incoming(&mut self, turn: &mut TurnContext) {
        let Some(incoming) = &mut self.incoming else { return };
        if incoming.has_staged_work() && incoming.install_at <= turn.now {
            incoming.install_at = turn.flows.next_snapshot_step(turn.now).unwrap_or(Time::ZERO);
            if !turn.flows.is_paused(turn.now)
                && let Err(reason) = self.install_some(turn)
            {
                return self.abandon_incoming(&reason, turn);
            }
            self.pull_if_ready(turn);
        }
        let Some(incoming) = &mut self.incoming else { return };
        if incoming.sender.is_none() || incoming.pull_at > turn.now {
            return;
        }
        atoll_base::cov_mark!("a snapshot chunk was asked for again");
        incoming.retries += 1;
        if incoming.retries > knobs::snapshot_retries_max() {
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
        let is_cleared = !matches!(incoming.stage, Stage::Staging);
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
        let (StagedSnapshot { index, term, .. }, next) =
            (&incoming.staged_snapshot, incoming.received);
        if incoming.sender != Some(from) || (*index, *term) != at || piece.chunk < next {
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
            let fetching = self.incoming.as_mut().filter(|it| it.sender.is_some());
            ready = fetching.and_then(|it| it.early.take(&it.received));
        }
        self.pull_if_ready(turn);
    }

    /// Installs the next chunk, or stages it if the installation has not come that far.
    fn keep(&mut self, piece: Piece, turn: &mut TurnContext) -> Result<(), String> {
        turn.catch_ups.on_received(piece.data.len(), turn.now);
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
        match &mut incoming.stage {
            Stage::Installing(writer) if writer.next_chunk() == piece.chunk => {
                batch = writer.install(&chunk).map_err(|e| e.to_string())?;
            }
            _ => {
                staged_snapshot::put_chunk(
                    &mut batch,
                    self.descriptor.shard,
                    piece.chunk,
                    piece.data,
                );
                incoming.staged_snapshot.chunks += 1;
            }
        }
        turn.engine.write(batch).map_err(|e| e.to_string())?;
        incoming.received += 1;
        incoming.sender.take_if(|_| piece.end == ChunkEnd::Last);
        let has_no_state =
            || matches!(StateMachine::is_stored(self.descriptor.shard, &*turn.engine), Ok(false));
        let is_large = incoming.received > knobs::large_snapshot_chunks();
        if matches!(incoming.stage, Stage::Staging)
            && (incoming.sender.is_none()
                || is_large && (turn.now < incoming.is_spare_until || has_no_state()))
        {
            return self.begin_install(turn);
        }
        Ok(())
    }

    /// Takes [`PeerBody::HasSpareCopy`] (CATCH-UP-4).
    pub(crate) fn on_spare_copy(&mut self, turn: &TurnContext) {
        if let Some(incoming) = &mut self.incoming {
            incoming.is_spare_until = turn.now.after(2 * turn.config.raft.election_timeout_min);
        }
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

    /// Invalidates the old state and starts the installation.
    fn begin_install(&mut self, turn: &mut TurnContext) -> Result<(), String> {
        let Some(incoming) = &self.incoming else { return Ok(()) };
        let (shard, index) = (self.descriptor.shard, incoming.staged_snapshot.index);
        if !self.group.core().accepts_snapshot(index, incoming.staged_snapshot.term) {
            atoll_base::cov_mark!("the log overtook a snapshot while it was fetched");
            return Err("the log has overtaken it".to_owned());
        }
        let (wider, staged) = (incoming.wider.clone(), incoming.staged_snapshot.clone());
        let is_fetched = incoming.sender.is_none();
        if let Some(range) = &wider {
            self.check_unclaimed(range, turn)?;
        }
        let range = wider.clone().unwrap_or_else(|| self.key_range());
        let mut writer = SnapshotWriter::new(shard, self.descriptor.keyspace, range);
        let mut batch = writer.begin();
        if is_fetched {
            staged_snapshot::put_whole(&mut batch, shard, &staged);
        }
        turn.engine.write(batch).map_err(|e| e.to_string())?;
        let reason = format!("snapshot up to entry {index} is being installed");
        self.give_up_state(ReplicaState::Rebuilding { reason });
        if let Some(incoming) = &mut self.incoming {
            incoming.stage = Stage::Installing(Box::new(writer));
        }
        if is_fetched || self.group.core().is_damaged() {
            self.step(atoll_raft::Input::InstallBegun, turn);
        } else {
            atoll_base::cov_mark!("a replica gave up its state while it fetched a snapshot");
            // It can't finish alone, so no leader may count on its state.
            self.reads.forget_age();
            self.step(atoll_raft::Input::StateLost, turn);
        }
        wider.map_or(Ok(()), |range| self.widen(range, turn))
    }

    /// Deletes part of the old state or, once it is deleted, installs some chunks.
    fn install_some(&mut self, turn: &mut TurnContext) -> Result<(), String> {
        let Some(incoming) = &mut self.incoming else { return Ok(()) };
        let Stage::Installing(writer) = &mut incoming.stage else { return Ok(()) };
        for _ in 0..knobs::clear_steps_per_turn() {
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
        while bytes < knobs::install_bytes_per_turn()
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
        match incoming.sender.is_none() && writer.next_chunk() == incoming.received {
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
        turn.engine.write(last).map_err(|e| e.to_string())?;
        self.task = turn.open_if_large(shard, self.descriptor.keyspace, self.key_range());
        Ok(())
    }

    /// Opens the new state and notifies Raft, once the installation is persisted.
    pub(crate) fn finish_incoming(&mut self, turn: &mut TurnContext) {
        let Some(incoming) = self.incoming.take_if(|it| it.is_complete()) else { return };
        let shard = self.descriptor.shard;
        let StagedSnapshot { index, term, membership, .. } = incoming.staged_snapshot;
        let opened = self.task.take().and_then(TaskState::into_opened);
        if incoming.is_for_witness {
            atoll_base::cov_mark!("a witness began");
            self.condition = ReplicaState::Witness;
            self.release_keys_as_witness(turn);
        } else {
            match self.open_installed(opened, index, turn) {
                Ok(state_machine) => {
                    self.watches.narrow(&self.held.range, turn);
                    self.watches.reset(state_machine.revision());
                    self.condition = ReplicaState::Serving(state_machine.into());
                }
                Err(reason) => return self.damaged(reason, turn),
            }
        }
        tracing::info!(shard = shard.0, index = index.0, "snapshot installed");
        atoll_base::cov_mark!("a snapshot was installed");
        self.is_uninitialized = false;
        if incoming.offered_in < self.group.core().term() {
            self.lagging.ignores_offers_until = turn.now.after(ANNOUNCE_AGAIN);
        }
        self.group.snapshot_installed(turn.now, index, term, membership, &mut turn.sink);
        self.jump_to(index);
        self.drain_output(turn);
        self.catalog_changed = shard == atoll_base::ShardId::SYSTEM;
    }

    /// Opens the state machine of the snapshot installed at `index`, unless a task has `opened` it.
    fn open_installed(
        &self,
        opened: Option<StateMachine>,
        index: LogIndex,
        turn: &TurnContext,
    ) -> Result<StateMachine, String> {
        let (shard, keyspace) = (self.descriptor.shard, self.descriptor.keyspace);
        let limits = turn.config.limits.state_machine.clone();
        let open = || StateMachine::open(shard, keyspace, self.key_range(), limits, &*turn.engine);
        let state_machine = opened
            .map_or_else(open, Ok)
            .map_err(|e| format!("installed snapshot can't be opened: {e}"))?;
        match state_machine.applied() {
            applied if applied == index => Ok(state_machine),
            applied => Err(format!("snapshot ends at {applied}, not {index}")),
        }
    }
}
