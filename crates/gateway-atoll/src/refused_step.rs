//! Names the field of a transaction's request that a refusal is about.

use atoll_api::refusal::place_by_text;
use atoll_api::{Place, Refused, TxnOp};
use atoll_base::Failure;
use atoll_client::TxnTicket;
use atoll_transport::status::{Details, to_status_with};
use tonic::Status;

/// A `TxnRequest`, decoded.
pub(super) struct Part {
    /// What the names of its fields begin with, such as `parts[1].`.
    pub(super) prefix: String,
    /// The lock and token of each guard.
    pub(super) guards: Vec<(Vec<u8>, u64)>,
    pub(super) txn: TxnOp,
}

/// The status of a failure that is about this field of the request, if any.
pub(super) fn refused_at(failure: &Failure, step: Option<&str>) -> Status {
    let ticket = TxnTicket::of(failure).map(|it| it.to_string());
    to_status_with(failure, Details { ticket: ticket.as_deref(), step, stream: None })
}

/// The status of a transaction that has failed.
pub(super) fn refused_txn(Refused(failure, place): Refused, parts: &[Part]) -> Status {
    let place = place.or_else(|| {
        let (mut guards, mut whole) = (Vec::new(), TxnOp::default());
        for part in parts {
            guards.extend_from_slice(&part.guards);
            whole.then.extend_from_slice(&part.txn.then);
            whole.otherwise.extend_from_slice(&part.txn.otherwise);
        }
        place_by_text(&failure, &guards, &whole)
    });
    let field = place.and_then(|place| match place {
        Place::Guard(number) => {
            let mut all = parts.iter().flat_map(|it| (0..it.guards.len()).map(move |at| (it, at)));
            all.nth(number).map(|(part, at)| format!("{}guards[{at}]", part.prefix))
        }
        Place::Step(mut number) => {
            step_field(&Vec::from_iter(parts.iter().map(|it| (&*it.prefix, &it.txn))), &mut number)
        }
    });
    refused_at(&failure, field.as_deref())
}

/// Returns the field of the step that follows `skip` others, and counts those down.
fn step_field(parts: &[(&str, &TxnOp)], skip: &mut usize) -> Option<String> {
    let then = parts.iter().map(|(prefix, txn)| (prefix, "then", &txn.then));
    let otherwise = parts.iter().map(|(prefix, txn)| (prefix, "otherwise", &txn.otherwise));
    then.chain(otherwise).find_map(|(prefix, branch, steps)| {
        steps.iter().enumerate().find_map(|(at, step)| {
            let field = || format!("{prefix}{branch}[{at}]");
            let Some(rest) = skip.checked_sub(1) else { return Some(field()) };
            *skip = rest;
            step_field(&[(".txn.", step.nested()?)], skip).map(|inner| field() + &inner)
        })
    })
}
