//! `etcdserverpb.Maintenance`: calls about this node and its replica.

use std::time::Duration;

use atoll_api::{Expiries, KeyEnd, RangePage, RangeQuery};
use atoll_base::checksum::crc32c_append;
use atoll_base::{Code, Failure, NodeId, Revision};
use atoll_client::Role;
use atoll_client::erase::ERASE_METADATA;
use atoll_cluster::{Consistency, ReplicaStatus, RequestBody, ResponseBody};
use atoll_gateway::etcd::refusal::{self, refused};
use atoll_gateway::etcd::translate;
use atoll_gateway::response::RpcResult;
use atoll_gateway::streaming::{Answers, STREAM_QUEUE, responses_of};
use atoll_runtime::spawn::{Scope, spawn};
use atoll_transport::stub::etcdserverpb::maintenance_server;
use atoll_wire::etcd::etcdserverpb as pb;
use bytes::Bytes;
use prost::Message;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::{CallContext, Etcd, VERSION};

/// Timeout of one request to a replica.
const REPLICA_TIMEOUT: Duration = Duration::from_secs(7);
const OVERLOAD_PAUSE: Duration = Duration::from_millis(5);
/// How often a call asks whether compacted versions are deleted.
const COLLECTION_POLL: Duration = Duration::from_millis(20);

impl CallContext {
    /// The status of the local replica, or of the leader if there is none.
    pub(super) async fn status(&self) -> Result<ReplicaStatus, Status> {
        if let Some(status) = self.store.refresh_status().await {
            return Ok(status);
        }
        match self.ask_replica(RequestBody::Status).await.map_err(|f| refused(&f))? {
            ResponseBody::Status(status) => Ok(status),
            _ => Err(refusal::unexpected("a status")),
        }
    }

    /// The oldest revision that can be read.
    pub(super) async fn compacted(&self) -> Revision {
        // The local replica may not have applied the compaction yet.
        if let Ok(ResponseBody::History(history)) = self.keyspace.ask(RequestBody::History).await {
            return history.oldest.max(history.oldest_for_etcd).max(self.store.compacted());
        }
        // The leader has not answered. A read mostly brings the local replica up to date.
        let _ = self.revision_now().await;
        if self.is_replaced() {
            return match self.keyspace.ask(RequestBody::Status).await {
                Ok(ResponseBody::Status(status)) => status.compacted,
                _ => Revision::ZERO,
            };
        }
        self.status().await.map_or(Revision::ZERO, |status| status.compacted)
    }

    /// Waits until the compacted versions are deleted, also in the local replica.
    pub(super) async fn history_collected(&self) -> Result<(), Status> {
        while let ResponseBody::History(history) =
            self.keyspace.ask(RequestBody::History).await.map_err(|f| refused(&f))?
            && history.is_collecting
        {
            tokio::time::sleep(COLLECTION_POLL).await;
        }
        // A linearizable read brings the local replica up to date.
        self.revision_now().await.map(drop)
    }

    /// Sends a request to the local replica, or to another one if there is none.
    async fn ask_replica(&self, body: RequestBody) -> Result<ResponseBody, Failure> {
        let (node, shard) = (self.store.ctx.node, self.store.shard);
        let is_here = self.replicas().iter().any(|r| r.node == node && r.role != Role::Witness);
        if !is_here {
            return self.keyspace.ask(body).await;
        }
        let deadline = tokio::time::Instant::now() + self.timeout;
        loop {
            match self.client.ask_node(node, shard, body.clone(), REPLICA_TIMEOUT).await {
                // A snapshot of many pages must not fail at a rate quota.
                Err(it)
                    if it.code == Code::Overloaded && tokio::time::Instant::now() < deadline =>
                {
                    tokio::time::sleep(OVERLOAD_PAUSE).await;
                }
                result => return result,
            }
        }
    }

    /// Reads the next page from a replica. All pages use the revision of the first.
    pub(super) async fn next_page(
        &self,
        rest: &mut Option<RangeQuery>,
    ) -> Result<Option<(RangePage, Expiries)>, Status> {
        let Some(query) = rest.take() else { return Ok(None) };
        let consistency = Consistency::Stale { max: None };
        let body = RequestBody::ExpiringRange { query: query.clone(), consistency, user: None };
        let answer = self.ask_replica(body).await.map_err(|f| refused(&f))?;
        let Ok((mut page, times, _)) = answer.into_page() else {
            return Err(refusal::unexpected("a range"));
        };
        let at = Some(page.revision);
        *rest = page.more.take().map(|start| RangeQuery { start, at, ..query });
        Ok(Some((page, times)))
    }

    /// A hash over every pair at a revision, 0 for the newest, the same on every replica.
    async fn hash_at(&self, at: u64) -> Result<(Revision, u32), Status> {
        let (mut hash, mut revision) = (0, Revision::ZERO);
        let mut rest = Some(everything(at));
        while let Some((page, _)) = self.next_page(&mut rest).await? {
            revision = page.revision;
            for kv in page.kvs {
                let bytes = translate::key_value(kv).encode_length_delimited_to_vec();
                hash = crc32c_append(hash, &bytes);
            }
        }
        Ok((revision, hash))
    }
}

/// A whole store at a revision, 0 for the newest.
pub(super) fn everything(at: u64) -> RangeQuery {
    let at = (at != 0).then_some(Revision(at));
    RangeQuery { at, ..RangeQuery::new(Bytes::new(), KeyEnd::ToEnd) }
}

impl maintenance_server::Maintenance for Etcd {
    type SnapshotStream = Answers<pb::SnapshotResponse>;

    async fn alarm(&self, request: Request<pb::AlarmRequest>) -> RpcResult<pb::AlarmResponse> {
        let call = self.open(&request).await?;
        let asked = request.into_inner();
        if asked.action() == pb::alarm_request::AlarmAction::Activate {
            let text = "etcdserver: alarms are raised and cleared by the nodes themselves";
            return Err(Status::unimplemented(text));
        }
        let own = self.ctx.node.0;
        let is_asked = (asked.member_id == 0 || asked.member_id == own)
            && matches!(asked.alarm(), pb::AlarmType::None | pb::AlarmType::Nospace);
        let alarm = pb::AlarmType::Nospace as i32;
        let alarms = match is_asked && self.ctx.disk_full.is_full() {
            true => vec![pb::AlarmMember { member_id: own, alarm }],
            false => Vec::new(),
        };
        Ok(Response::new(pb::AlarmResponse { header: call.header_now(), alarms }))
    }

    async fn status(&self, request: Request<pb::StatusRequest>) -> RpcResult<pb::StatusResponse> {
        let call = self.open(&request).await?;
        let status = call.status().await?;
        let ctx = &self.ctx;
        let db_size = i64::try_from(ctx.engine.disk_bytes().unwrap_or(0)).unwrap_or(i64::MAX);
        let own = call.replicas().into_iter().find(|r| r.node == ctx.node);
        let mut errors = Vec::new();
        if status.leader.is_none() {
            errors.push(refusal::no_leader().message().to_owned());
        }
        if ctx.disk_full.is_full() {
            errors.push(format!("memberID:{} alarm:NOSPACE ", ctx.node));
        }
        Ok(Response::new(pb::StatusResponse {
            header: call.header(status.revision),
            version: VERSION.to_owned(),
            db_size,
            db_size_in_use: db_size,
            leader: status.leader.unwrap_or_default().0,
            raft_index: status.commit_index.0,
            raft_term: status.term.0,
            raft_applied_index: status.applied_index.0,
            errors,
            is_learner: own.is_some_and(|r| r.role == Role::Learner),
        }))
    }

    async fn defragment(
        &self,
        request: Request<pb::DefragmentRequest>,
    ) -> RpcResult<pb::DefragmentResponse> {
        let call = self.open(&request).await?;
        // As in etcd, a member that is cut off from the others is defragmented too.
        if call.status().await?.leader.is_some() {
            let _ = call.history_collected().await;
        }
        let engine = self.ctx.engine.clone();
        let erases = request.metadata().contains_key(ERASE_METADATA);
        let work = move || if erases { engine.erase() } else { engine.defragment() };
        let done = tokio::task::spawn_blocking(work).await;
        let done = done.map_err(|error| Status::internal(error.to_string()))?;
        done.map_err(|error| Status::internal(error.to_string()))?;
        let mut response = Response::new(pb::DefragmentResponse { header: call.header_now() });
        if erases {
            response.metadata_mut().insert(ERASE_METADATA, self.ctx.node.0.into());
            self.ctx.erase_log().await.map_err(|it| atoll_transport::status::to_status(&it))?;
        }
        Ok(response)
    }

    async fn hash(&self, request: Request<pb::HashRequest>) -> RpcResult<pb::HashResponse> {
        let call = self.open(&request).await?;
        let (revision, hash) = call.hash_at(0).await?;
        Ok(Response::new(pb::HashResponse { header: call.header(revision), hash }))
    }

    async fn hash_kv(&self, request: Request<pb::HashKvRequest>) -> RpcResult<pb::HashKvResponse> {
        let call = self.open(&request).await?;
        let at = u64::try_from(request.get_ref().revision).unwrap_or(0);
        let status = call.status().await?;
        call.store.check_revision((at > 0).then_some(Revision(at))).map_err(|f| refused(&f))?;
        let (revision, hash) = call.hash_at(at).await?;
        Ok(Response::new(pb::HashKvResponse {
            header: call.header(status.revision.max(revision)),
            hash,
            compact_revision: status.compacted.0 as i64,
            hash_revision: revision.0 as i64,
        }))
    }

    async fn snapshot(
        &self,
        request: Request<pb::SnapshotRequest>,
    ) -> RpcResult<Self::SnapshotStream> {
        let call = self.open(&request).await?;
        let (sender, answers) = mpsc::channel(STREAM_QUEUE);
        let (folder, now) = (self.data.clone(), self.ctx.health.time());
        let task = spawn(Scope::Isolated, async move {
            if let Err(status) = call.send_snapshot((folder, now), sender.clone()).await {
                let _ = sender.send(Err(status)).await;
            }
        });
        Ok(responses_of(task, ReceiverStream::new(answers)))
    }

    async fn move_leader(
        &self,
        request: Request<pb::MoveLeaderRequest>,
    ) -> RpcResult<pb::MoveLeaderResponse> {
        let call = self.open(&request).await?;
        let target = NodeId(request.get_ref().target_id);
        if call.status().await?.leader != Some(self.ctx.node) {
            return Err(refusal::not_leader());
        }
        match call.replicas().iter().find(|r| r.node == target).map(|r| r.role) {
            Some(Role::Voter) => {}
            _ => return Err(refusal::bad_transferee()),
        }
        let moved = self.client.transfer_leader(call.store.shard, target).await;
        match moved {
            Err(failure) if failure.code == Code::PreconditionFailed => {
                Err(refusal::bad_transferee())
            }
            Err(failure) => Err(refused(&failure)),
            Ok(()) => {
                call.store.refresh_status().await;
                Ok(Response::new(pb::MoveLeaderResponse { header: call.header_now() }))
            }
        }
    }
}
