//! A lane's side of a check ([`atoll_cluster::scrub`]). Every step reads at most a page and responds
//! at once.

use std::time::Duration;

use atoll_api::{BatchWriter, KeyRange};
use atoll_base::{Code, Failure, ShardId, injected_bug};
use atoll_cluster::Protocol;
use atoll_cluster::scrub::{ScrubPosition, ScrubRequest, ScrubResponse};
use atoll_state_machine::{StateMachine, VersionStore};
use atoll_storage::engine::Verified;

use crate::error_text::text_of;
use crate::knobs;
use crate::lane::Lane;
use crate::records;
use crate::scrubs::{ReplicaHash, unreadable};
use crate::strict::replica::Replica;
use crate::turn::TurnContext;

/// A check without a request for this long is dropped, because its view pins old data.
const IDLE_MAX: Duration = Duration::from_secs(30);

impl Lane {
    pub(crate) fn scrub(
        &mut self,
        shard: ShardId,
        request: ScrubRequest,
    ) -> Result<ScrubResponse, Failure> {
        let is_leaderless = self.leaderless.is_here(shard);
        match request {
            ScrubRequest::Begin(id) => {
                self.turn.scrubs.replicas.remove(&id);
                check_count(self.turn.scrubs.replicas.len())?;
                let hash = match is_leaderless {
                    true => self.leaderless.begin_hash(shard, &self.turn),
                    false => self.replicas.get(&shard).and_then(|it| it.begin_hash(&self.turn)),
                };
                let hash = hash.ok_or_else(no_state)?;
                let at = hash.at.clone();
                self.turn.scrubs.replicas.insert(id, (self.turn.now.after(IDLE_MAX), hash));
                Ok(ScrubResponse::At(at))
            }
            ScrubRequest::Mark => self.guarded(shard, Replica::mark).ok_or_else(no_state)?,
            ScrubRequest::Read(id, at) => self.read_replica(shard, id, &at),
            ScrubRequest::Rebuild(_) if is_leaderless => {
                self.leaderless.begin_rebuild(shard, &mut self.turn).ok_or_else(no_state)
            }
            ScrubRequest::Rebuild(range) => {
                self.guarded(shard, |it, turn| it.rebuild(&range, turn)).ok_or_else(no_state)?
            }
            ScrubRequest::Usage
            | ScrubRequest::UsageAndTraffic
            | ScrubRequest::UsageAndQueueNames => {
                let mut usage = self.usage();
                usage.traffic = (request == ScrubRequest::UsageAndTraffic).then(Vec::new);
                let queues = &mut self.reporting.queues;
                let engine = self.turn.engine.as_ref();
                queues.observe(self.replicas.values(), engine, self.turn.now, self.turn.wall);
                usage.queue_problems = match request {
                    ScrubRequest::UsageAndQueueNames => queues.problems().to_vec(),
                    _ => queues.problems_without_names(),
                };
                Ok(ScrubResponse::Usage(Box::new(usage)))
            }
            ScrubRequest::VerifyFiles(id) => self.verify_files(id),
            ScrubRequest::DamagedValue(number) => self.name_damaged_value(number as usize),
            ScrubRequest::ReplaceEngine => {
                self.turn.scrubs.replace_engine = self.turn.scrubs.damaged_file.clone();
                Ok(ScrubResponse::Done)
            }
        }
    }

    fn read_replica(
        &mut self,
        shard: ShardId,
        id: u64,
        at: &ScrubPosition,
    ) -> Result<ScrubResponse, Failure> {
        let found = self.turn.scrubs.replicas.remove(&id).filter(|(_, hash)| hash.shard == shard);
        let (_, mut hash) = found.ok_or_else(missed)?;
        if injected_bug!(ScrubIgnoresMarker) {
            hash.at.index = at.index;
        }
        if hash.at != *at {
            let can_reach = match self.replicas.get(&shard) {
                Some(replica) => replica.applied < at.index,
                None => self.leaderless.advance_hash(shard, &mut hash, &at.updates).is_some(),
            };
            if !can_reach {
                return Err(missed()); // SCRUB-1
            }
        }
        let bytes = if hash.at == *at { hash.read_page()? } else { 0 };
        if bytes == 0 && hash.at == *at {
            return Ok(ScrubResponse::Hash(hash.sum, hash.range));
        }
        self.turn.scrubs.replicas.insert(id, (self.turn.now.after(IDLE_MAX), hash));
        Ok(ScrubResponse::Pending(bytes))
    }

    fn verify_files(&mut self, id: u64) -> Result<ScrubResponse, Failure> {
        let scrubs = &mut self.turn.scrubs;
        let begun = scrubs.files.remove(&id);
        check_count(scrubs.files.len())?;
        let mut files = begun.map_or_else(|| self.turn.engine.verify_files(), |(_, files)| files);
        let response = match files.next().transpose().map_err(|error| unreadable(&error))? {
            None => return Ok(ScrubResponse::Done),
            Some(Verified::Read(bytes)) => ScrubResponse::Pending(bytes),
            Some(Verified::Damaged(tree, file)) => {
                tracing::error!(file, "a file of the engine is damaged");
                scrubs.damaged_file = Some(file.clone());
                ScrubResponse::Damaged(file, tree.keyspace())
            }
        };
        scrubs.files.insert(id, (self.turn.now.after(IDLE_MAX), files));
        Ok(response)
    }

    fn name_damaged_value(&self, number: usize) -> Result<ScrubResponse, Failure> {
        let engine = &*self.turn.engine;
        let Some(value) = engine.damaged_values().into_iter().nth(number) else {
            return Ok(ScrubResponse::Done);
        };
        let keyspace = value.tree.keyspace();
        let descriptors = records::descriptors(engine)
            .map_err(|error| Failure::new(Code::Internal, text_of(&error)))?;
        let mut of_keyspace = descriptors.iter().filter(|it| Some(it.keyspace) == keyspace);
        let name = match of_keyspace.any(|it| it.protocol == Protocol::Leaderless) {
            true => VersionStore::name_of_row(&value.key),
            false => StateMachine::name_of_record(value.tree, &value.key),
        };
        Ok(ScrubResponse::Damaged(format!("{name} ({})", value.reason), keyspace))
    }

    /// Takes the views at markers, and drops idle checks. Called after the turn's engine write.
    pub(crate) fn serve_scrubs(&mut self) {
        if self.turn.scrubs.files.is_empty() && self.turn.scrubs.replicas.is_empty() {
            return;
        }
        let now = self.turn.now;
        self.turn.scrubs.files.retain(|_, (expires, _)| now < *expires);
        let mut hashes = std::mem::take(&mut self.turn.scrubs.replicas);
        hashes.retain(|_, (expires, hash)| {
            let marked =
                self.replicas.get(&hash.shard).filter(|it| Some(it.applied) == hash.marker);
            if let Some(new) = marked.and_then(|replica| replica.begin_hash(&self.turn)) {
                *hash = new;
            }
            now < *expires
        });
        self.turn.scrubs.replicas = hashes;
    }
}

impl Replica {
    fn begin_hash(&self, turn: &TurnContext) -> Option<ReplicaHash> {
        let at = ScrubPosition { index: self.state_machine()?.applied(), ..Default::default() };
        let spans = StateMachine::spans(self.shard(), self.held.keyspace, self.key_range());
        Some(ReplicaHash::new(&self.descriptor, self.key_range(), at, spans, turn))
    }

    fn mark(&mut self, turn: &mut TurnContext) -> Result<ScrubResponse, Failure> {
        self.state_machine().map_or(Ok(()), StateMachine::check_open)?;
        let (_, index) = self.propose(vec![BatchWriter::new(turn.wall).finish()], turn)?;
        Ok(ScrubResponse::At(ScrubPosition { index, ..Default::default() }))
    }

    /// Stops serving and requests a snapshot. The old state stays on disk until all of that is
    /// staged, and the log is kept (SCRUB-3).
    fn rebuild(
        &mut self,
        range: &KeyRange,
        turn: &mut TurnContext,
    ) -> Result<ScrubResponse, Failure> {
        if self.state_machine().is_none() || self.incoming.is_some() {
            return Err(no_state());
        }
        if self.held.range != *range || self.descriptor.merge.is_some() {
            return Err(Failure::new(Code::StaleEpoch, "it is being split or merged"));
        }
        let core = self.group.core();
        let can_lead = |node| core.membership().can_lead(node) && !core.is_out_of_sync(node);
        if !core.membership().nodes().into_iter().any(|it| it != core.id() && can_lead(it)) {
            return Err(Failure::new(Code::PreconditionFailed, "no other replica can lead"));
        }
        self.watches.end_all(turn);
        self.wake_peers(turn);
        self.size = None;
        self.state_lost("its state differs from that of the other replicas".to_owned(), turn);
        Ok(ScrubResponse::Done)
    }
}

fn check_count(running: usize) -> Result<(), Failure> {
    let refuse =
        || Failure::new(Code::Overloaded, format!("{running} checks are running, the limit"));
    (running < knobs::scrubs_max()).ok_or_else(refuse)
}

fn no_state() -> Failure {
    Failure::new(Code::NotLeader, "the replica is missing or is being rebuilt")
}

fn missed() -> Failure {
    Failure::new(Code::Conflict, "the replica has no read view at the position of the others")
}
