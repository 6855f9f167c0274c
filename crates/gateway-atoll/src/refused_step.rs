//! Finds the field of a transaction's request that a refusal is about.
//!
//! A shard refuses only its own part, and does not know the request. So the refusal is compared with
//! each guard and step.

use atoll_base::{Failure, KeyspaceId};
use atoll_client::{Guard, TxnTicket};
use atoll_cluster::Catalog;
use atoll_state_machine::refusal::{Refusal, is_about_guard, is_about_step};
use atoll_state_machine::{StreamStep, TxnOp, TxnStep};
use atoll_transport::status::{TxnDetails, to_status_with};
use tonic::Status;

/// A `TxnRequest`, decoded.
pub(super) struct Part {
    /// The field of the request that holds it, such as `parts[1]`; empty for the request itself.
    pub(super) field: String,
    pub(super) keyspace: KeyspaceId,
    pub(super) guards: Vec<Guard>,
    pub(super) txn: TxnOp,
}

/// The status of a failure that is about this field of the request, if any.
pub(super) fn refused_at(failure: &Failure, step: Option<&str>) -> Status {
    let ticket = TxnTicket::of(failure).map(|it| it.to_string());
    to_status_with(failure, TxnDetails { ticket: ticket.as_deref(), step })
}

/// The status of a transaction that has failed.
pub(super) fn refused_txn(failure: &Failure, parts: &[Part], catalog: &Catalog) -> Status {
    let mut found = Vec::new();
    for part in parts {
        part.search(failure, catalog, &mut found);
    }
    // This refusal does not name its key, so any of several puts may have caused it.
    let is_ambiguous = found.len() > 1 && Refusal::of(failure) == Some(Refusal::KeyNotFound);
    let step = found.first().filter(|_| !is_ambiguous);
    refused_at(failure, step.map(|it| it.trim_start_matches('.')))
}

impl Part {
    fn search(&self, failure: &Failure, catalog: &Catalog, found: &mut Vec<String>) {
        if let Some(Refusal::ByteQuota { keyspace, .. } | Refusal::RateQuota { keyspace, .. }) =
            Refusal::of(failure)
            && catalog.keyspace_name(self.keyspace) == Some(keyspace)
            && !self.field.is_empty()
        {
            found.push(self.field.clone());
        }
        for (number, guard) in self.guards.iter().enumerate() {
            if is_about_guard(failure, guard) {
                found.push(format!("{}.guards[{number}]", self.field));
            }
        }
        self.search_steps(&self.field, &self.txn, (failure, catalog), found);
    }

    fn search_steps(
        &self,
        field: &str,
        txn: &TxnOp,
        (failure, catalog): (&Failure, &Catalog),
        found: &mut Vec<String>,
    ) {
        for (branch, steps) in [("then", &txn.then), ("otherwise", &txn.otherwise)] {
            for (number, step) in steps.iter().enumerate() {
                let field = || format!("{field}.{branch}[{number}]");
                if let TxnStep::Txn(inner) = step {
                    self.search_steps(&(field() + ".txn"), inner, (failure, catalog), found);
                } else if self.as_sent(step, catalog).iter().any(|it| is_about_step(failure, it)) {
                    found.push(field());
                }
            }
        }
    }

    /// The forms in which a shard may have got the step.
    fn as_sent(&self, step: &TxnStep, catalog: &Catalog) -> Vec<TxnStep> {
        let streams = catalog.partitioned();
        // A message without a key, a subject or an id goes to any partition.
        let publish = step.on_stream().filter(|it| matches!(it, StreamStep::Publish { .. }));
        let stream = publish.and_then(|it| streams.visible(self.keyspace, it.stream()));
        let choices = stream.map_or(1, |it| it.count);
        let own = (self.keyspace, step.clone());
        let routed = |any: u32| streams.route(&own, any.into()).ok().flatten();
        (0..choices).map(|any| routed(any).map_or_else(|| step.clone(), |it| it.1)).collect()
    }
}
