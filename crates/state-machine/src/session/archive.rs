//! The sessions that don't fit into memory, which the engine keeps until they expire (SESSION-6).
//!
//! They are grouped into a fixed number of buckets, so a split or a merge handles a bounded number of
//! records. A client's sessions are either all in memory or all in the archive.

use std::ops::Bound;
use std::time::Duration;

use atoll_api::{CommandId, Reply, TxnId, UserHash};
use atoll_base::codec::DecodeError;
use atoll_base::{ClientId, Code, Failure, Feature, Sequence, Timestamp, injected_bug};
use atoll_storage::{Engine, Tree};
use bytes::Bytes;

use super::SessionTable;
use super::bucket::{BUCKET_CLIENTS_MAX, BUCKETS, Bucket, bucket_of};
use super::replies::Session;
use crate::apply::ApplyBatch;
use crate::error::MachineError;
use crate::keys::{self, Scope};
use crate::knobs;
use crate::overlay::{Overlay, Reads};
use crate::shares::share_of;
use crate::state_machine::StateMachine;

/// How often a shard that archives sessions needs an [`Op::ExpireSessions`](atoll_api::Op::ExpireSessions).
pub const ARCHIVE_SWEEP_INTERVAL: Duration = Duration::from_secs(5);
/// The stored buckets that one such command visits. Its time decides where it begins.
const SWEPT_BUCKETS: u64 = 256;

impl StateMachine {
    /// Whether it has so many clients that it moves sessions from memory to the engine.
    #[must_use]
    pub fn archives_sessions(&self) -> bool {
        self.counters.rules.has(Feature::SessionArchive)
            && (self.sessions.has_unswept_buckets || self.sessions.is_half_full(&self.limits))
    }

    /// The reply to a command that was applied here, or in a shard that this one came from.
    ///
    /// # Errors
    /// When the archive of sessions can't be read.
    pub fn stored_reply(
        &self,
        engine: &dyn Engine,
        id: &CommandId,
        user: Option<&str>,
    ) -> Result<Option<Reply>, MachineError> {
        let user = user.map(UserHash::of);
        if let Some(sessions) = self.sessions.get(id.client) {
            return Ok(sessions.reply_to_retry(id, user));
        }
        let mut bucket = read_bucket(&self.scope, &Overlay::new(engine), bucket_of(id.client))?;
        Ok(bucket.take(id.client).map_err(malformed(&self.scope))?.reply_to_retry(id, user))
    }
}

impl ApplyBatch<'_> {
    /// Brings a client's sessions into memory, which must precede [`Self::admit`]. Returns the refusal
    /// of a new client whose bucket has `clients_max` sessions, or its user's share of them.
    pub(crate) fn load_session(
        &mut self,
        client: ClientId,
        clients_max: usize,
    ) -> Result<Option<Reply>, MachineError> {
        self.sessions.has_archive = self.has_archive();
        if self.has_session(client) || self.sessions.has_forgotten((client, self.session_owner())) {
            return Ok(None);
        }
        self.fetch_session(client, clients_max)
    }

    fn has_session(&self, client: ClientId) -> bool {
        self.sessions
            .get(client)
            .is_some_and(|it| it.of_sender(self.session_owner()).next().is_some())
    }

    fn fetch_session(
        &mut self,
        client: ClientId,
        clients_max: usize,
    ) -> Result<Option<Reply>, MachineError> {
        if !self.has_archive() || injected_bug!(ArchiveNotRead) {
            return Ok(None);
        }
        let bucket = self.unarchive(client)?;
        if self.has_session(client) {
            return Ok(None);
        }
        let share = bucket.share(self.session_owner(), clients_max as u64);
        // The total leaves out what a user has beyond a share, so it would never stop `root`.
        let uncounted = if self.kv.user.is_none() {
            share.of_user.saturating_sub(share_of(share.limit))
        } else {
            0
        };
        if share.of_all + uncounted >= share.limit {
            let text = format!(
                "shard {} can't remember another client: it has had too many within an hour, the \
                 limit is about 3 million; use one client id for all writes of a process",
                self.kv.scope.shard
            );
            return Ok(Some(Reply::Failed(Failure::new(Code::Overloaded, text))));
        }
        if let Some(user) = &self.kv.user
            && let Err(Failure { message, .. }) = share.check(1, user, self.kv.scope.shard)
        {
            // This refusal is not stored, so a retry may succeed.
            let text = format!("{message}; use one client id for all writes of a process");
            return Ok(Some(Reply::Failed(Failure::new(Code::Overloaded, text))));
        }
        Ok(None)
    }

    /// As [`Self::load_session`], before a transaction may be aborted. Locks wait for that, so it has
    /// room in a bucket that takes no new writer.
    pub(crate) fn load_session_for_outcome(
        &mut self,
        txn: TxnId,
    ) -> Result<Option<Reply>, MachineError> {
        self.sessions.has_archive = self.has_archive();
        let (id, clock) = ((txn.client, self.session_owner()), self.kv.state.clock);
        if !self.has_session(txn.client)
            && let Some(refusal) = self.fetch_session(txn.client, 8 * BUCKET_CLIENTS_MAX)?
        {
            return Ok(Some(refusal));
        }
        if self.has_archive() && self.sessions.has_forgotten(id) {
            // A late commit must still be refused when the record that its client is forgotten has gone.
            self.sessions.change(id, |session| {
                session.last_used = clock;
                session.acknowledge(Sequence(txn.sequence.0.saturating_add(1)));
            });
        }
        Ok(None)
    }

    /// Moves the least recently used sessions to the archive, at the end of an entry.
    pub(crate) fn archive_excess_sessions(&mut self, commands: usize) -> Result<(), MachineError> {
        // Replicas of a closed shard stop at different entries, and must be equal.
        if !self.has_archive() || self.kv.shape.is_closed {
            return Ok(());
        }
        // A commit adds the sessions of its attempt and of its request.
        let count = knobs::archived_per_entry() + 2 * commands;
        for (client, sessions) in self.sessions.take_excess(&self.kv.limits, count) {
            atoll_base::cov_mark!("a session was archived");
            for session in sessions.0 {
                let id = (client, session.owner);
                let archived = self.archive(client, session).map(|()| true);
                if !self.unless_lost(archived)? {
                    let next = &mut self.kv.state.forgotten_next;
                    self.sessions.note_forgotten(id, &self.kv.limits, next);
                }
            }
        }
        Ok(())
    }

    /// Drops the expired sessions of some buckets; returns how many.
    pub(crate) fn expire_archived_sessions(
        &mut self,
        unused_since: Timestamp,
    ) -> Result<u64, MachineError> {
        if !self.has_archive() {
            return Ok(0);
        }
        let swept = self.sweep(unused_since);
        self.unless_lost(swept)
    }

    /// Gives a new shard the archive.
    pub(crate) fn copy_archived_sessions(&mut self, child: &Scope) -> Result<(), MachineError> {
        for (number, record) in self.stored_buckets(&self.kv.scope, 0, BUCKETS)? {
            self.kv.overlay.put(Tree::Meta, child.bucket_key(number), record);
        }
        Ok(())
    }

    /// Adds the sessions of another shard, and its archive.
    pub(crate) fn absorb_sessions(
        &mut self,
        right: &Scope,
        table: SessionTable,
    ) -> Result<(), MachineError> {
        self.sessions.has_archive = self.has_archive();
        if self.has_archive() {
            for (number, record) in self.stored_buckets(right, 0, BUCKETS)? {
                let own = read_record(&self.kv.scope, &self.kv.overlay, number)?;
                let joined = Bucket::join(own, record).map_err(malformed(right))?;
                self.kv.overlay.put(Tree::Meta, self.kv.scope.bucket_key(number), joined);
                self.kv.overlay.delete(Tree::Meta, right.bucket_key(number));
            }
        }
        self.sessions.absorb(table, &self.kv.limits, &mut self.kv.state.forgotten_next);
        if self.has_archive() {
            for client in self.sessions.clients() {
                let record = read_record(&self.kv.scope, &self.kv.overlay, bucket_of(client))?;
                if record.is_some_and(|it| Bucket::may_have(&it, client)) {
                    self.unarchive(client)?;
                }
            }
        }
        Ok(())
    }

    pub(super) fn has_archive(&self) -> bool {
        self.kv.counters.rules.has(Feature::SessionArchive)
    }

    /// A shard's only copy goes on beside a damaged bucket. That bucket's clients are refused, since
    /// their sessions can't be looked up.
    fn unless_lost<T: Default>(&self, result: Result<T, MachineError>) -> Result<T, MachineError> {
        match result {
            Err(it) if it.is_table_damage() && self.kv.overlay.gives_up_damaged_values => {
                Ok(T::default())
            }
            other => other,
        }
    }

    fn archive(&mut self, client: ClientId, session: Session) -> Result<(), MachineError> {
        let mut bucket = read_bucket(&self.kv.scope, &self.kv.overlay, bucket_of(client))?;
        bucket.add(client, session).map_err(malformed(&self.kv.scope))?;
        self.write_bucket(bucket_of(client), &bucket);
        Ok(())
    }

    /// Returns the sessions that stay in the client's bucket.
    fn unarchive(&mut self, client: ClientId) -> Result<Bucket, MachineError> {
        let mut bucket = read_bucket(&self.kv.scope, &self.kv.overlay, bucket_of(client))?;
        let sessions = bucket.take(client).map_err(malformed(&self.kv.scope))?;
        if !sessions.0.is_empty() {
            atoll_base::cov_mark!("a session came back from the archive");
            self.sessions.add(client, sessions);
            self.write_bucket(bucket_of(client), &bucket);
        }
        Ok(bucket)
    }

    fn sweep(&mut self, unused_since: Timestamp) -> Result<u64, MachineError> {
        let step = unused_since.0 / ARCHIVE_SWEEP_INTERVAL.as_millis() as u64;
        let (first, mut count) = (step * SWEPT_BUCKETS % BUCKETS, 0);
        let buckets = self.stored_buckets(&self.kv.scope, first, SWEPT_BUCKETS)?;
        self.sessions.has_unswept_buckets = buckets.len() as u64 == SWEPT_BUCKETS;
        for (number, record) in buckets {
            let mut bucket = Bucket::decode(record.clone()).map_err(malformed(&self.kv.scope))?;
            let expired = bucket.expire(unused_since, self.kv.state.clock);
            for id in expired.map_err(malformed(&self.kv.scope))? {
                // After a burst of clients, more would only displace each other.
                if count < self.kv.limits.clients_max {
                    let next = &mut self.kv.state.forgotten_next;
                    self.sessions.note_forgotten(id, &self.kv.limits, next);
                }
                count += 1;
            }
            if bucket.encode().is_none_or(|it| it != record) {
                self.write_bucket(number, &bucket);
            }
        }
        Ok(count)
    }

    /// At most `count` buckets with their numbers, from `first` on and then from the beginning.
    fn stored_buckets(
        &self,
        scope: &Scope,
        first: u64,
        count: u64,
    ) -> Result<Vec<(u64, Bytes)>, MachineError> {
        let key = |number| Bytes::from(scope.bucket_key(number));
        let spans = [first..BUCKETS, 0..first].into_iter().filter(|it| !it.is_empty());
        let spans: Vec<_> = spans
            .map(|it| (Bound::Included(key(it.start)), Bound::Excluded(key(it.end))))
            .collect();
        let pairs = spans.iter().flat_map(|span| scope.scan(&self.kv.overlay, Tree::Meta, span));
        let numbered = pairs.take(count as usize).map(|pair| {
            let (key, record) = pair?;
            let bad_key = || scope.inconsistent("an archive key has no number".to_owned());
            Ok((keys::parse_number_key(&key).ok_or_else(bad_key)?, record))
        });
        numbered.collect()
    }

    fn write_bucket(&mut self, number: u64, bucket: &Bucket) {
        self.kv.overlay.set(Tree::Meta, self.kv.scope.bucket_key(number), bucket.encode());
    }
}

fn read_bucket(scope: &Scope, overlay: &Overlay<'_>, number: u64) -> Result<Bucket, MachineError> {
    let record = read_record(scope, overlay, number)?;
    record.map_or(Ok(Bucket::default()), Bucket::decode).map_err(malformed(scope))
}

fn read_record(
    scope: &Scope,
    overlay: &Overlay<'_>,
    number: u64,
) -> Result<Option<Bytes>, MachineError> {
    overlay.get(Tree::Meta, &scope.bucket_key(number)).map_err(|e| scope.engine(e))
}

fn malformed(scope: &Scope) -> impl FnOnce(DecodeError) -> MachineError {
    move |error| scope.record("archived sessions", error)
}
