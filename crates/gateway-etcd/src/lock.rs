//! `v3lockpb.Lock`.

use std::sync::Arc;

use atoll_api::{DeleteOp, KeyEnd, Op, Reply};
use atoll_gateway::etcd::refusal::{self, unexpected};
use atoll_gateway::etcd::translate;
use atoll_gateway::response::RpcResult;
use atoll_transport::stub::v3lockpb::lock_server;
use atoll_wire::etcd::v3lockpb as pb;
use bytes::Bytes;
use tonic::{Request, Response};

use super::Etcd;
use super::queue::QueueEntry;

impl lock_server::Lock for Etcd {
    async fn lock(&self, request: Request<pb::LockRequest>) -> RpcResult<pb::LockResponse> {
        let call = Arc::new(self.open(&request).await?);
        let pb::LockRequest { name, lease } = request.into_inner();
        let Some(lease) = translate::lease(lease) else { return Err(refusal::lease_not_found()) };
        let (place, _) = QueueEntry::take(call.clone(), &name, lease, Bytes::new()).await?;
        let revision = self.or_stopped(&call, place.wait(&name)).await?;
        let (key, _) = place.keep();
        Ok(Response::new(pb::LockResponse { header: call.header(revision), key }))
    }

    async fn unlock(&self, request: Request<pb::UnlockRequest>) -> RpcResult<pb::UnlockResponse> {
        let call = self.open(&request).await?;
        let key = request.into_inner().key;
        if key.is_empty() {
            return Err(refusal::empty_key());
        }
        let delete = DeleteOp { key, end: KeyEnd::Single, prev_kv: false };
        match call.apply(Op::Delete(delete)).await? {
            Reply::Delete { revision, .. } => {
                Ok(Response::new(pb::UnlockResponse { header: call.header(revision) }))
            }
            _ => Err(unexpected("a deletion")),
        }
    }
}
