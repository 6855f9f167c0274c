//! Names the field of a transaction's request that a refusal is about.

use atoll_api::{Place, Refused, TxnOp};
use atoll_transport::status::to_status_at;
use tonic::Status;

/// A `TxnRequest`, decoded.
pub(super) struct Part {
    /// What the names of its fields begin with, such as `parts[1].`.
    pub(super) prefix: String,
    /// The number of its guards.
    pub(super) guards: usize,
    pub(super) txn: TxnOp,
}

/// The status of a transaction that has failed.
pub(super) fn refused_txn(Refused(failure, place): Refused, parts: &[Part]) -> Status {
    let field = place.and_then(|place| match place {
        Place::Guard(number) => {
            let mut all = parts.iter().flat_map(|it| (0..it.guards).map(move |at| (it, at)));
            all.nth(number).map(|(part, at)| format!("{}guards[{at}]", part.prefix))
        }
        Place::Step(mut number) => {
            step_field(&Vec::from_iter(parts.iter().map(|it| (&*it.prefix, &it.txn))), &mut number)
        }
    });
    to_status_at(&failure, field.as_deref())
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
