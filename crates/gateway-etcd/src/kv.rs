//! `etcdserverpb.KV`.

use atoll_api::{HistoryOp, Op, Reply};
use atoll_base::{Feature, Revision};
use atoll_cluster::{Consistency, RequestBody, ResponseBody};
use atoll_gateway::etcd::refusal::{self, refused, unexpected};
use atoll_gateway::etcd::translate;
use atoll_gateway::response::RpcResult;
use atoll_gateway::streaming::Answers;
use atoll_runtime::driver::NodeContext;
use atoll_transport::stub::etcdserverpb::kv_server;
use atoll_wire::etcd::etcdserverpb as pb;
use bytes::Bytes;
use tonic::{Request, Response, Status};

use super::range::Plan;
use super::{CallContext, Etcd, check, range_stream, txn};

/// The key for reads that only need the response's revision.
const ANY_KEY: Bytes = Bytes::from_static(&[0]);

impl CallContext {
    /// Reads the store's current revision linearizably.
    pub(super) async fn revision_now(&self) -> Result<Revision, Status> {
        let consistency = Consistency::Linearizable;
        let body = RequestBody::Get { key: ANY_KEY, at: None, consistency };
        match self.ask(body).await.map_err(|f| refused(&f))? {
            ResponseBody::Get { revision, .. } => Ok(revision),
            _ => Err(unexpected("a get")),
        }
    }

    pub(super) async fn apply(&self, op: Op) -> Result<Reply, Status> {
        let ctx = &self.store.ctx;
        ctx.metrics.etcd_writes_pending.inc();
        let mut pending = PendingWrite { ctx, has_failed: true };
        let result = self.keyspace.apply(op).await.map_err(|f| refused(&f));
        pending.end(&result);
        result
    }
}

/// Counts a write until it ends. As in etcd, one that its client gives up on has failed.
struct PendingWrite<'a> {
    ctx: &'a NodeContext,
    has_failed: bool,
}

impl PendingWrite<'_> {
    fn end(&mut self, result: &Result<Reply, Status>) {
        self.has_failed = result.as_ref().is_err_and(|it| it.code() == tonic::Code::Unavailable);
    }
}

impl Drop for PendingWrite<'_> {
    fn drop(&mut self) {
        self.ctx.metrics.etcd_writes_pending.dec();
        if self.has_failed {
            self.ctx.metrics.etcd_writes_failed.inc();
        }
    }
}

impl kv_server::Kv for Etcd {
    type RangeStreamStream = Answers<pb::RangeStreamResponse>;

    async fn range(&self, request: Request<pb::RangeRequest>) -> RpcResult<pb::RangeResponse> {
        check::range(request.get_ref())?;
        let call = self.open(&request).await?;
        let json = request.extensions().get().copied();
        let plan = Plan::new(request.into_inner());
        let (newest, answer) = plan.read(&call, json).await.map_err(|f| refused(&f))?;
        Ok(Response::new(pb::RangeResponse { header: call.header(newest), ..answer }))
    }

    async fn range_stream(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> RpcResult<Self::RangeStreamStream> {
        check::range(request.get_ref())?;
        let call = self.open(&request).await?;
        range_stream::start(call, &Plan::new(request.into_inner())).await.map(Response::new)
    }

    async fn put(&self, request: Request<pb::PutRequest>) -> RpcResult<pb::PutResponse> {
        check::put(request.get_ref())?;
        self.limits.size(request.get_ref())?;
        let call = self.open(&request).await?;
        match call.apply(Op::Put(translate::put(request.into_inner()))).await? {
            Reply::Put { revision, previous } => Ok(Response::new(pb::PutResponse {
                header: call.header(revision),
                prev_kv: previous.map(translate::key_value),
            })),
            _ => Err(unexpected("a put")),
        }
    }

    async fn delete_range(
        &self,
        request: Request<pb::DeleteRangeRequest>,
    ) -> RpcResult<pb::DeleteRangeResponse> {
        check::delete(request.get_ref())?;
        self.limits.size(request.get_ref())?;
        let call = self.open(&request).await?;
        match call.apply(Op::Delete(translate::delete(request.into_inner()))).await? {
            Reply::Delete { revision, deleted, previous } => {
                Ok(Response::new(pb::DeleteRangeResponse {
                    header: call.header(revision),
                    deleted: deleted as i64,
                    prev_kvs: previous.into_iter().map(translate::key_value).collect(),
                }))
            }
            _ => Err(unexpected("a deletion")),
        }
    }

    async fn txn(&self, request: Request<pb::TxnRequest>) -> RpcResult<pb::TxnResponse> {
        check::txn(request.get_ref(), self.limits.txn_ops_max)?;
        self.limits.size(request.get_ref())?;
        let call = self.open(&request).await?;
        let wire = request.into_inner();
        if wire.compare.is_empty() && wire.success.is_empty() && wire.failure.is_empty() {
            // An empty transaction only needs the revision.
            let header = call.header(call.revision_now().await?);
            let answer = pb::TxnResponse { header, succeeded: true, responses: Vec::new() };
            return Ok(Response::new(answer));
        }
        let (op, outline) = txn::decode(wire);
        let is_checked = outline.reads_past();
        let op = if outline.reads_range() && self.ctx.cluster_format().has(Feature::WholeEtcdRanges)
        {
            Op::EtcdRangeTxn(op)
        } else if is_checked {
            Op::EtcdTxn(op)
        } else {
            Op::Txn(op)
        };
        match call.apply(op).await? {
            Reply::Txn { revision, succeeded, results } => {
                let oldest = outline.oldest_read(succeeded, &results).filter(|_| !is_checked);
                call.store.check_revision(oldest).map_err(|f| refused(&f))?;
                let answer = txn::encode(&outline, succeeded, results, revision)?;
                Ok(Response::new(pb::TxnResponse { header: call.header(revision), ..answer }))
            }
            _ => Err(unexpected("a transaction")),
        }
    }

    async fn compact(
        &self,
        request: Request<pb::CompactionRequest>,
    ) -> RpcResult<pb::CompactionResponse> {
        let call = self.open(&request).await?;
        let Ok(revision) = u64::try_from(request.get_ref().revision) else {
            return Err(refusal::compacted());
        };
        match call.apply(Op::History(HistoryOp::CompactForEtcd(Revision(revision)))).await? {
            Reply::Compact { revision, compacted } => {
                call.store.observe_compaction(compacted);
                if request.get_ref().physical {
                    call.history_collected().await?;
                }
                Ok(Response::new(pb::CompactionResponse { header: call.header(revision) }))
            }
            _ => Err(unexpected("a compaction")),
        }
    }
}
