//! Translates key-value requests and responses for leaderless keyspaces.
//!
//! A leaderless shard has no revisions. Requests that need a total order of changes are refused
//! with the name of the missing feature.

use std::time::Duration;

use atoll_api::{Command, DeleteOp, KeyValue, Op, PutOp, RangeQuery, Replaces, Reply, Write};
use atoll_base::Revision;
use bytes::Bytes;

use crate::leaderless::{LeaderlessOp, LeaderlessResponse, LeaderlessResult};
use crate::request::{Consistency, RequestBody, ResponseBody};

/// The staleness that plain reads report.
const AGE_UNKNOWN: Duration = Duration::MAX;

impl LeaderlessOp {
    /// Translates a request for a leaderless shard.
    ///
    /// # Errors
    /// The name of the unsupported feature.
    pub fn of(body: &RequestBody) -> Result<Self, &'static str> {
        match body {
            RequestBody::Leaderless(request) => Ok(request.op.clone()),
            RequestBody::Command(Command { op: Op::ExpiringPut(put, expiry), .. }) => {
                Ok(Self::ExpiringWrite(vec![write_of(&Op::Put(put.clone()))?], *expiry))
            }
            RequestBody::Command(Command { op, .. }) => Ok(Self::Write(vec![write_of(op)?])),
            RequestBody::Get { consistency: Consistency::Stale { max: Some(_) }, .. }
            | RequestBody::Range { consistency: Consistency::Stale { max: Some(_) }, .. }
            | RequestBody::ExpiringRange {
                consistency: Consistency::Stale { max: Some(_) }, ..
            } => Err("bounds on staleness"),
            RequestBody::Get { at: Some(_), .. } => Err("revisions"),
            RequestBody::Get { key, .. } => Ok(Self::Versions { key: key.clone() }),
            RequestBody::Range { query, .. } | RequestBody::ExpiringRange { query, .. }
                if query.at.is_some_and(|at| at > Revision::ZERO) =>
            {
                Err("revisions")
            }
            RequestBody::Range { query, .. } => {
                Ok(Self::Range(RangeQuery { at: None, ..query.clone() }))
            }
            RequestBody::ExpiringRange { query, .. } => {
                Ok(Self::ExpiringRange(RangeQuery { at: None, ..query.clone() }))
            }
            RequestBody::Watch(_)
            | RequestBody::CancelWatch { .. }
            | RequestBody::WatchCredit { .. } => Err("watches"),
            RequestBody::KeepAlive { .. }
            | RequestBody::Lease { .. }
            | RequestBody::LeaseOutside { .. }
            | RequestBody::Leases { .. } => Err("leases"),
            RequestBody::Revision { .. } | RequestBody::KeepHistory { .. } => Err("revisions"),
            RequestBody::Report | RequestBody::Scrub(_) => Err("reports"),
            RequestBody::Check { .. } => Err("conditions"),
            RequestBody::DelayWrites { .. } | RequestBody::AwaitResolved => Err("transactions"),
            RequestBody::Lock { .. } | RequestBody::Locks { .. } | RequestBody::Observe { .. } => {
                Err("locks")
            }
            RequestBody::Stream(_) => Err("streams"),
            RequestBody::Transfer(_) => Err("leaders"),
            RequestBody::Members(_) | RequestBody::Retire { .. } | RequestBody::Status => {
                Err("changes of members")
            }
        }
    }
}

fn write_of(op: &Op) -> Result<Write, &'static str> {
    let replaces = Replaces::All;
    match op {
        Op::Put(PutOp { lease: Some(_), .. }) | Op::Lease(_) => Err("leases"),
        Op::Put(PutOp { prev_kv: true, .. }) | Op::Delete(DeleteOp { prev_kv: true, .. }) => {
            Err("previous values")
        }
        Op::Put(put) if put.ignore_value || put.ignore_lease => Err("conditions"),
        Op::Put(put) => Ok(Write::Put { key: put.key.clone(), value: put.value.clone(), replaces }),
        Op::Delete(DeleteOp { key, end, .. }) => {
            Ok(Write::Delete { key: key.clone(), end: end.clone(), replaces })
        }
        Op::Txn(_) | Op::Intent(_) | Op::CommitOnce(_) => Err("transactions"),
        Op::ExpiringPut(..) | Op::ExpireKeys | Op::DropHistory => Err("expiry by a leader"),
        Op::Load(_) | Op::LoadLease(_) => Err("bulk loads"),
        Op::Lock(_) => Err("locks"),
        Op::Stream(_) => Err("streams"),
        Op::UpgradeRules => Err("upgrades by a leader"),
        Op::Split(_) => Err("splits"),
        Op::Merge(_) => Err("merges"),
        Op::Guarded(_) => Err("guards"),
        Op::Compact { .. } | Op::ExpireSessions { .. } => Err("history"),
    }
}

/// The kind of response that the original request expects.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AnswerForm {
    /// A put response.
    Put,
    /// A delete response.
    Delete,
    /// A get response for this key.
    Get(Bytes),
    /// A range response.
    Range,
    /// The untranslated response.
    Leaderless,
}

impl AnswerForm {
    /// The form that this request expects.
    #[must_use]
    pub fn of(body: &RequestBody) -> Self {
        match body {
            RequestBody::Command(Command { op: Op::Put(_) | Op::ExpiringPut(..), .. }) => Self::Put,
            RequestBody::Command(_) => Self::Delete,
            RequestBody::Get { key, .. } => Self::Get(key.clone()),
            RequestBody::Range { .. } | RequestBody::ExpiringRange { .. } => Self::Range,
            _ => Self::Leaderless,
        }
    }
}

impl LeaderlessResponse {
    /// Translates the response.
    #[must_use]
    pub fn in_form(self, form: AnswerForm) -> ResponseBody {
        let revision = Revision::ZERO;
        match (self.result, form) {
            (LeaderlessResult::Written { .. }, AnswerForm::Put) => {
                ResponseBody::Command(Reply::Put { revision, previous: None })
            }
            (LeaderlessResult::Written { replaced, .. }, AnswerForm::Delete) => {
                let previous = Vec::new();
                ResponseBody::Command(Reply::Delete { revision, deleted: replaced, previous })
            }
            (LeaderlessResult::Versions(versions), AnswerForm::Get(key)) => {
                let first = versions.into_iter().next();
                let kv = first.map(|v| KeyValue { key, value: v.value, ..KeyValue::default() });
                ResponseBody::Get { kv, revision, staleness: AGE_UNKNOWN }
            }
            (LeaderlessResult::Range(page), AnswerForm::Range) => {
                ResponseBody::Range { page, newest: revision, staleness: AGE_UNKNOWN }
            }
            (LeaderlessResult::ExpiringRange(page, expiries), AnswerForm::Range) => {
                ResponseBody::ExpiringRange { page, expiries, staleness: AGE_UNKNOWN }
            }
            (result, _) => ResponseBody::Leaderless(Self { result, seen: self.seen }),
        }
    }
}
