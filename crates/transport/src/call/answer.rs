//! Encoding and decoding of responses.

use std::time::Duration;

use atoll_api::{IntentReply, LockReply, Place, Reply};
use atoll_base::{Code, Epoch, Failure, LeaseId, LogIndex, NodeId, Revision, ShardId, Term};
use atoll_cluster::{
    ConfirmedMembers, FollowerStatus, ReplicaStatus, ReportedState, ResponseBody, ShardResponse,
};
use atoll_wire::v1 as pb;

use super::barrier;
use super::encoded;
use super::expiry::{decode_expiring_range, encode_expiring_page};
use super::leaderless::{decode_response, encode_response};
use super::lease::{
    decode_copy_granted, decode_ended, decode_granted, decode_kept_alive, decode_lease_status,
    encode_kept_alive, encode_lease_copies, encode_lease_status,
};
use super::lock::{
    decode_acquired, decode_lock_info, decode_lock_list, decode_observed, encode_lock_info,
    encode_lock_list, encode_observed,
};
use super::op::intent::{decode_committed, decode_decision, decode_prepared, decode_resolved};
use super::op::{decode_delete_reply, decode_put_reply, decode_txn_reply, encode_reply};
use super::page::{decode_page_bytes, encode_page_bytes};
use super::past;
use super::quota;
use super::read::{decode_key_value, key_value, millis};
use super::request::{decode_member, encode_member};
use super::snapshot::encode_at;
use super::snapshot::{decode_history, encode_history};
use super::stream;
use super::watch::{decode_watch_answer, encode_watch_events};
use crate::status::{decode_failure, encode_failure};

/// Encodes a response.
#[must_use]
pub fn encode_answer(answer: ShardResponse) -> pb::Response {
    let place = answer.place.map(Place::encode);
    let failed = |it| pb::response::Body::Failure(pb::Failure { place, ..encode_failure(&it) });
    let body = answer.body.and_then(encode_body).unwrap_or_else(failed);
    pb::Response { id: answer.id, body: Some(body) }
}

fn encode_body(body: ResponseBody) -> Result<pb::response::Body, Failure> {
    use pb::response::Body;
    Ok(match body {
        ResponseBody::Command(reply) => encode_reply(reply)?,
        ResponseBody::Get { kv, revision, staleness } => Body::Get(pb::GetResponse {
            kv: kv.map(key_value),
            revision: revision.0,
            staleness_ms: millis(staleness),
            queued: false,
        }),
        ResponseBody::Queued => Body::Get(pb::GetResponse { queued: true, ..Default::default() }),
        ResponseBody::Range { page, newest, staleness } => {
            Body::Range(encode_page_bytes(&page, newest, staleness))
        }
        ResponseBody::ExpiringRange { page, expiries, staleness } => {
            Body::ExpiringRange(encode_expiring_page(page, expiries, staleness))
        }
        ResponseBody::WatchStarted { from } => Body::Watch(pb::WatchResponse {
            started: true,
            through_revision: from.prev().0,
            ..Default::default()
        }),
        ResponseBody::Watch(batch) => Body::Watch(encode_watch_events(batch)),
        ResponseBody::WatchCompacted { compacted } => {
            Body::Watch(pb::WatchResponse { compacted: compacted.0, ..Default::default() })
        }
        ResponseBody::Stages(_) => {
            return Err(Failure::new(Code::Internal, "stages are no response"));
        }
        ResponseBody::WatchCancelled => Body::Cancel(pb::CancelResponse {}),
        ResponseBody::KeptAlive(kept) => Body::KeepAlive(encode_kept_alive(kept)),
        ResponseBody::OwnedLease(status, owner) => Body::LeaseShow(pb::LeaseShowResponse {
            owner: Some(owner),
            ..encode_lease_status(status)
        }),
        ResponseBody::Lease(status) => Body::LeaseShow(encode_lease_status(status)),
        ResponseBody::LeaseCopies(copies) => encode_lease_copies(*copies)?,
        ResponseBody::Leases(leases) => Body::LeaseList(pb::LeaseListResponse {
            leases: leases.into_iter().map(|id| id.0).collect(),
        }),
        ResponseBody::Lock(info) => Body::Lock(encode_lock_info(info)),
        ResponseBody::Locks(locks) => Body::LockList(encode_lock_list(locks)),
        ResponseBody::Observed(leadership) => Body::Observe(encode_observed(leadership)),
        ResponseBody::Stream(response) => Body::StreamQuery(stream::encode_response(response)),
        ResponseBody::StreamView(it) => Body::StreamView(encoded::encode(|w| it.encode(w))),
        ResponseBody::Scrub(step) => Body::Scrub(super::scrub::encode_response(step)),
        ResponseBody::Report(report) => Body::Report(super::report::encode(report)),
        ResponseBody::Transferred => Body::Transfer(pb::TransferResponse {}),
        ResponseBody::Members(ConfirmedMembers { epoch, index, term }) => {
            Body::Members(pb::MembersResponse { epoch: epoch.0, index: index.0, term: term.0 })
        }
        ResponseBody::Retired => Body::Retire(pb::RetireResponse {}),
        ResponseBody::Status(status) => Body::Status(encode_status(status)),
        ResponseBody::Checked(holds) => Body::Check(pb::CheckResponse { holds }),
        ResponseBody::Revision(revision) => Body::Revision(encode_at(revision)),
        ResponseBody::HistoryKept { from } => Body::KeepHistory(encode_at(from)),
        ResponseBody::NodeHealth(health) => Body::NodeHealth(pb::NodeHealthResponse {
            reached: health.reached.iter().map(|node| node.0).collect(),
            not_ready: health.not_ready.unwrap_or_default(),
            slow_disk: health.slow_disk.unwrap_or_default(),
            hanging_disk: health.hanging_disk.unwrap_or_default(),
            backlog_percent: health.backlog_percent,
            damaged_values: health.damaged_values,
            damaged_table: health.damaged_table.unwrap_or_default(),
            only_in_bootstrap: health.only_in_bootstrap.iter().map(|node| node.0).collect(),
            out_of_connections: health.out_of_connections.iter().map(|node| node.0).collect(),
        }),
        ResponseBody::AsOf(found) => past::encode_revisions(*found),
        ResponseBody::KeyHistory(versions) => past::encode_versions(versions),
        ResponseBody::History(history) => Body::History(encode_history(&history)),
        ResponseBody::LeaseOwners(owners) => Body::LeaseOwners(quota::encode_owners(owners)),
        ResponseBody::Quota(response) => Body::Quota(quota::encode_response(response)),
        ResponseBody::ValidTokens(valid) => Body::ValidTokens(encoded::encode(|w| valid.encode(w))),
        ResponseBody::Barrier(parts) => Body::Barrier(barrier::encode_revisions(parts)),
        ResponseBody::Paused(paused) => Body::Pause(barrier::encode_paused(*paused)),
        ResponseBody::Reserved => Body::Reserve(pb::ReserveResponse {}),
        ResponseBody::WritesDelayed => Body::DelayWrites(pb::DelayWritesResponse {}),
        ResponseBody::Leaderless(response) => Body::Leaderless(encode_response(response)),
    })
}

/// Decodes a response into the call's id and its result.
pub fn decode_answer(wire: pb::Response) -> (u64, Result<ResponseBody, Failure>) {
    (wire.id, decode_body(wire.id, wire.body))
}

fn decode_body(id: u64, body: Option<pb::response::Body>) -> Result<ResponseBody, Failure> {
    use pb::response::Body;
    let body = body.ok_or_else(|| {
        Failure::new(Code::Internal, format!("response to call {id} has a missing or unknown body"))
    })?;
    Ok(match body {
        Body::Failure(failure) => {
            let place = failure.place.map(Place::decode);
            ResponseBody::join_place(Err(decode_failure(failure)), place)?
        }
        Body::Put(put) => ResponseBody::Command(decode_put_reply(put)),
        Body::Delete(delete) => ResponseBody::Command(decode_delete_reply(delete)),
        Body::Txn(txn) => ResponseBody::Command(decode_txn_reply(txn)?),
        Body::Compact(compact) => ResponseBody::Command(Reply::Compact {
            revision: Revision(compact.revision),
            compacted: Revision(compact.compacted),
        }),
        Body::Get(get) if get.queued => ResponseBody::Queued,
        Body::Get(get) => ResponseBody::Get {
            kv: get.kv.map(decode_key_value),
            revision: Revision(get.revision),
            staleness: Duration::from_millis(get.staleness_ms),
        },
        Body::Range(range) => {
            let (page, newest, staleness) = decode_page_bytes(range)?;
            ResponseBody::Range { page, newest, staleness }
        }
        Body::ExpiringRange(range) => decode_expiring_range(range),
        Body::Watch(watch) if watch.started => {
            ResponseBody::WatchStarted { from: Revision(watch.through_revision).next() }
        }
        Body::Watch(watch) if watch.compacted != 0 => {
            ResponseBody::WatchCompacted { compacted: Revision(watch.compacted) }
        }
        Body::Watch(watch) => ResponseBody::Watch(decode_watch_answer(watch)?),
        Body::Cancel(pb::CancelResponse {}) => ResponseBody::WatchCancelled,
        Body::Scrub(step) => ResponseBody::Scrub(super::scrub::decode_response(step)?),
        Body::Report(report) => ResponseBody::Report(super::report::decode(report)),
        Body::Transfer(pb::TransferResponse {}) => ResponseBody::Transferred,
        Body::Members(members) => ResponseBody::Members(ConfirmedMembers {
            epoch: Epoch(members.epoch),
            index: LogIndex(members.index),
            term: Term(members.term),
        }),
        Body::Retire(pb::RetireResponse {}) => ResponseBody::Retired,
        Body::LeaseCopy(copy) => ResponseBody::Command(decode_copy_granted(copy)),
        Body::LeaseGrant(granted) => ResponseBody::Command(decode_granted(&granted)),
        Body::LeaseRevoke(ended) => ResponseBody::Command(decode_ended(&ended)),
        Body::KeepAlive(kept) => decode_kept_alive(kept),
        Body::LeaseShow(status) => decode_lease_status(status),
        Body::LeaseList(list) => {
            ResponseBody::Leases(list.leases.into_iter().map(LeaseId).collect())
        }
        Body::Acquire(acquired) => ResponseBody::Command(decode_acquired(acquired)?),
        Body::LockDone(pb::LockDone {}) => ResponseBody::Command(Reply::Lock(LockReply::Done)),
        Body::Lock(info) => decode_lock_info(info)?,
        Body::LockList(list) => decode_lock_list(list)?,
        Body::Observe(news) => decode_observed(news)?,
        Body::Prepare(txn) => ResponseBody::Command(decode_prepared(txn)?),
        Body::Commit(txn) => ResponseBody::Command(decode_committed(txn)?),
        Body::Resolve(resolved) => ResponseBody::Command(decode_resolved(&resolved)),
        Body::Outcome(outcome) => ResponseBody::Command(decode_decision(outcome)),
        Body::Forget(pb::ForgetResponse {}) => {
            ResponseBody::Command(Reply::Intent(IntentReply::Forgotten))
        }
        Body::Check(check) => ResponseBody::Checked(check.holds),
        Body::Revision(at) => ResponseBody::Revision(Revision(at.revision)),
        Body::KeepHistory(at) => ResponseBody::HistoryKept { from: Revision(at.revision) },
        Body::NodeHealth(health) => ResponseBody::NodeHealth(decode_health(health)),
        Body::AsOf(found) => past::decode_revisions(found),
        Body::KeyHistory(page) => past::decode_versions(page),
        Body::History(history) => ResponseBody::History(Box::new(decode_history(history))),
        Body::LeaseOwners(wire) => ResponseBody::LeaseOwners(quota::decode_owners(wire)),
        Body::Quota(wire) => ResponseBody::Quota(quota::decode_response(wire)),
        Body::ValidTokens(bytes) => encoded::decode_valid_tokens(bytes)?,
        Body::Barrier(wire) => barrier::decode_revisions(wire),
        Body::Pause(wire) => barrier::decode_paused(wire)?,
        Body::Reserve(pb::ReserveResponse {}) => ResponseBody::Reserved,
        Body::DelayWrites(pb::DelayWritesResponse {}) => ResponseBody::WritesDelayed,
        Body::EncodedReply(bytes) => ResponseBody::Command(encoded::decode_reply(bytes)?),
        Body::Stream(reply) => stream::decode_reply(reply)?,
        Body::StreamQuery(response) => stream::decode_response(response)?,
        Body::StreamView(bytes) => encoded::decode_view_response(bytes)?,
        Body::Status(status) => ResponseBody::Status(decode_status(status)?),
        Body::Leaderless(response) => ResponseBody::Leaderless(decode_response(response)?),
    })
}

fn decode_health(wire: pb::NodeHealthResponse) -> atoll_cluster::request::NodeHealth {
    let nodes = |ids: Vec<u64>| ids.into_iter().map(atoll_base::NodeId).collect();
    let text = |text: String| Some(text).filter(|it| !it.is_empty());
    atoll_cluster::request::NodeHealth {
        reached: nodes(wire.reached),
        not_ready: text(wire.not_ready),
        slow_disk: text(wire.slow_disk),
        hanging_disk: text(wire.hanging_disk),
        backlog_percent: wire.backlog_percent,
        damaged_values: wire.damaged_values,
        damaged_table: text(wire.damaged_table),
        only_in_bootstrap: nodes(wire.only_in_bootstrap),
        out_of_connections: nodes(wire.out_of_connections),
    }
}

/// Encodes a replica's status.
#[must_use]
pub fn encode_status(status: ReplicaStatus) -> pb::StatusResponse {
    pb::StatusResponse {
        node: status.node.0,
        shard: status.shard.0,
        epoch: status.epoch.0,
        term: status.term.0,
        leader: status.leader.unwrap_or_default().0,
        last_index: status.last_index.0,
        commit_index: status.commit_index.0,
        applied_index: status.applied_index.0,
        first_index: status.first_index.0,
        revision: status.revision.0,
        members: status.members.into_iter().map(encode_member).collect(),
        progress: status
            .progress
            .into_iter()
            .map(|p| pb::Progress {
                node: p.node.0,
                matched_index: p.matched.0,
                state: p.state.to_owned(),
            })
            .collect(),
        state: status.state.to_owned(),
        waiting_for: status.waits_for.clone(),
        waits_for: status.waits_for,
        compact_revision: status.compacted.0,
        persisted_index: status.persisted_index.0,
        shape_epoch: status.shape_epoch.0,
    }
}

fn decode_status(wire: pb::StatusResponse) -> Result<ReplicaStatus, Failure> {
    Ok(ReplicaStatus {
        node: NodeId(wire.node),
        shard: ShardId(wire.shard),
        epoch: Epoch(wire.epoch),
        term: Term(wire.term),
        leader: (wire.leader != 0).then_some(NodeId(wire.leader)),
        state: known_state(&wire.state),
        waits_for: wire.waits_for,
        persisted_index: LogIndex(wire.persisted_index),
        shape_epoch: Epoch(wire.shape_epoch),
        first_index: LogIndex(wire.first_index),
        last_index: LogIndex(wire.last_index),
        commit_index: LogIndex(wire.commit_index),
        applied_index: LogIndex(wire.applied_index),
        revision: Revision(wire.revision),
        compacted: Revision(wire.compact_revision),
        members: wire.members.into_iter().map(decode_member).collect::<Result<_, _>>()?,
        progress: wire
            .progress
            .into_iter()
            .map(|p| FollowerStatus {
                node: NodeId(p.node),
                matched: LogIndex(p.matched_index),
                state: known_state(&p.state),
            })
            .collect(),
    })
}

/// Maps the name of a replica's or follower's state to a static string.
fn known_state(name: &str) -> &'static str {
    // These are states of followers.
    let found = ["probe", "replicate", "snapshot"].into_iter().find(|it| *it == name);
    found.unwrap_or_else(|| ReportedState::from_name(name).name())
}
