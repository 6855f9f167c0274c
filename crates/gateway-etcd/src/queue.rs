//! The queue of locks and elections. It has the key layout of etcd's client libraries, so their
//! locks and those of the Lock service exclude each other.
//!
//! To acquire N, a client creates the key `N/LEASE` under its lease. The keys below `N/` form the
//! queue in creation order, and the oldest is the holder. A client acquires only at a revision at
//! which its key exists and is the oldest. A lease's end deletes its key in the same revision, so
//! that waiter gets an error, never the lock (known failure T27). The transaction that creates the
//! key also detects an empty queue; otherwise the client waits in `super::lock_queues`.

use atoll_api::{
    Compare, CompareTarget, DeleteOp, KeyEnd, KeyValue, Op, PutOp, RangePage, RangeQuery, Relation,
    Reply, TxnOp, TxnResult, TxnStep,
};
use atoll_base::{LeaseId, Revision};
use atoll_cluster::{Consistency, RequestBody, ResponseBody};
use atoll_gateway::etcd::refusal::{refused, unexpected};
use atoll_runtime::spawn::{Scope, spawn};
use bytes::Bytes;
use tonic::Status;

use super::CallContext;
use super::lock_queues::{self, WaitResult, prefix};

/// An entry in a queue. Dropping it without `keep` deletes its key.
pub(super) struct QueueEntry {
    call: std::sync::Arc<CallContext>,
    pub(super) key: Bytes,
    /// The revision that created the key.
    pub(super) created: Revision,
    /// The revision at which it was the only entry, if known.
    alone_at: Option<Revision>,
    is_kept: bool,
}

fn key_of(name: &[u8], lease: LeaseId) -> Bytes {
    [&prefix(name), format!("{:x}", lease.0).as_bytes()].concat().into()
}

/// Reads all keys of a queue.
fn query_of(name: &[u8]) -> RangeQuery {
    let start = prefix(name);
    RangeQuery::new(start.clone(), KeyEnd::of_prefix(&start))
}

/// Compares `key`'s create revision with `created`; 0 means that the key does not exist.
pub(super) fn created_at(key: &Bytes, created: Revision) -> Compare {
    Compare {
        key: key.clone(),
        end: KeyEnd::Single,
        target: CompareTarget::Create(created),
        relation: Relation::Equal,
    }
}

pub(super) fn set(key: Bytes, value: Bytes, lease: Option<LeaseId>) -> TxnStep {
    TxnStep::Put(PutOp { key, value, lease, ..PutOp::default() })
}

impl CallContext {
    /// The keys of a queue, in the order of their keys, at one revision.
    pub(super) async fn queue(&self, name: &[u8]) -> Result<(Revision, Vec<KeyValue>), Status> {
        let mut query = query_of(name);
        let mut all: Vec<KeyValue> = Vec::new();
        loop {
            let consistency = Consistency::Linearizable;
            let body = RequestBody::Range { query: query.clone(), consistency, user: None };
            let answer = self.ask(body).await.map_err(|f| refused(&f))?;
            let ResponseBody::Range { page, .. } = answer else {
                return Err(unexpected("a range"));
            };
            let RangePage { kvs, more, revision, .. } = page;
            all.extend(kvs);
            match more {
                None => return Ok((revision, all)),
                Some(next) => (query.start, query.at) = (next, Some(revision)),
            }
        }
    }
}

impl QueueEntry {
    /// Joins the queue `name`, or finds the lease's existing entry. Also returns the key's value.
    pub(super) async fn take(
        call: std::sync::Arc<CallContext>,
        name: &[u8],
        lease: LeaseId,
        value: Bytes,
    ) -> Result<(Self, Bytes), Status> {
        let key = key_of(name, lease);
        let put = set(key.clone(), value.clone(), Some(lease));
        let own = RangeQuery::new(key.clone(), KeyEnd::Single);
        let (mut then, mut otherwise) = (vec![put], vec![TxnStep::Range(own)]);
        if !call.lock_queues.is_followed(name) {
            let all = RangeQuery { limit: Some(2), keys_only: true, ..query_of(name) };
            then.push(TxnStep::Range(all.clone()));
            otherwise.push(TxnStep::Range(all));
        }
        let txn = TxnOp { compares: vec![created_at(&key, Revision::ZERO)], then, otherwise };
        let Reply::Txn { revision, succeeded, results } = call.apply(Op::Txn(txn)).await? else {
            return Err(unexpected("a transaction"));
        };
        let mut results = results.into_iter();
        let found = match (succeeded, results.next()) {
            (true, _) => None,
            (false, Some(TxnResult::Range(page))) => page.kvs.into_iter().next(),
            (false, _) => return Err(unexpected("a transaction")),
        };
        let is_alone =
            matches!(results.next(), Some(TxnResult::Range(page)) if page.kvs.len() == 1);
        let (created, value) = match found {
            Some(kv) => (kv.create_revision, kv.value),
            None => (revision, value),
        };
        let alone_at = is_alone.then_some(revision);
        Ok((Self { call, key, created, alone_at, is_kept: false }, value))
    }

    /// Waits until the entry is the oldest, and returns that revision.
    pub(super) async fn wait(&self, name: &Bytes) -> Result<Revision, Status> {
        if let Some(revision) = self.alone_at {
            return Ok(revision);
        }
        match lock_queues::wait_result(&self.call, name, (self.created, self.key.clone())).await? {
            WaitResult::First(revision) => Ok(revision.max(self.created)),
            WaitResult::Gone => Err(Status::unknown("etcdserver: session is expired")),
        }
    }

    /// Consumes the entry without deleting its key.
    pub(super) fn keep(mut self) -> (Bytes, Revision) {
        self.is_kept = true;
        (self.key.clone(), self.created)
    }
}

impl Drop for QueueEntry {
    fn drop(&mut self) {
        if self.is_kept {
            return;
        }
        // The waiter cancelled. If this delete fails, the key expires with its lease.
        let (call, key, created) = (self.call.clone(), self.key.clone(), self.created);
        spawn(Scope::Isolated, async move {
            let txn = TxnOp {
                compares: vec![created_at(&key, created)],
                then: vec![TxnStep::Delete(DeleteOp { key, end: KeyEnd::Single, prev_kv: false })],
                otherwise: Vec::new(),
            };
            let _ = call.apply(Op::Txn(txn)).await;
        });
    }
}
