//! Bulk loading, for restores and the output of jobs.
//!
//! Loaded pairs get no history and no watch events. The shard looks as if they had been written
//! earlier and everything below its revision had been compacted, so a watcher that resumes from an
//! older revision is refused instead of missing changes.
//!
//! - **LOAD-1** A shard accepts loads of one revision only, and none after any other write.
//! - **LOAD-2** Later revisions and fencing tokens are above the revision of the load.

use std::collections::BTreeMap;

use atoll_api::load_op::NUMBER_MAX;
use atoll_api::pull_load::PullLoad;
use atoll_api::{
    KeyRange, KeyValue, LeaseReply, LoadData, LoadLeaseOp, LoadOp, PutOp, Record, Reply,
};
use atoll_base::{Code, Feature, Revision};
use bytes::Bytes;

use crate::apply::ApplyBatch;
use crate::keys;
use crate::lease::{LeaseTimes, attached_cost};
use crate::stop::{Stop, refuse};

impl ApplyBatch<'_> {
    pub(crate) fn load(&mut self, LoadOp { revision, data }: LoadOp) -> Result<Reply, Stop> {
        self.check_loadable(revision)?;
        // An earlier release refuses schedules of format 6, and keeps its rules.
        if !self.kv.counters.rules.has(Feature::DeferredMessages)
            && PullLoad::extension(&data).is_some_and(|it| it != Feature::StoredSchedules)
        {
            // The first step prepares the history, which a direct switch would leave out.
            self.require_rules(Feature::DatedChanges);
            self.require_rules(Feature::DeferredMessages);
        }
        let (_, streams, mut step) = self.tables();
        match data {
            LoadData::Pairs(pairs) => self.load_pairs(pairs, revision)?,
            LoadData::Stream { stream, options, first } => {
                streams.load_stream(&stream, options, first, &mut step)?;
            }
            LoadData::Messages { stream, messages } => {
                streams.load_messages(&stream, messages, &mut step)?;
            }
            LoadData::Consumers { stream, consumers } => {
                streams.load_consumers(&stream, consumers, &mut step)?;
            }
        }
        let (state, counters) = (&mut self.kv.state, &mut self.kv.counters);
        (state.revision, state.compacted, state.collected) = (revision, revision, (revision, 0));
        counters.fence = counters.fence.max(revision.0);
        // Gives restored streams new births, so that a reader of the original gets an error.
        counters.serial = counters.serial.max(revision.0);
        self.kv.forget_past();
        Ok(Reply::Compact { revision, compacted: revision })
    }

    /// Leases come after all pairs, because the end of one is a write (LOAD-1).
    pub(crate) fn load_lease(&mut self, op: LoadLeaseOp) -> Result<Reply, Stop> {
        let LoadLeaseOp { revision, id, ttl_ms, keys } = op;
        let is_whole = self.kv.scope.range == KeyRange::ALL;
        if self.kv.state.compacted != revision || !is_whole || self.intents.has_intents() {
            let shard = self.kv.scope.shard;
            let text = format!(
                "lease {id} refused: shard {shard} must be a whole keyspace that was loaded at \
                 revision {revision} and has no open transactions"
            );
            return refuse(Code::PreconditionFailed, text);
        }
        let mut lease = self.kv.leases.get(id).copied().unwrap_or_default();
        let mut records = BTreeMap::new();
        for key in keys {
            let lasting = self.kv.current(&key)?.filter(|found| found.expires_at().is_none());
            let found = lasting.map(|found| found.record);
            let loaded = found.filter(|it| it.lease.is_none() && it.mod_revision < revision);
            records.extend(loaded.map(|record| (key, record)));
        }
        lease.keys += records.len() as u64;
        lease.bytes += records.iter().map(|(key, it)| attached_cost(key, &it.value)).sum::<u64>();
        self.kv.check_lease_size(id, lease.keys, lease.bytes)?;
        if self.kv.leases.get(id).is_none() {
            (_, lease.ttl_ms) =
                self.grant_lease(Some(id), LeaseTimes { ttl_ms, lock_delay_ms: 0 })?;
        }
        for (key, record) in records {
            let record = Record { lease: Some(id), ..record };
            self.kv.attach(&key, None, Some(&record));
            self.put_loaded(key, &record);
        }
        Ok(Reply::Lease(LeaseReply::Granted { id, ttl_ms: lease.ttl_ms }))
    }

    fn put_loaded(&mut self, key: Bytes, record: &Record) {
        let bytes = self.kv.overlay.made(record.value.len() + 32, |out| record.encode(out));
        self.kv.overlay.put(self.kv.scope.current(), key, bytes);
    }

    /// LOAD-1.
    fn check_loadable(&mut self, revision: Revision) -> Result<(), Stop> {
        if !(2..=NUMBER_MAX).contains(&revision.0) {
            let text = format!("load refused: revision {revision} is not in 2 to {NUMBER_MAX}");
            return refuse(Code::InvalidArgument, text);
        }
        self.kv.flush_changes();
        let (scope, current) = (&self.kv.scope, self.kv.state.revision);
        let change = scope.records(&self.kv.overlay, keys::CHANGE..keys::CHANGE + 1).next();
        let is_used = change.transpose()?.is_some()
            || !self.kv.segments.list.is_empty()
            || self.kv.leases.iter().next().is_some()
            || self.kv.expiry.earliest().is_some()
            || self.intents.has_intents();
        if is_used || ![Revision(1), revision].contains(&current) {
            let text = format!(
                "load at revision {revision} refused: shard {} has had other writes and is at \
                 revision {current}",
                scope.shard
            );
            return refuse(Code::PreconditionFailed, text);
        }
        Ok(())
    }

    fn load_pairs(&mut self, pairs: Vec<KeyValue>, revision: Revision) -> Result<(), Stop> {
        for pair in &pairs {
            let (key, value) = (pair.key.clone(), pair.value.clone());
            self.kv.check_put(&PutOp { key, value, ..PutOp::default() })?;
            check_revisions(pair, revision)?;
        }
        for KeyValue { key, value, create_revision, mod_revision, version, .. } in pairs {
            let record = Record { mod_revision, create_revision, version, lease: None, value };
            self.put_loaded(key, &record);
        }
        Ok(())
    }
}

/// Refuses numbers that no sequence of puts before `revision` could have left.
fn check_revisions(pair: &KeyValue, revision: Revision) -> Result<(), Stop> {
    let KeyValue { create_revision: created, mod_revision: modified, version, .. } = *pair;
    let is_ordered = Revision(1) < created && created <= modified && modified < revision;
    if is_ordered && (1..=NUMBER_MAX).contains(&version) && (version == 1) == (created == modified)
    {
        return Ok(());
    }
    let text = format!(
        "load at revision {revision} refused: a key has create revision {created}, mod revision \
         {modified} and version {version}"
    );
    refuse(Code::InvalidArgument, text)
}
