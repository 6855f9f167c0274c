//! The description of every gRPC method. The tests fail for one that is not listed.

use atoll_api::{Command, KeyEnd, Op, PutOp};
use atoll_base::{Code, Failure, KeyspaceId, LeaseId};
use atoll_client::TxnTicket;
use atoll_cluster::RequestBody;
use atoll_cluster::auth::Action::{self, Read, ReadWrite, Write};
use atoll_cluster::auth::LeaseUse::{Attach, Revoke, Show};
use atoll_cluster::auth::{Check, Denied, LeaseAt, Level, Rights};
use atoll_transport::call::{decode_delete, decode_leaderless, decode_put, decode_txn, range_end};
use atoll_wire::etcd::{etcdserverpb as etcd, v3electionpb as election, v3lockpb as lock};
use atoll_wire::v1 as pb;
use bytes::Bytes;

use atoll_api::job_headers::{join_prefix, outcome_prefix};

use super::description::Length::{Follows, FollowsMessages, Long, Waits, Watches};
use super::description::{CheckInput, Method, Need, Rule};
use crate::etcd::translate;
use crate::http_route::{HttpRight, HttpRoute};

pub(crate) const ROOT: Need = Need::Caller(|call| call.etcd.root());
const USER: Need = Need::Caller(|call| call.etcd.user());
const MEMBER: Need = Need::Caller(|call| call.etcd.member());

/// A check of the decoded message.
macro_rules! message {
    (|$call:ident, $message:ident: $kind:ty| $check:expr) => {
        Need::Message(|$call| match <$kind as prost::Message>::decode($call.message.clone()) {
            Ok($message) => $check,
            Err(error) => {
                $call.etcd.malformed(Failure::new(Code::InvalidArgument, decode_error(&error)))
            }
        })
    };
}

/// A check of the one key or stream that a field of the message names.
macro_rules! field {
    ($kind:ty, $action:ident, stream) => {
        message!(|call, m: $kind| call.keyspace(&m.keyspace).stream($action, &m.stream))
    };
    ($kind:ty, $action:ident, $key:ident) => {
        message!(|call, m: $kind| call.keyspace(&m.keyspace).key($action, &m.$key))
    };
}

/// Returns the description of a path on the client port.
pub fn describe(path: &str) -> Option<Method> {
    let public = Method { is_recorded: false, ..Method::new(Rule::Public) };
    let Some((service, method)) = path.strip_prefix('/')?.split_once('/') else {
        return (HttpRoute::describe(path)?.right == HttpRight::Public).then_some(public);
    };
    Some(match (service, method) {
        ("etcdserverpb.KV", "RangeStream") => stream(etcd_kv("Range")?),
        ("etcdserverpb.KV", "Compact") => unary(etcd_kv(method)?).lasting(Long),
        ("etcdserverpb.KV", _) => unary(etcd_kv(method)?).batched(),
        ("etcdserverpb.Lease", _) => etcd_lease(method)?,
        ("etcdserverpb.Auth", _) => etcd_auth(method)?.lasting(Long),
        ("etcdserverpb.Cluster" | "etcdserverpb.Maintenance", _) => {
            etcd_admin(method)?.lasting(Long)
        }
        ("v3lockpb.Lock" | "v3electionpb.Election", _) => etcd_concurrency(method)?,
        // The service checks each watch, and counts it against the user's share.
        ("etcdserverpb.Watch", "Watch") => stream(USER).lasting(Follows),
        ("atoll.v1.Session", "Open") => Method::new(Rule::Session),
        // Each of its calls is checked as if it had come alone.
        ("atoll.v1.Calls", "Open") => stream(USER),
        ("atoll.v1.Auth", "Login") => Method::new(Rule::Login).lasting(Long),
        ("atoll.v1.Kv", "Get" | "Range" | "Put" | "PutSeries" | "Delete" | "Increment" | "Txn") => {
            kv(method)?.batched()
        }
        ("atoll.v1.Kv", _) => kv(method)?,
        ("atoll.v1.Coordination", _) => coordination(method)?,
        ("atoll.v1.Snapshots", _) => snapshots(method)?,
        ("atoll.v1.Streams", _) => streams(method)?,
        ("atoll.v1.Subjects", "Open") => stream(USER),
        ("atoll.v1.Jobs", "Run" | "List" | "Cancel" | "Fetch" | "Load") => {
            unary(ROOT).lasting(Long)
        }
        // The service shows and closes only what belongs to the user.
        ("atoll.v1.Diagnostics", "Inspect" | "CloseClient") => {
            Method { is_recorded: false, ..unary(USER) }
        }
        ("atoll.v1.Admin", "Moves") => stream(ROOT).lasting(Long),
        ("atoll.v1.Admin", _) => unary(admin(method)?).lasting(Long),
        ("grpc.health.v1.Health", "Check") => public,
        ("grpc.health.v1.Health", "Watch") => public.lasting(Follows),
        // It serves only the published schema, which a tool needs in order to log in.
        ("grpc.reflection.v1.ServerReflection", "ServerReflectionInfo") => public,
        _ => return None,
    })
}

fn unary(need: Need) -> Method {
    Method::new(Rule::Unary(need))
}

fn stream(need: Need) -> Method {
    Method::new(Rule::Stream(need))
}

/// Checks the right on a worker's queues, or on its only stream.
fn works_on(
    call: &CheckInput<'_>,
    (keyspace, stream): (&str, &Bytes),
    queues: &[pb::StreamQueue],
) -> Result<(), Denied> {
    if queues.is_empty() {
        return call.keyspace(keyspace).stream(ReadWrite, stream);
    }
    queues
        .iter()
        .try_for_each(|queue| call.keyspace(&queue.keyspace).stream(ReadWrite, &queue.stream))
}

fn admin(method: &str) -> Option<Need> {
    Some(match method {
        "ListKeyspaces" | "DescribeKeyspace" | "ClusterStatus" | "ListOperations" => USER,
        // The service checks the old password.
        "ChangePassword" => USER,
        "CreateKeyspace" | "DropKeyspace" | "TransferLeader" | "ChangeMembers" => ROOT,
        "Drain" | "Balance" | "BalanceKeyspace" | "Split" | "Merge" | "CheckCluster" => ROOT,
        "CancelOperation" | "Usage" | "PlaceKeyspace" | "SetReplicas" => ROOT,
        "RoundTrips" => USER,
        "DescribeNode" => ROOT,
        // The service also checks changes of users.
        "ChangeCatalog" => ROOT,
        _ => return None,
    })
}

fn kv(method: &str) -> Option<Method> {
    let range = message!(|call, m: pb::RangeRequest| {
        call.keyspace(&m.keyspace).keys(Read, &m.start, &range_end(&m.start, m.end))
    });
    Some(match method {
        "Get" => unary(field!(pb::GetRequest, Read, key)),
        "AwaitTurn" => unary(field!(pb::GetRequest, Read, key)).lasting(Waits),
        "Range" => unary(range),
        "Leaderless" => unary(message!(|call, m: pb::LeaderlessRequest| {
            let check = call.keyspace(&m.keyspace);
            let request = decode_leaderless(pb::LeaderlessRequest {
                token: Bytes::new(),
                local: false,
                ..m.clone()
            });
            request.map_or_else(
                |failure| check.malformed(failure),
                |request| check.leaderless(&request),
            )
        })),
        "Transact" => unary(message!(|call, m: pb::TransactRequest| {
            m.parts.into_iter().try_for_each(|part| call.part(part))
        })),
        "TxnOutcome" => unary(message!(|call, m: pb::TxnOutcomeRequest| call.ticket(&m.ticket))),
        "Scan" => stream(range),
        "Watch" => stream(message!(|call, m: pb::WatchRequest| {
            call.keyspace(&m.keyspace).keys(Read, &m.start, &range_end(&m.start, m.end))
        }))
        .lasting(Watches),
        "Put" => unary(message!(|call, m: pb::PutRequest| {
            put(call.guarded(&m.keyspace, &m.guards)?, decode_put(m.clone()))
        })),
        "PutSeries" => unary(field!(pb::PutSeriesRequest, Write, key)),
        "Delete" => unary(message!(|call, m: pb::DeleteRequest| {
            call.guarded(&m.keyspace, &m.guards)?.delete(&decode_delete(m.clone()))
        })),
        "Increment" => unary(message!(|call, m: pb::IncrementRequest| {
            call.guarded(&m.keyspace, &m.guards)?.key(ReadWrite, &m.key)
        })),
        "Txn" => unary(message!(|call, m: pb::TxnRequest| {
            let check = call.guarded(&m.keyspace, &m.guards)?;
            let txn = decode_txn(pb::TxnRequest { guards: Vec::new(), id: None, ..m.clone() });
            txn.map_or_else(
                |failure| check.malformed(failure),
                |txn| check.txn(&txn).and_then(|()| check.attachments(&Op::Txn(txn))),
            )
        })),
        _ => return None,
    })
}

fn snapshots(method: &str) -> Option<Method> {
    Some(match method {
        "Take" => unary(message!(|call, m: pb::SnapshotTakeRequest| {
            call.snapshot(m.keyspaces, m.as_of_ms)
        })),
        "Keep" => unary(message!(|call, m: pb::SnapshotKeepRequest| {
            call.snapshot(m.parts.into_iter().map(|part| part.keyspace).collect(), None)
        })),
        "Scan" => stream(message!(|call, m: pb::SnapshotScanRequest| {
            let m = m.range.unwrap_or_default();
            call.keyspace(&m.keyspace).keys(Read, &m.start, &range_end(&m.start, m.end))
        })),
        _ => return None,
    })
}

fn coordination(method: &str) -> Option<Method> {
    Some(match method {
        "GrantLease" => {
            unary(message!(|call, m: pb::LeaseGrantRequest| call.keyspace(&m.keyspace).member()))
        }
        "ListLeases" => {
            unary(message!(|call, m: pb::LeaseListRequest| call.keyspace(&m.keyspace).member()))
        }
        // The service checks each request.
        "KeepAlive" => stream(USER),
        "RevokeLease" => unary(message!(|call, m: pb::LeaseRevokeRequest| {
            call.keyspace(&m.keyspace).lease(Revoke, &m.key, LeaseId(m.lease))
        })),
        "ShowLease" => unary(message!(|call, m: pb::LeaseShowRequest| {
            let check = call.keyspace(&m.keyspace);
            if m.keys { check.lease(Show, &m.key, LeaseId(m.lease)) } else { check.member() }
        })),
        "Acquire" => unary(message!(|call, m: pb::AcquireRequest| {
            let check = call.keyspace(&m.keyspace);
            check.key(Write, &m.lock)?;
            check.lease(Attach, &m.lock, LeaseId(m.session))
        }))
        .lasting(Waits),
        "Release" => unary(field!(pb::ReleaseRequest, Write, lock)),
        "CancelAcquire" => unary(field!(pb::CancelAcquireRequest, Write, lock)),
        "SetSemaphore" => unary(field!(pb::SetSemaphoreRequest, Write, lock)),
        "Proclaim" => unary(field!(pb::ProclaimRequest, Write, lock)),
        "ShowLock" => unary(field!(pb::LockRequest, Read, lock)),
        "Observe" => stream(field!(pb::ObserveRequest, Read, lock)).lasting(Watches),
        _ => return None,
    })
}

fn streams(method: &str) -> Option<Method> {
    use pb::stream_consume_request::Request::Join;
    Some(match method {
        // The service checks the subjects of these two.
        "Create" => unary(field!(pb::StreamCreateRequest, Write, stream)),
        "SetSubjects" => unary(field!(pb::StreamSetSubjectsRequest, ReadWrite, stream)),
        // This needs more than `Write`, or a producer could delete the stream with its messages and
        // its subjects.
        "Delete" => unary(message!(|call, m: pb::StreamDeleteRequest| {
            call.catalog
                .with(|catalog| call.keyspace(&m.keyspace).delete_stream(&m.stream, catalog))
        })),
        "Update" => unary(field!(pb::StreamUpdateRequest, ReadWrite, stream)),
        "Redrive" => unary(field!(pb::StreamRedriveRequest, ReadWrite, stream)),
        "Publish" => unary(field!(pb::StreamPublishRequest, Write, stream)),
        "DeleteConsumer" => unary(field!(pb::StreamDeleteConsumerRequest, ReadWrite, stream)),
        "Pause" => unary(field!(pb::StreamPauseRequest, ReadWrite, stream)),
        "Resume" => unary(field!(pb::StreamResumeRequest, ReadWrite, stream)),
        "Limit" => unary(field!(pb::StreamLimitRequest, ReadWrite, stream)),
        "SetSchedule" => unary(field!(pb::StreamSetScheduleRequest, ReadWrite, stream)),
        "DeleteSchedule" => unary(field!(pb::StreamDeleteScheduleRequest, ReadWrite, stream)),
        "Controls" => unary(field!(pb::StreamControlsRequest, Read, stream)),
        "GetSchedule" => unary(field!(pb::StreamGetScheduleRequest, Read, stream)),
        "Schedules" => unary(field!(pb::StreamSchedulesRequest, Read, stream)),
        "PauseSchedule" => unary(field!(pb::StreamPauseScheduleRequest, ReadWrite, stream)),
        "ResumeSchedule" => unary(field!(pb::StreamResumeScheduleRequest, ReadWrite, stream)),
        "RunSchedule" => unary(field!(pb::StreamRunScheduleRequest, ReadWrite, stream)),
        "PublishJob" => unary(field!(pb::StreamPublishJobRequest, Write, stream)),
        "ListJobs" => unary(field!(pb::StreamListJobsRequest, Read, stream)),
        "CountJobs" => unary(field!(pb::StreamCountJobsRequest, Read, stream)).lasting(Long),
        "CancelJob" => unary(field!(pb::StreamCancelJobRequest, ReadWrite, stream)),
        "PublishNamedJob" => unary(field!(pb::StreamPublishNamedJobRequest, ReadWrite, stream)),
        "CancelNamedJob" => unary(field!(pb::StreamCancelNamedJobRequest, ReadWrite, stream)),
        "RunJobNow" => unary(field!(pb::StreamRunJobNowRequest, ReadWrite, stream)),
        "PurgeJobs" => unary(field!(pb::StreamPurgeJobsRequest, ReadWrite, stream)).lasting(Long),
        "PurgeDeadJobs" => {
            unary(field!(pb::StreamPurgeDeadJobsRequest, ReadWrite, stream)).lasting(Long)
        }
        "Info" => unary(field!(pb::StreamInfoRequest, Read, stream)),
        "Read" => stream(field!(pb::StreamReadRequest, Read, stream)).lasting(FollowsMessages),
        // The service filters the list.
        "List" => unary(message!(|call, m: pb::StreamListRequest| {
            call.keyspace(&m.keyspace).some_key(Read)
        })),
        // The service checks the worker's lease.
        "Fetch" => unary(message!(|call, m: pb::StreamFetchRequest| {
            let join = m.join.unwrap_or_default();
            works_on(call, (&join.keyspace, &join.stream), &m.queues)
        }))
        .lasting(Waits),
        "Leave" => unary(message!(|call, m: pb::StreamLeaveRequest| {
            works_on(call, (&m.keyspace, &m.stream), &m.queues)
        })),
        "GetJobStatus" => unary(message!(|call, m: pb::StreamGetJobStatusRequest| {
            let check = call.keyspace(&m.keyspace);
            let prefix = outcome_prefix(&m.stream, &m.name);
            check.stream(Read, &m.stream)?;
            let key = |name: &[u8]| Bytes::from([&prefix, name].concat());
            check.key(Read, &key(b"progress")).and(check.key(Read, &key(b"result")))
        }))
        .lasting(Waits),
        "PublishJoin" => unary(message!(|call, m: pb::StreamPublishJoinRequest| {
            let check = call.keyspace(&m.keyspace);
            check.stream(Write, &m.stream)?;
            check.stream(ReadWrite, &m.last_stream)?;
            check.key(
                ReadWrite,
                &outcome_prefix(&m.last_stream, &m.last.unwrap_or_default().name),
            )?;
            check.key(ReadWrite, &join_prefix(&m.last_stream))
        }))
        .lasting(Long),
        // The tokens of deliveries are serial numbers. If `Write` were enough for these four, a
        // user who may only publish could settle a worker's job.
        "Ack" => unary(field!(pb::StreamAckRequest, ReadWrite, stream)),
        "Nak" => unary(field!(pb::StreamNakRequest, ReadWrite, stream)),
        "Reject" => unary(field!(pb::StreamRejectRequest, ReadWrite, stream)),
        "Postpone" => unary(field!(pb::StreamPostponeRequest, ReadWrite, stream)),
        // Later messages only settle deliveries of this call.
        "Consume" => stream(message!(|call, m: pb::StreamConsumeRequest| match m.request {
            Some(Join(join)) => call.keyspace(&join.keyspace).stream(ReadWrite, &join.stream),
            _ => call.etcd.root(),
        }))
        .lasting(Waits),
        _ => return None,
    })
}

fn etcd_kv(method: &str) -> Option<Need> {
    Some(match method {
        "Range" => {
            message!(|call, m: etcd::RangeRequest| call.etcd_read(&m.key, m.range_end))
        }
        "Put" => message!(|call, m: etcd::PutRequest| put(call.etcd, translate::put(m))),
        "DeleteRange" => {
            message!(|call, m: etcd::DeleteRangeRequest| call.etcd.delete(&translate::delete(m)))
        }
        "Txn" => message!(|call, m: etcd::TxnRequest| {
            let mut leases = Vec::new();
            call.etcd_txn(m, &mut leases)?;
            // A transaction without keys has passed all checks so far, but would still be logged.
            call.etcd.member()?;
            if leases.is_empty() { Ok(()) } else { call.etcd.leases(Attach, leases) }
        }),
        "Compact" => Need::Caller(|call| call.etcd.all_keys(Write)),
        _ => return None,
    })
}

fn etcd_lease(method: &str) -> Option<Method> {
    Some(match method {
        "LeaseGrant" | "LeaseLeases" => unary(MEMBER),
        // The service checks each request.
        "LeaseKeepAlive" => stream(MEMBER),
        "LeaseRevoke" => unary(message!(|call, m: etcd::LeaseRevokeRequest| {
            call.etcd.lease(Revoke, &Bytes::new(), LeaseId(m.id as u64))
        })),
        "LeaseTimeToLive" => unary(message!(|call, m: etcd::LeaseTimeToLiveRequest| {
            if m.keys {
                call.etcd.lease(Show, &Bytes::new(), LeaseId(m.id as u64))
            } else {
                call.etcd.member()
            }
        })),
        _ => return None,
    })
}

fn etcd_concurrency(method: &str) -> Option<Method> {
    let leader = message!(|call, m: election::LeaderRequest| call.etcd_queue(Read, &m.name));
    Some(match method {
        "Lock" => unary(message!(|call, m: lock::LockRequest| call.etcd_enqueue(&m.name, m.lease)))
            .lasting(Waits),
        "Unlock" => {
            unary(message!(|call, m: lock::UnlockRequest| call.etcd.key(Write, &m.key))).batched()
        }
        "Campaign" => unary(message!(
            |call, m: election::CampaignRequest| call.etcd_enqueue(&m.name, m.lease)
        ))
        .lasting(Waits),
        "Proclaim" => unary(message!(|call, m: election::ProclaimRequest| {
            let leader = m.leader.unwrap_or_default();
            call.etcd.key(Write, &leader.key)?;
            call.etcd.lease(Attach, &leader.key, LeaseId(leader.lease as u64))
        })),
        "Resign" => unary(message!(|call, m: election::ResignRequest| {
            call.etcd.key(Write, &m.leader.unwrap_or_default().key)
        })),
        "Leader" => unary(leader),
        "Observe" => stream(leader).lasting(Watches),
        _ => return None,
    })
}

fn etcd_admin(method: &str) -> Option<Method> {
    let all_data = Need::Caller(|call| call.etcd.root().and_then(|()| call.etcd.all_keys(Read)));
    Some(match method {
        "MemberList" | "Status" => unary(USER),
        "MemberAdd" | "MemberRemove" | "MemberUpdate" | "MemberPromote" => unary(ROOT),
        "Defragment" | "MoveLeader" => unary(ROOT),
        "Hash" | "HashKV" => unary(all_data),
        "Snapshot" => stream(all_data),
        "Alarm" => unary(message!(|call, m: etcd::AlarmRequest| {
            let is_get = m.action == etcd::alarm_request::AlarmAction::Get as i32;
            if is_get { call.etcd.user() } else { call.etcd.root() }
        })),
        _ => return None,
    })
}

fn etcd_auth(method: &str) -> Option<Method> {
    let manage = unary(Need::Caller(|call| manages_users(call.etcd.rights)));
    Some(match method {
        "Authenticate" | "AuthStatus" => Method::new(Rule::Login),
        // The service lets users read themselves and their roles.
        "UserGet" | "RoleGet" => unary(USER),
        "AuthEnable" | "AuthDisable" => manage,
        "UserAdd" | "UserList" | "UserDelete" | "UserChangePassword" => manage,
        "UserGrantRole" | "UserRevokeRole" => manage,
        "RoleAdd" | "RoleList" | "RoleDelete" => manage,
        "RoleGrantPermission" | "RoleRevokePermission" => manage,
        _ => return None,
    })
}

/// Requires the role `root`, also in the mode `observe`.
pub(crate) fn manages_users(rights: &Rights) -> Result<(), Denied> {
    if rights.level() >= Level::Root { Ok(()) } else { Err(Denied::Root) }
}

/// Returns only the cause. The decoder's own text first names each level of a nested message.
fn decode_error(error: &prost::DecodeError) -> String {
    format!(
        "the request can't be decoded: {}",
        error.to_string().rsplit(": ").next().unwrap_or_default()
    )
}

fn put(check: Check<'_>, put: PutOp) -> Result<(), Denied> {
    check.put(&put)?;
    check.attachments(&Op::Put(put))
}

impl CheckInput<'_> {
    fn keyspace<'a>(&'a self, name: &'a str) -> Check<'a> {
        Check { rights: self.etcd.rights, keyspace: if name.is_empty() { "default" } else { name } }
    }

    /// Checks that the caller may hold the history of these keyspaces.
    fn snapshot(&self, mut names: Vec<String>, as_of_ms: Option<u64>) -> Result<(), Denied> {
        // An empty list stands for the default keyspace, as an empty name does.
        names.resize(names.len().max(1), String::new());
        names.iter().try_for_each(|name| match as_of_ms {
            // The response names the bounds of the snapshot's parts, which may be any keys.
            Some(_) => self.keyspace(name).all_keys(Read),
            None => self.keyspace(name).some_key(Read),
        })
    }

    /// Checks the guards of a request to a keyspace.
    fn guarded<'a>(&'a self, name: &'a str, guards: &[pb::Guard]) -> Result<Check<'a>, Denied> {
        for guard in guards {
            match (guard.keyspace_id, guard.keyspace.as_str()) {
                // A guard that names no keyspace is for a lock in the keyspace of the request.
                (0, "") => self.keyspace(name).key(Write, &guard.lock),
                (id, "") => self.catalog.with(|catalog| {
                    let keyspace = catalog.keyspace_name(KeyspaceId(id)).unwrap_or_default();
                    Check { keyspace, ..self.etcd }.key(Write, &guard.lock)
                }),
                // The service refuses an id that is not that of this name.
                (_, other) => self.keyspace(other).key(Write, &guard.lock),
            }?;
        }
        Ok(self.keyspace(name))
    }

    /// Checks a part of `Kv.Transact` as a session would. The service checks its leases.
    fn part(&self, mut part: pb::TxnRequest) -> Result<(), Denied> {
        let name = std::mem::take(&mut part.keyspace);
        let check = self.guarded(&name, &std::mem::take(&mut part.guards))?;
        let body = match decode_txn(part) {
            Ok(txn) => RequestBody::Command(Command::anonymous(Op::Txn(txn))),
            Err(failure) => return check.malformed(failure),
        };
        match self.catalog.with(|catalog| check.request(&body, catalog)) {
            Err(Denied::Lease(_)) => Ok(()),
            checked => checked,
        }
    }

    /// Checks the key that anchors a ticket's transaction, because asking for the outcome writes to
    /// that key's shard. A malformed ticket passes, and the service refuses it.
    fn ticket(&self, text: &str) -> Result<(), Denied> {
        let Ok(ticket) = text.parse::<TxnTicket>() else { return Ok(()) };
        self.catalog.with(|catalog| match catalog.keyspace_name(ticket.anchor().keyspace) {
            Some(name) => {
                let (keyspace, key) =
                    catalog.stream_in(name).unwrap_or((name, &ticket.anchor().key));
                Check { keyspace, ..self.etcd }.part_key(key)
            }
            None => self.etcd.root(),
        })
    }

    fn etcd_read(&self, key: &Bytes, end: Bytes) -> Result<(), Denied> {
        self.etcd.keys(Read, key, &translate::range_end(key, end))
    }

    /// Checks the keys of a lock or an election.
    fn etcd_queue(&self, action: Action, name: &[u8]) -> Result<(), Denied> {
        let prefix = [name, b"/"].concat();
        self.etcd.keys(action, &prefix, &KeyEnd::of_prefix(&prefix))
    }

    fn etcd_enqueue(&self, name: &Bytes, lease: i64) -> Result<(), Denied> {
        self.etcd_queue(Write, name)?;
        self.etcd.lease(Attach, &[name, &b"/"[..]].concat().into(), LeaseId(lease as u64))
    }

    /// Checks the keys, and collects the leases of puts. The decoder limits the depth.
    fn etcd_txn(&self, txn: etcd::TxnRequest, leases: &mut Vec<LeaseAt>) -> Result<(), Denied> {
        use etcd::request_op::Request;
        txn.compare
            .into_iter()
            .try_for_each(|compare| self.etcd_read(&compare.key, compare.range_end))?;
        let mut steps = txn.success.into_iter().chain(txn.failure).filter_map(|op| op.request);
        steps.try_for_each(|step| match step {
            Request::RequestRange(range) => self.etcd_read(&range.key, range.range_end),
            Request::RequestPut(put) => {
                let put = translate::put(put);
                leases.extend(put.lease.map(|lease| (put.key.clone(), lease)));
                self.etcd.put(&put)
            }
            Request::RequestDeleteRange(delete) => self.etcd.delete(&translate::delete(delete)),
            Request::RequestTxn(inner) => self.etcd_txn(inner, leases),
        })
    }
}

#[cfg(test)]
mod tests {
    use atoll_base::NodeId;
    use atoll_cluster::auth::Permission;
    use prost::Message as _;

    use super::*;
    use atoll_runtime::driver::CatalogView;

    #[test]
    fn every_grpc_method_is_checked_as_often_as_it_has_messages() {
        let schema = prost_types::FileDescriptorSet::decode(atoll_wire::DESCRIPTORS).unwrap();
        // The peer port admits nodes only.
        for file in schema.file.iter().filter(|file| file.package() != "atoll.peer.v1") {
            for service in &file.service {
                for method in &service.method {
                    let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                    let described = describe(&path).unwrap_or_else(|| panic!("{path} is missing"));
                    let rule = described.rule;
                    let streams = method.client_streaming() || method.server_streaming();
                    assert_eq!(matches!(rule, Rule::Stream(_) | Rule::Session), streams, "{path}");
                }
            }
        }
    }

    #[test]
    fn transaction_without_keys_needs_a_permission_in_its_keyspace() {
        let (keyspace, start, end) = ("etcd".into(), "a".into(), KeyEnd::Single);
        let rights = Rights::merge(&[Permission { keyspace, start, end, action: Read }]);
        let catalog = CatalogView::new(NodeId(1), None);
        for (keyspace, is_allowed) in [("etcd", true), ("other", false), ("system", false)] {
            let own = pb::TxnRequest { keyspace: keyspace.into(), ..Default::default() };
            let requests = [
                ("/etcdserverpb.KV/Txn", etcd::TxnRequest::default().encode_to_vec()),
                ("/atoll.v1.Kv/Txn", own.encode_to_vec()),
            ];
            for (path, message) in requests {
                let Rule::Unary(Need::Message(rule)) = describe(path).unwrap().rule else {
                    panic!("{path}")
                };
                let etcd = Check { rights: &rights, keyspace };
                let checked =
                    rule(&CheckInput { etcd, message: &message.into(), catalog: &catalog });
                assert_eq!(checked.is_ok(), is_allowed, "{path} in {keyspace}");
            }
        }
    }
}
