//! The observations of all clients, for the final checks.

use std::collections::BTreeMap;
use std::rc::Rc;

use atoll_api::{KeyEnd, KeyValue, Write};
use atoll_base::{Code, Failure, NodeId, Revision, ShardId};
use atoll_cluster::{Catalog, Descriptor, LeaderlessOp, RequestBody};
use atoll_state_machine::knobs;

use crate::check::Violation;
use crate::check::bank::Bank;
use crate::check::holding::Holding;
use crate::check::order::ObservedRevision;
use crate::check::progress::Progress;
use crate::check::reads::Row;
use crate::check::true_time::TrueTime;
use crate::history::{History, KeyNumber, Stamp, Value};
use crate::shell::Shell;
use crate::value::{ACCOUNTS_FROM, GUARDED_FROM, decode_key, decode_value};

/// Shards that keep at least so many sessions in memory forget none in a run.
const MANY_CLIENTS: u64 = 1000;

/// All client observations, and the first violation found during the run.
#[derive(Default)]
pub(crate) struct Record {
    /// The catalog as the controller read it last. The operator and clients that route by key use it.
    pub(crate) catalog: Rc<Catalog>,
    /// The operator has written the catalog since.
    pub(crate) is_catalog_stale: bool,
    /// The children of the splits that the controller finishes in this step, and its catalog.
    pub(crate) finished_splits: Vec<(Descriptor, Rc<Catalog>)>,
    /// The faults are over and all shards serve: clients start no new work.
    pub(crate) is_closing: bool,
    /// Only the lasting fault is left: the operator starts nothing new.
    pub(crate) is_degraded: bool,
    /// After the faults, a round of the balancer found nothing to do.
    pub(crate) is_balanced: bool,
    /// The balancer makes no rounds.
    pub(crate) is_balancer_paused: bool,
    /// The node that lost its log or engine, until the leaderless shard is healthy again.
    pub(crate) rebuilt: Option<NodeId>,
    /// The replica that the controller was last to retire, in a run in which such members return.
    pub(crate) unretired: Option<(ShardId, NodeId)>,
    /// The id of the last operation that the operator has sent.
    pub(crate) submitted: Option<u64>,
    /// Whether all nodes knew of the newest format at the last inspection.
    pub(crate) has_upgraded_nodes: bool,
    pub(crate) history: History,
    pub(crate) observations: Vec<ObservedRevision>,
    pub(crate) rows: Vec<Row>,
    pub(crate) scans: u64,
    /// Calls that the history does not keep, and how many of them were answered.
    pub(crate) others: (u64, u64),
    pub(crate) violation: Option<Violation>,
    /// The final scan of each shard: its revision and pairs.
    pub(crate) closed: BTreeMap<ShardId, (Revision, Vec<Pair>)>,
    /// The history of the lock holders.
    pub(crate) holding: Holding,
    /// What the users of the keyspace that splits and merges wait for.
    pub(crate) progress: Progress,
    /// What has happened to the clocks, and what clients have found by the true time.
    pub(crate) time: TrueTime,
    last_value: Value,
}

/// A key-value pair of the workload as it was read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pair {
    pub(crate) key: KeyNumber,
    pub(crate) value: Value,
    pub(crate) amount: u64,
    pub(crate) revision: Revision,
    pub(crate) version: u64,
}

impl Pair {
    /// True for an account of the shard's bank.
    pub(crate) fn is_account(&self) -> bool {
        (ACCOUNTS_FROM..GUARDED_FROM).contains(&self.key.0)
    }
}

impl Record {
    /// Whether an operation is running or about to be recorded.
    pub(crate) fn is_operating(&self) -> bool {
        let records = self.catalog.balance();
        records.running().next().is_some()
            || self.submitted.is_some_and(|id| records.operation(id).is_none())
    }

    /// Reserves two unique values and returns the first.
    pub(crate) fn next_value(&mut self) -> Value {
        self.last_value += 2;
        self.last_value
    }

    pub(crate) fn report(&mut self, checker: &'static str, what: String) {
        self.violation.get_or_insert(Violation::new(checker, what));
    }

    pub(crate) fn note(&mut self, result: Result<(), Violation>) {
        if let Err(violation) = result {
            self.violation.get_or_insert(violation);
        }
    }

    /// Reports a failure that no fault and no change of the cluster explains.
    pub(crate) fn check_failure(&mut self, failure: &Failure) {
        use Code::{Internal, PermissionDenied, TooLarge, Unauthenticated, Unsupported};
        if let Internal | TooLarge | Unsupported | Unauthenticated | PermissionDenied = failure.code
        {
            self.report("answers", format!("a valid request has failed: {failure:?}"));
        }
    }

    /// As [`Self::check_failure`], for a request that may be too large.
    pub(crate) fn check_failure_of(&mut self, request: &RequestBody, failure: &Failure) {
        if failure.code == Code::TooLarge && has_long_delete_beside_other_writes(request) {
            // Allowed by docs/design/leaderless.md: "A delete beyond any of these sizes must be the
            // only write of its request"
            return atoll_base::cov_mark!("exempt: a long delete beside other writes was refused");
        }
        self.check_failure(failure);
    }

    /// Reports a `SessionExpired`, unless the shard had a reason to forget the reply.
    pub(super) fn check_forgotten(&mut self, failure: &Failure, shell: &Shell) {
        if is_reply_lost(failure) {
            return;
        }
        let keeps_few = shell.settings.1.state_machine.clients_max < MANY_CLIENTS;
        if keeps_few || self.time.has_jumped() {
            // Allowed by docs/design/state-machine.md: "A shard keeps a session for each client
            // that has written within the last hour"
            return atoll_base::cov_mark!("exempt: a shard forgot a session");
        }
        self.report("answers", format!("a shard has forgotten a session in use: {failure}"));
    }

    /// Decodes a pair, and reports a violation if it is corrupt.
    pub(crate) fn pair(&mut self, shard: ShardId, kv: &KeyValue) -> Option<Pair> {
        let key = decode_key(shard, &kv.key);
        let value = decode_value(&kv.value);
        let (Some(key), Some((value, amount))) = (key, value) else {
            self.report("integrity", format!("shard {shard} returned a corrupt pair: {kv:?}"));
            return None;
        };
        Some(Pair { key, value, amount, revision: kv.mod_revision, version: kv.version })
    }

    /// Records a read of one key, and returns its value.
    pub(crate) fn read(
        &mut self,
        (shard, key): (ShardId, KeyNumber),
        revision: Revision,
        kv: Option<KeyValue>,
    ) -> Option<Value> {
        let value = kv.and_then(|kv| self.pair(shard, &kv)).map(|pair| pair.value);
        self.rows.push(Row { shard, key, revision, value });
        value
    }

    /// A whole scan of a shard, read at `revision` by calls between two stamps.
    pub(crate) fn scan(
        &mut self,
        shard: ShardId,
        (called, revision): (Stamp, Revision),
        pairs: &[Pair],
        bank: Bank,
    ) {
        let answered = self.history.stamp();
        self.scans += 1;
        self.observations.push(ObservedRevision { shard, called, answered, revision });
        for pair in pairs {
            let (key, value) = (pair.key, Some(pair.value));
            self.rows.push(Row { shard, key, revision, value });
        }
        let accounts = pairs.iter().filter(|pair| pair.is_account());
        let accounts: Vec<_> = accounts.map(|pair| (pair.key, pair.amount)).collect();
        // All accounts are made by one transaction: before it there is none.
        if !accounts.is_empty() {
            self.note(bank.check(&accounts));
        }
    }
}

/// Whether a repeated command has failed because its shard had no room for the first reply. Only a
/// tiny knob lets the few clients of a run fill a bucket of the archive.
pub(super) fn is_reply_lost(failure: &Failure) -> bool {
    let is_lost = failure.code == Code::SessionExpired && knobs::bucket_bytes_max() < 1 << 10;
    if is_lost {
        // Allowed by docs/design/state-machine.md: "its large sessions lose replies, and then its
        // oldest ones"
        atoll_base::cov_mark!("exempt: a full bucket of the archive lost a reply");
    }
    is_lost
}

/// Only tiny knobs make a delete of the workload's few counters and sets long.
fn has_long_delete_beside_other_writes(request: &RequestBody) -> bool {
    let RequestBody::Leaderless(request) = request else { return false };
    let LeaderlessOp::Write(writes) = request.op.plain() else { return false };
    let is_range_delete = |it: &Write| matches!(it, Write::Delete { end: KeyEnd::ToEnd, .. });
    let long_bytes = knobs::delete_update_bytes_max().min(knobs::delete_skipped_bytes_max());
    long_bytes < 1 << 10 && writes.len() > 1 && writes.iter().any(is_range_delete)
}
