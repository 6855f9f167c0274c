//! Translates key-value requests and responses for leaderless keyspaces.
//!
//! A leaderless shard has no revisions. Requests that need a total order of changes are refused
//! with the name of the missing feature.

use std::time::Duration;

use atoll_api::{
    DeleteOp, Description, KeyValue, PutOp, RangeQuery, Replaces, Reply, Target, Write,
};
use atoll_base::Revision;
use bytes::Bytes;

use crate::leaderless::{Copies, LeaderlessOp, LeaderlessResponse, LeaderlessResult};
use crate::request::{Consistency, RequestBody, ResponseBody};

/// The staleness that plain reads report.
const AGE_UNKNOWN: Duration = Duration::MAX;

impl Copies {
    /// The copies of a request whose caller has chosen none. A stale read needs no other replica.
    #[must_use]
    pub fn default_for(body: &RequestBody) -> Self {
        match body {
            RequestBody::Get { consistency: Consistency::Stale { .. }, .. }
            | RequestBody::Range { consistency: Consistency::Stale { .. }, .. }
            | RequestBody::ExpiringRange { consistency: Consistency::Stale { .. }, .. } => {
                Self::One
            }
            _ => Self::Auto,
        }
    }
}

impl LeaderlessOp {
    /// Translates a request for a leaderless shard.
    ///
    /// # Errors
    /// The name of the unsupported feature.
    pub fn of(body: &RequestBody) -> Result<Self, &'static str> {
        match body {
            RequestBody::Leaderless(request) => Ok(request.op.clone()),
            RequestBody::Command(command) => {
                let description = command.op.describe();
                let writes = vec![write_of(&description)?];
                Ok(match description.expiry {
                    Some(expiry) => Self::ExpiringWrite(writes, expiry),
                    None => Self::Write(writes),
                })
            }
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
            RequestBody::Revision { .. }
            | RequestBody::KeepHistory { .. }
            | RequestBody::Barrier { .. }
            | RequestBody::Pause(_)
            | RequestBody::Resume(_) => Err("revisions"),
            RequestBody::History | RequestBody::AsOf { .. } | RequestBody::KeyHistory { .. } => {
                Err("history")
            }
            RequestBody::Report
            | RequestBody::NodeHealth
            | RequestBody::Quota(_)
            | RequestBody::Scrub(_) => Err("reports"),
            RequestBody::Check { .. } => Err("conditions"),
            RequestBody::DelayWrites { .. }
            | RequestBody::Reserve(_)
            | RequestBody::TxnGet(_)
            | RequestBody::AwaitResolved => Err("transactions"),
            RequestBody::Lock { .. }
            | RequestBody::Locks { .. }
            | RequestBody::LeaseOwners { .. }
            | RequestBody::Observe { .. }
            | RequestBody::ValidTokens => Err("locks"),
            RequestBody::Stream(_) | RequestBody::StreamView(_) => Err("streams"),
            RequestBody::Transfer(_) => Err("leaders"),
            RequestBody::Members(_) | RequestBody::Retire(_) | RequestBody::Status => {
                Err("changes of members")
            }
        }
    }
}

fn write_of(command: &Description<'_>) -> Result<Write, &'static str> {
    let replaces = Replaces::All;
    match command.target {
        _ if !command.is_allowed_leaderless => Err(command.family),
        Target::Put(PutOp { lease: Some(_), .. }) => Err("leases"),
        Target::Put(PutOp { prev_kv: true, .. })
        | Target::Delete(DeleteOp { prev_kv: true, .. }) => Err("previous values"),
        Target::Put(put) if put.ignore_value || put.ignore_lease => Err("conditions"),
        Target::Put(put) => {
            Ok(Write::Put { key: put.key.clone(), value: put.value.clone(), replaces })
        }
        Target::Delete(DeleteOp { key, end, .. }) => {
            Ok(Write::Delete { key: key.clone(), end: end.clone(), replaces })
        }
        _ => Err(command.family),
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
            RequestBody::Command(command) => match command.op.describe().target {
                Target::Put(_) => Self::Put,
                _ => Self::Delete,
            },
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
            (result, _) => ResponseBody::Leaderless(Self { result, ..self }),
        }
    }
}
