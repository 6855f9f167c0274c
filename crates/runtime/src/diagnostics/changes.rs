//! Turns commands into events: large deletions, and changes of the catalog.

use std::sync::Arc;

use atoll_api::{
    IntentReply, KeyEnd, LeaseOp, LeaseReply, Op, Reply, StepTarget, StreamOp, Target, TxnOp,
    TxnResult, TxnStep,
};
use atoll_base::{Happened, Role, ShardId};
use atoll_client::observer::{OnResponse, Response};
use atoll_cluster::{
    Catalog, Descriptor, LeaderlessOp, LeaderlessResult, RequestBody, ResponseBody,
};
use atoll_wire::v1 as pb;
use bytes::Bytes;

use super::events::Kind;
use super::keys::Keys;
use super::state::{Diagnostics, Requester};

/// Smaller deletions of keys or messages are no events.
const DELETED_MIN: u64 = 100;
/// Events of one change of the catalog.
const EVENTS_MAX: usize = 20;
/// How the keyspaces that a restore fills begin.
const RESTORING: &str = "atoll.restore.";

/// A command that may become an event. If it is dropped without a response, its outcome is unknown.
struct Expected {
    diagnostics: Arc<Diagnostics>,
    requester: Option<Arc<Requester>>,
    change: Option<Change>,
}

enum Change {
    /// A transaction, and the catalog before it.
    Catalog(Vec<TxnStep>, Arc<Catalog>),
    Keys(Keys),
    Stream(Keys),
    /// The keys of a lease, which may be any of the shard.
    Lease(Keys),
}

/// One event of a change of the catalog.
struct Described {
    kind: Kind,
    text: String,
    keys: Option<pb::RequestKeys>,
}

/// Returns what adds the events of a command, unless it can have none.
pub(super) fn expect(
    diagnostics: &Arc<Diagnostics>,
    requester: Option<&Arc<Requester>>,
    shard: ShardId,
    body: &RequestBody,
) -> Option<OnResponse> {
    let change = match body {
        RequestBody::Command(command) => change_of(command.op.without_user(), shard, diagnostics)?,
        RequestBody::Leaderless(request) => {
            let LeaderlessOp::Write(writes) = request.op.plain() else { return None };
            let range = writes.iter().find(|it| it.end() != KeyEnd::Single)?;
            Change::Keys(Keys::range(shard, range.key(), &range.end()))
        }
        _ => return None,
    };
    let (diagnostics, requester) = (diagnostics.clone(), requester.cloned());
    let expected = Expected { diagnostics, requester, change: Some(change) };
    Some(Box::new(move |response| expected.on_response(response)))
}

fn change_of(op: &Op, shard: ShardId, diagnostics: &Diagnostics) -> Option<Change> {
    Some(match op {
        Op::Put(_) => return None,
        Op::Txn(txn) if shard == ShardId::SYSTEM => {
            Change::Catalog(txn.then.clone(), diagnostics.catalog())
        }
        Op::Stream(StreamOp::Delete { stream }) => Change::Stream(Keys::stream(shard, stream)),
        Op::Lease(LeaseOp::Revoke { .. }) => {
            Change::Lease(Keys::range(shard, &Bytes::new(), &KeyEnd::ToEnd))
        }
        _ => Change::Keys(match op.describe().target {
            Target::Delete(it) if it.end != KeyEnd::Single => Keys::range(shard, &it.key, &it.end),
            Target::Txn(txn) | Target::Part(txn) => deleted_keys(shard, txn)?,
            _ => return None,
        }),
    })
}

/// Adds the event of a call that has removed messages, with one command for each thousand.
pub(super) fn on_purged(requester: &Requester, count: u64, keys: Option<&Keys>) {
    if count >= DELETED_MIN {
        let (diagnostics, text) = (&requester.diagnostics, format!("deleted {count} messages"));
        let keys = keys.map(|keys| diagnostics.describe(keys));
        diagnostics.events.add_change((Kind::Deletion, &text), Some(requester.describe()), keys);
    }
}

/// The first range that a transaction may delete, or its first key if it deletes many.
fn deleted_keys(shard: ShardId, txn: &TxnOp) -> Option<Keys> {
    let has_many = (txn.then.len() + txn.otherwise.len()) as u64 >= DELETED_MIN;
    txn.own_steps().find_map(|step| {
        let TxnStep::Delete(it) = step else { return deleted_keys(shard, step.nested()?) };
        (has_many || it.end != KeyEnd::Single).then(|| Keys::range(shard, &it.key, &it.end))
    })
}

fn deleted_by(results: &[TxnResult]) -> u64 {
    let deleted = |result: &TxnResult| match result {
        TxnResult::Delete { deleted, .. } => *deleted,
        TxnResult::Txn { results, .. } => deleted_by(results),
        _ => 0,
    };
    results.iter().map(deleted).sum()
}

impl Expected {
    fn on_response(mut self, response: &Response) {
        match response {
            Ok(ResponseBody::Command(reply)) => {
                self.change.take().into_iter().for_each(|change| self.on_reply(change, reply));
            }
            Ok(ResponseBody::Leaderless(response)) => {
                if let Some(Change::Keys(keys)) = self.change.take()
                    && let LeaderlessResult::Written { replaced: count @ DELETED_MIN.., .. } =
                        response.result
                {
                    self.add_deletion(&format!("deleted {count} keys"), &keys);
                }
            }
            // If a retry succeeds, it has an event of its own.
            Err(failure) if failure.happened != Happened::No => {}
            _ => self.change = None,
        }
    }

    fn on_reply(&self, change: Change, reply: &Reply) {
        let (deleted, verb) = match reply {
            Reply::Delete { deleted, .. } | Reply::Lease(LeaseReply::Ended { deleted, .. }) => {
                (*deleted, "deleted")
            }
            Reply::Txn { results, .. } | Reply::Intent(IntentReply::Committed { results, .. }) => {
                (deleted_by(results), "deleted")
            }
            Reply::Intent(IntentReply::Prepared { results, .. }) => {
                (deleted_by(results), "prepared a transaction that deletes")
            }
            _ => (0, ""),
        };
        match change {
            Change::Catalog(steps, before) => {
                if matches!(reply, Reply::Txn { succeeded: true, .. }) {
                    self.add_catalog_events(&steps, &before, "");
                }
            }
            Change::Stream(keys) => self.add_deletion("deleted a stream", &keys),
            _ if deleted < DELETED_MIN => {}
            Change::Keys(keys) => self.add_deletion(&format!("{verb} {deleted} keys"), &keys),
            Change::Lease(keys) => {
                let keys = pb::RequestKeys { incomplete: true, ..self.diagnostics.describe(&keys) };
                let text = format!("revoked a lease with {deleted} keys");
                self.add(Described { kind: Kind::Deletion, text, keys: Some(keys) });
            }
        }
    }

    fn add_deletion(&self, text: &str, keys: &Keys) {
        let keys = Some(self.diagnostics.describe(keys));
        self.add(Described { kind: Kind::Deletion, text: text.to_owned(), keys });
    }

    fn add_catalog_events(&self, steps: &[TxnStep], before: &Catalog, suffix: &str) {
        let mut all = describe(steps, before);
        if all.is_empty() && self.requester.is_some() {
            all.extend(describe_records(steps, before));
        }
        if all.len() > EVENTS_MAX {
            let more = all.split_off(EVENTS_MAX - 1);
            let text = format!("made {} more changes at the same time", more.len());
            all.push(Described { kind: more[0].kind, text, keys: None });
        }
        all.into_iter().for_each(|it| self.add(Described { text: it.text + suffix, ..it }));
    }

    fn add(&self, Described { kind, text, keys }: Described) {
        let requester = self.requester.as_ref().map(|it| it.describe());
        self.diagnostics.events.add_change((kind, &text), requester, keys);
    }
}

impl Drop for Expected {
    fn drop(&mut self) {
        const UNKNOWN: &str = " (the outcome is unknown)";
        match self.change.take() {
            Some(Change::Catalog(steps, before)) => {
                self.add_catalog_events(&steps, &before, UNKNOWN)
            }
            Some(Change::Keys(keys) | Change::Stream(keys)) => {
                self.add_deletion(&format!("asked for a deletion{UNKNOWN}"), &keys);
            }
            Some(Change::Lease(_)) | None => {}
        }
    }
}

/// Describes what the steps change about nodes, keyspaces, shards and operations.
fn describe(steps: &[TxnStep], old: &Catalog) -> Vec<Described> {
    let (mut new, revision) = (old.clone(), old.revision().next());
    for step in steps {
        // The leader of the catalog has checked the records.
        if let TxnStep::Put(put) = step {
            _ = new.put(&put.key, &put.value, revision);
        } else if let TxnStep::Delete(delete) = step {
            _ = new.delete(&delete.key, revision);
        }
    }
    let mut all = describe_keyspaces(old, &new);
    let mut add = |kind, text| all.push(Described { kind, text, keys: None });
    for (of, other, verb) in [(&new, old, "joined"), (old, &new, "was removed from")] {
        for node in of.nodes().filter(|node| other.node(node.id).is_none()) {
            add(Kind::Node, format!("node {} {verb} the cluster", node.id));
        }
    }
    for shard in new.changed_descriptors(old).filter(|it| !it.dropped) {
        if let Some(text) = old.live_shard(shard.shard).and_then(|it| describe_shard(it, shard)) {
            let keyspace = new.keyspace_name(shard.keyspace).unwrap_or("system");
            add(Kind::Move, format!("shard {} of keyspace {keyspace} {text}", shard.shard));
        }
    }
    for it in new.balance().operations() {
        let was_running = old.balance().operation(it.id).map(|it| it.outcome.is_none());
        let what = match (was_running, &it.outcome) {
            (None, None) => "started",
            (None | Some(true), Some(Err(_))) => "failed or was cancelled",
            _ => continue,
        };
        add(Kind::Move, format!("operation {} {what}: {}", it.id, it.goal));
    }
    all
}

fn describe_keyspaces(old: &Catalog, new: &Catalog) -> Vec<Described> {
    let mut all = Vec::new();
    let mut add = |text, keyspace: &str| {
        let (keyspace, end) = (keyspace.to_owned(), Some(Bytes::new()));
        let keys = Some(pb::RequestKeys { keyspace, end, ..Default::default() });
        all.push(Described { kind: Kind::Keyspace, text, keys });
    };
    let is_hidden = |name: &str| name.starts_with("atoll.");
    for (id, name) in old.keyspaces().map(|it| (it.id, &*it.name)) {
        match new.keyspace_name(id) {
            Some(to) if to != name && !is_hidden(to) => {
                let replaced = if old.keyspace(to).is_some() { ", replacing its data" } else { "" };
                match name.starts_with(RESTORING) {
                    true => add(format!("restored keyspace {to}{replaced}"), to),
                    false => add(format!("renamed keyspace {name} to {to}{replaced}"), to),
                }
            }
            Some(_) => {}
            None if let Some((keyspace, stream)) = old.stream_in(name) => {
                add(
                    format!("deleted the partitions of stream {}", stream.escape_ascii()),
                    keyspace,
                );
            }
            None if is_hidden(name) || new.keyspace(name).is_some() => {}
            None => add(format!("dropped keyspace {name}"), name),
        }
    }
    for it in new.keyspaces().filter(|it| old.keyspace_name(it.id).is_none()) {
        if !is_hidden(&it.name) {
            add(format!("created keyspace {}", it.name), &it.name);
        }
    }
    all
}

fn describe_shard(old: &Descriptor, new: &Descriptor) -> Option<String> {
    let voters = |shard: &Descriptor| {
        let all = shard.members.iter().filter(|it| it.role != Role::Learner);
        let mut nodes: Vec<_> = all.map(|it| it.node).collect();
        nodes.sort_unstable();
        Vec::from_iter(nodes.iter().map(ToString::to_string)).join(", ")
    };
    let (before, after) = (voters(old), voters(new));
    match (&old.end, &new.end) {
        (None, Some(_)) => Some("was split".to_owned()),
        (Some(old), Some(new)) if new < old => Some("was split".to_owned()),
        (old, new) if old != new => Some("was merged with the next shard".to_owned()),
        _ => (before != after).then(|| format!("moved from nodes {before} to nodes {after}")),
    }
}

/// Names the records that the steps write.
fn describe_records(steps: &[TxnStep], old: &Catalog) -> Option<Described> {
    let name = |step: &TxnStep| match step.describe().target {
        StepTarget::Set(key) => {
            matches!(step, TxnStep::Put(_)).then(|| format!("put {}", key.escape_ascii()))
        }
        StepTarget::Delete(delete) => Some(format!("delete {}", delete.key.escape_ascii())),
        StepTarget::Range(_) | StepTarget::Stream(_) | StepTarget::Txn(_) => None,
    };
    let users = Some(old.auth().describe(steps)).filter(|text| !text.is_empty());
    let names = || Vec::from_iter(steps.iter().filter_map(name).take(EVENTS_MAX)).join(", ");
    let records = Some(users.unwrap_or_else(names)).filter(|text| !text.is_empty())?;
    Some(Described {
        kind: Kind::Setting,
        text: format!("changed the catalog: {records}"),
        keys: None,
    })
}
