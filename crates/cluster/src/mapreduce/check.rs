//! What the leader of the jobs keyspace checks before it proposes a write.

use atoll_api::{DeleteOp, KeyEnd, Op, PutOp, StepTarget, Target, TxnOp, TxnStep};
use atoll_base::{Code, Failure};

use super::plan::NEXT_KEY;
use super::record::{ClaimRecord, DoneRecord, FailRecord, KEYSPACE, MapReduceRecord};
use super::view::Key;

/// Refuses a command that is not a step of a job: records must decode and change under a
/// comparison, and a deletion must stay within one job.
///
/// # Errors
/// `PreconditionFailed`.
pub fn check_write(op: &Op) -> Result<(), Failure> {
    let command = op.describe();
    let is_valid = match command.target {
        Target::Put(put) => put.lease.is_none() && is_below("input/", &put.key),
        Target::Delete(delete) => deletes_below("input/", delete),
        Target::Txn(txn) | Target::Part(txn) => is_step(txn),
        Target::Shard | Target::Name(_) | Target::Stream(_) => true,
    };
    if command.is_allowed_in_jobs && is_valid {
        return Ok(());
    }
    let text = format!(
        "write refused: keyspace {KEYSPACE} holds the records of jobs; change it with atoll job"
    );
    Err(Failure::new(Code::PreconditionFailed, text))
}

fn is_step(txn: &TxnOp) -> bool {
    txn.own_steps().all(|step| match step.describe().target {
        StepTarget::Range(_) => true,
        StepTarget::Set(_) | StepTarget::Delete(_) if txn.compares.is_empty() => false,
        StepTarget::Set(_) => matches!(step, TxnStep::Put(put) if is_record(put)),
        StepTarget::Delete(it) if it.end == KeyEnd::Single => it.key != NEXT_KEY,
        StepTarget::Delete(it) => deletes_below("job/", it) || deletes_below("input/", it),
        StepTarget::Txn(_) | StepTarget::Stream(_) => false,
    })
}

fn is_record(put: &PutOp) -> bool {
    let value = put.value.clone();
    match Key::parse(&put.key).map(|(_, key)| key) {
        Some(Key::Claim(..)) => ClaimRecord::decode(value).is_ok(),
        _ if put.lease.is_some() => false,
        Some(Key::Job) => MapReduceRecord::decode(value).is_ok(),
        Some(Key::Done(_)) => DoneRecord::decode(value).is_ok(),
        Some(Key::Fail(..) | Key::Blocked(_)) => FailRecord::decode(value).is_ok(),
        None => put.key == NEXT_KEY && str::from_utf8(&value).is_ok_and(is_number),
    }
}

fn deletes_below(prefix: &str, delete: &DeleteOp) -> bool {
    is_below(prefix, &delete.key) && delete.end == KeyEnd::of_prefix(&delete.key)
}

/// Whether the key begins with `prefix`, the number of a job and a slash.
fn is_below(prefix: &str, key: &[u8]) -> bool {
    let rest = str::from_utf8(key).ok().and_then(|key| key.strip_prefix(prefix));
    rest.and_then(|rest| rest.split_once('/')).is_some_and(|(job, _)| is_number(job))
}

fn is_number(text: &str) -> bool {
    text.parse::<u64>().is_ok()
}
