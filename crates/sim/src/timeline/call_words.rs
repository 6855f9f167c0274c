//! The requests of clients and their responses in words, for the timeline and the scenes.
//!
//! Each text begins with a verb, which the timeline writes beside the arrow. A call without words
//! of its own is described by the name of its kind.

use std::fmt::Debug;

use atoll_api::{
    Decision, IntentOp, IntentReply, LeaseOp, LeaseReply, LockOp, LockReply, Op, Reply, TxnOp,
    TxnStep, Write,
};
use atoll_base::{Failure, Happened, Revision};
use atoll_cluster::{Copies, LeaderlessOp, LeaderlessResult, RequestBody, ResponseBody};

use super::text::shorten;
use crate::value::decode_value;

pub(crate) fn request(body: &RequestBody) -> String {
    match body {
        RequestBody::Command(it) => command(&it.op),
        RequestBody::Get { key, .. } => format!("reads {}", bytes(key)),
        RequestBody::Range { query, .. } => format!("scans from {}", bytes(&query.start)),
        RequestBody::Watch(spec) => format!("watches from {}", bytes(&spec.start)),
        RequestBody::KeepAlive { .. } => "renews its lease".to_owned(),
        RequestBody::Leaderless(it) => {
            let copies = match it.copies {
                Copies::One => "one replica",
                Copies::Auto => "a quorum or all that are reachable",
                Copies::Quorum => "a quorum",
                Copies::All => "all replicas",
            };
            format!("{} on {copies}", leaderless(&it.op))
        }
        other => format!("requests: {}", kind(other)),
    }
}

fn command(op: &Op) -> String {
    match op {
        Op::Put(put) | Op::ExpiringPut(put, _) => format!("writes {}", pair(&put.key, &put.value)),
        Op::Delete(delete) => format!("deletes {}", bytes(&delete.key)),
        Op::Txn(txn) => format!("commits {}", transaction(txn)),
        Op::Guarded(it) => {
            let tokens = it.guards.iter().map(|guard| guard.token.to_string());
            format!("{} with token {}", command(&it.op), join(tokens))
        }
        Op::Lease(LeaseOp::Grant { ttl_ms, .. }) => format!("asks for a lease of {ttl_ms} ms"),
        Op::Lock(LockOp::Acquire(it)) => format!("asks for the lock \"{}\"", bytes(&it.claim.lock)),
        Op::Intent(IntentOp::Prepare { part, .. }) => format!("prepares {}", transaction(part)),
        Op::Intent(IntentOp::Commit { part, .. }) => format!("commits {}", transaction(part)),
        Op::Intent(IntentOp::Resolve { decision, .. }) => match decision {
            Decision::Commit => "tells it to apply the prepared write".to_owned(),
            Decision::Abort => "tells it to drop the prepared write".to_owned(),
        },
        Op::Intent(IntentOp::Outcome { .. }) => "asks whether it was committed".to_owned(),
        Op::Intent(IntentOp::Forget { .. }) => "tells it to forget the decision".to_owned(),
        other => format!("requests: {}", kind(other)),
    }
}

fn transaction(txn: &TxnOp) -> String {
    let step = |step: &TxnStep| match step {
        TxnStep::Put(put) | TxnStep::ExpiringPut(put, _) => pair(&put.key, &put.value),
        TxnStep::Delete(delete) => format!("a delete of {}", bytes(&delete.key)),
        TxnStep::Range(query) => format!("a read of {}", bytes(&query.start)),
        other => format!("a step: {}", kind(other)),
    };
    let steps =
        if txn.then.is_empty() { "nothing".to_owned() } else { join(txn.then.iter().map(step)) };
    match txn.compares.len() {
        0 => steps,
        1 => format!("{steps}, if its condition holds"),
        count => format!("{steps}, if its {count} conditions hold"),
    }
}

fn leaderless(op: &LeaderlessOp) -> String {
    match op.plain() {
        LeaderlessOp::Write(writes) | LeaderlessOp::ExpiringWrite(writes, _) => {
            format!("writes {}", join(writes.iter().map(leaderless_write)))
        }
        LeaderlessOp::Versions { key } => format!("reads {}", bytes(key)),
        other => format!("reads the {}", kind(other)),
    }
}

pub(crate) fn leaderless_write(write: &Write) -> String {
    match write {
        Write::Put { key, value, .. } => pair(key, value),
        Write::Delete { key, .. } => format!("a delete of {}", bytes(key)),
        Write::Add { key, amount } => format!("{} += {amount}", bytes(key)),
        Write::Insert { key, element } => format!("{} into {}", bytes(element), bytes(key)),
        Write::Remove { key, element } => format!("{} out of {}", bytes(element), bytes(key)),
    }
}

pub(crate) fn response(body: &Result<ResponseBody, Failure>) -> String {
    match body {
        Ok(ResponseBody::Command(it)) => reply(it),
        Ok(ResponseBody::Get { kv: Some(kv), .. }) => {
            format!("returns {}", pair(&kv.key, &kv.value))
        }
        Ok(ResponseBody::Get { kv: None, .. }) => "finds no key".to_owned(),
        Ok(ResponseBody::Range { page, .. }) => format!("returns {}", count(page.kvs.len(), "key")),
        Ok(ResponseBody::Watch(it)) => format!("reports {}", count(it.events.len(), "change")),
        Ok(ResponseBody::Leaderless(it)) => match &it.result {
            LeaderlessResult::Written { copies, replicas, .. } => {
                format!("confirms the write, with {copies} of {replicas} copies")
            }
            LeaderlessResult::Versions(all) if all.is_empty() => "finds no key".to_owned(),
            LeaderlessResult::Versions(all) => {
                format!("returns {}", join(all.iter().map(|it| bytes(&it.value))))
            }
            other => format!("returns the {}", kind(other)),
        },
        Ok(other) => format!("responds: {}", kind(other)),
        Err(it) => failure(it),
    }
}

fn reply(reply: &Reply) -> String {
    let text = match reply {
        Reply::Put { .. } => "confirms the write",
        Reply::Delete { .. } => "confirms the delete",
        Reply::Txn { succeeded: true, .. } => "confirms the transaction",
        Reply::Txn { .. } => "finds that a condition does not hold",
        Reply::Lease(LeaseReply::Granted { .. }) => "grants the lease",
        Reply::Lock(LockReply::Acquired { token }) => {
            return format!("grants the lock with token {token}");
        }
        Reply::Intent(IntentReply::Prepared { succeeded: true, .. }) => {
            "confirms that it is prepared"
        }
        Reply::Intent(IntentReply::Committed { succeeded: true, .. }) => "confirms the commit",
        Reply::Intent(IntentReply::Prepared { .. } | IntentReply::Committed { .. }) => {
            "finds that a condition does not hold"
        }
        Reply::Intent(IntentReply::Outcome(Some(_))) => "responds that it was committed",
        Reply::Intent(IntentReply::Outcome(None)) => "responds that it is aborted",
        Reply::Intent(IntentReply::Resolved { .. } | IntentReply::Forgotten) => "confirms",
        Reply::Failed(it) | Reply::FailedAt(it, _) => return failure(it),
        other => return format!("responds: {}", kind(other)),
    };
    text.to_owned()
}

fn failure(failure: &Failure) -> String {
    match failure.happened {
        Happened::No => format!("refuses: {}", failure.message),
        Happened::Maybe | Happened::Yes => {
            format!("fails, perhaps with effect: {}", failure.message)
        }
    }
}

/// The revision in a response, which the checkers of histories name.
pub(super) fn revision(body: &ResponseBody) -> Option<Revision> {
    match body {
        ResponseBody::Get { revision, .. }
        | ResponseBody::Command(
            Reply::Put { revision, .. }
            | Reply::Delete { revision, .. }
            | Reply::Txn { revision, .. },
        ) => Some(*revision),
        ResponseBody::Range { page, .. } => Some(page.revision),
        ResponseBody::Watch(batch) => Some(batch.through),
        _ => None,
    }
}

pub(crate) fn pair(key: &[u8], value: &[u8]) -> String {
    format!("{} = {}", bytes(key), bytes(value))
}

/// A value of the workload is shown as its number, as in the text of a violation.
fn bytes(bytes: &[u8]) -> String {
    match decode_value(bytes) {
        Some((number, _)) => number.to_string(),
        None if bytes.is_empty() => "\"\"".to_owned(),
        None if bytes.iter().all(u8::is_ascii_graphic) => {
            String::from_utf8_lossy(bytes).into_owned()
        }
        None => format!("<{}>", count(bytes.len(), "byte")),
    }
}

fn count(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

fn join(parts: impl Iterator<Item = String>) -> String {
    Vec::from_iter(parts).join(" and ")
}

/// The names of a variant and of those directly in it, as words: `stream delete consumer`.
fn kind(value: &impl Debug) -> String {
    let debug = shorten(format_args!("{value:?}"));
    let is_name = |it: &char| it.is_ascii_alphabetic() || *it == '(';
    let names: String = debug.chars().take_while(is_name).collect();
    let mut words = Vec::new();
    let variants = names.split('(').take(2).filter(|it| it.starts_with(char::is_uppercase));
    for letter in variants.flat_map(str::chars) {
        match words.last_mut().filter(|_| letter.is_lowercase()) {
            Some(word) => String::push(word, letter),
            None => words.push(letter.to_lowercase().to_string()),
        }
    }
    // The type of a variant's field often repeats the variant's name.
    words.retain(|word| !["op", "some", "none"].contains(&word.as_str()));
    words.dedup();
    words.join(" ")
}

#[cfg(test)]
mod tests {
    use atoll_api::StreamOp;

    use super::*;

    #[test]
    fn call_without_words_of_its_own_is_named() {
        let op = StreamOp::DeleteConsumer { stream: "a".into(), consumer: "b".into() };
        assert_eq!(command(&Op::Stream(op)), "requests: stream delete consumer");
        assert_eq!(request(&RequestBody::NodeHealth), "requests: node health");
    }
}
