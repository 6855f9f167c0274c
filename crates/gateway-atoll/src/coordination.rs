//! The gRPC service for leases, locks, semaphores and elections, for clients that manage their own
//! sessions. Any node forwards a request to the shard's leader.

use std::time::Duration;

use atoll_api::{CommandId, KeyEnd, Op, Reply};
use atoll_base::{Code, Failure, Happened};
use atoll_client::{Bytes, Client, Include, Keyspace, LeaseId, LockOp};
use atoll_cluster::KeepAliveResponse;
use atoll_gateway::access::grpc::login_of;
use atoll_gateway::access::{Login, in_order};
use atoll_gateway::cut_off::Awaited;
use atoll_gateway::response::RpcResult;
use atoll_gateway::streaming::{
    self, Answers, Responder, heartbeat_interval, on_stop, with_heartbeats,
};
use atoll_transport::call::{
    decode_acquire, decode_cancel, decode_keep_alive, decode_lease_grant, decode_lease_revoke,
    decode_proclaim, decode_release, decode_set_semaphore, encode_kept_alive, encode_lease_status,
    encode_lock_info, encode_observed, encode_reply,
};
use atoll_transport::stub::v1::coordination_server;
use atoll_wire::v1 as pb;
use pb::response::Body;
use tonic::{Request, Response, Status, Streaming};

use super::Services;
use super::kv::{apply, execute};
use super::request::{TIMEOUT_MAX, invalid, keyspace_of, mismatch, refused, time_to_serve};
use super::response_size::fitting;

/// The error that ends a waiting call on shutdown.
fn stopping() -> Failure {
    let text = "this node is stopping, retry on another one; a waiting request keeps its place";
    Failure::new(Code::ShuttingDown, text).with_happened(Happened::Maybe)
}

fn lock_of(keyspace: &Keyspace, name: &Bytes) -> Awaited {
    Awaited::Keys(keyspace.name().to_owned(), name.clone(), KeyEnd::Single)
}

/// The routing key of a lease. An empty key selects the first shard.
fn key_of(key: Bytes) -> Bytes {
    if key.is_empty() { Bytes::from_static(&[0]) } else { key }
}

/// Executes a command on a lock. The response is empty unless it reports a token or a holder.
async fn lock(
    keyspace: &Keyspace,
    id: Option<CommandId>,
    op: LockOp,
) -> Result<Option<pb::AcquireResponse>, Status> {
    let key = op.lock().cloned().unwrap_or_default();
    match execute(keyspace, key, id, Op::Lock(op)).await? {
        Body::Acquire(acquired) => Ok(Some(acquired)),
        Body::LockDone(_) => Ok(None),
        _ => Err(mismatch()),
    }
}

/// Serves a keepalive stream, one request at a time.
async fn keep(
    client: Client,
    login: Login,
    mut requests: Streaming<pb::KeepAliveRequest>,
    out: Responder<pb::KeepAliveResponse>,
) -> Result<(), Status> {
    while let Ok(Some(mut wire)) = requests.message().await {
        let name = std::mem::take(&mut wire.keyspace);
        let keyspace = keyspace_of(&client, &Request::new(()), &name);
        let key = key_of(std::mem::take(&mut wire.key));
        let answer = async {
            let (call, leases) = ("/atoll.v1.Coordination/KeepAlive", decode_keep_alive(wire)?);
            let allowed = login.check_renewal(call, (keyspace.name(), &key), &leases).await?;
            keyspace.keep_alive(&key, allowed).await.map(|kept| in_order(&leases, &kept))
        };
        let kept: Vec<KeepAliveResponse> = answer.await.map_err(refused)?;
        out.send(encode_kept_alive(kept)).await?;
    }
    Ok(())
}

impl coordination_server::Coordination for Services {
    type KeepAliveStream = Answers<pb::KeepAliveResponse>;
    type ObserveStream = Answers<pb::ObserveResponse>;

    async fn grant_lease(
        &self,
        request: Request<pb::LeaseGrantRequest>,
    ) -> RpcResult<pb::LeaseGrantResponse> {
        let owner = login_of(&request)?.owner().map_err(refused)?;
        let (keyspace, mut wire) = self.unpack(request, |it| &it.keyspace);
        let keyspace = keyspace.owned_by(owner);
        let id = self.id_for(wire.id.take(), &wire);
        let key = std::mem::take(&mut wire.key);
        if key.is_empty() {
            let lease = (wire.lease != 0).then_some(LeaseId(wire.lease));
            let times = [wire.ttl_ms, wire.lock_delay_ms].map(Duration::from_millis).into();
            let (lease, ttl) = keyspace.grant_lease(id, lease, times).await.map_err(refused)?;
            let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
            return Ok(Response::new(pb::LeaseGrantResponse { lease: lease.0, ttl_ms }));
        }
        match execute(&keyspace, key, id, Op::Lease(decode_lease_grant(&wire))).await? {
            Body::LeaseGrant(done) => Ok(Response::new(done)),
            _ => Err(mismatch()),
        }
    }

    async fn revoke_lease(
        &self,
        request: Request<pb::LeaseRevokeRequest>,
    ) -> RpcResult<pb::LeaseRevokeResponse> {
        let (keyspace, mut wire) = self.unpack(request, |it| &it.keyspace);
        let id = self.id_for(wire.id.take(), &wire);
        let key = key_of(std::mem::take(&mut wire.key));
        let op = decode_lease_revoke(&wire).map_err(refused)?;
        match execute(&keyspace, key, id, Op::Lease(op)).await? {
            Body::LeaseRevoke(done) => Ok(Response::new(done)),
            _ => Err(mismatch()),
        }
    }

    async fn keep_alive(
        &self,
        request: Request<Streaming<pb::KeepAliveRequest>>,
    ) -> RpcResult<Self::KeepAliveStream> {
        let (client, login) = (self.client.clone(), login_of(&request)?);
        let stopped = on_stop(self.stop.clone(), refused(stopping()));
        Ok(streaming::spawn(stopped, |out| keep(client, login, request.into_inner(), out)))
    }

    async fn show_lease(
        &self,
        request: Request<pb::LeaseShowRequest>,
    ) -> RpcResult<pb::LeaseShowResponse> {
        let (keyspace, wire) = self.unpack(request, |it| &it.keyspace);
        if wire.outside.is_some() {
            let text = "request refused: the field outside is for the sessions of nodes";
            return Err(invalid(text));
        }
        let keys = if wire.keys { Include::Yes } else { Include::No };
        let status = keyspace.lease_status(&key_of(wire.key), LeaseId(wire.lease), keys).await;
        let mut status = encode_lease_status(status.map_err(refused)?);
        status.keys.truncate(fitting(&status.keys, Bytes::len));
        Ok(Response::new(status))
    }

    async fn list_leases(
        &self,
        request: Request<pb::LeaseListRequest>,
    ) -> RpcResult<pb::LeaseListResponse> {
        let (keyspace, wire) = self.unpack(request, |it| &it.keyspace);
        let limit = match wire.limit {
            0 => usize::MAX,
            limit => usize::try_from(limit).unwrap_or(usize::MAX),
        };
        let after = (wire.after != 0).then_some(LeaseId(wire.after));
        let leases = keyspace.leases_after(&key_of(wire.key), after, limit).await;
        let leases = leases.map_err(refused)?.into_iter().map(|id| id.0).collect();
        Ok(Response::new(pb::LeaseListResponse { leases }))
    }

    async fn acquire(
        &self,
        request: Request<pb::AcquireRequest>,
    ) -> RpcResult<pb::AcquireResponse> {
        let keyspace = keyspace_of(&self.client, &request, &request.get_ref().keyspace);
        let wait_max = time_to_serve(&request).unwrap_or(TIMEOUT_MAX);
        let mut wire = request.into_inner();
        let id = wire.id.take();
        // A retry may wait only for the time that is left.
        let id = self.id_for(id, &pb::AcquireRequest { wait_ms: 0, ..wire.clone() });
        let op = decode_acquire(wire).map_err(refused)?;
        let end = self.call_end(lock_of(&keyspace, &op.claim.lock), refused(stopping()));
        let ask = async |keyspace: Keyspace| {
            if id.is_none() {
                return keyspace.claim(&op, wait_max).await.map(Reply::Lock);
            }
            let (key, op) = (op.claim.lock.clone(), Op::Lock(LockOp::Acquire(op.clone())));
            let keyspace = keyspace.with_timeout(wait_max);
            tokio::select! {
                biased;
                // The request may still be in the queue there.
                it = keyspace.renamed() => Err(it.with_happened(Happened::Maybe)),
                reply = apply(&keyspace, key, id, op) => reply,
            }
        };
        // The response names the keyspace that has granted the lock.
        let asked = async {
            loop {
                let keyspace_id = keyspace.id().await?;
                match ask(keyspace.bound_to(keyspace_id)).await {
                    Err(failure) if keyspace.has_moved_from(keyspace_id, &failure) => {}
                    reply => return Ok((keyspace_id.0, encode_reply(reply?)?)),
                }
            }
        };
        let (keyspace_id, reply) = tokio::select! {
            asked = asked => asked.map_err(refused)?,
            status = end => return Err(status),
        };
        match reply {
            Body::Acquire(acquired) => {
                Ok(Response::new(pb::AcquireResponse { keyspace_id, ..acquired }))
            }
            _ => Err(mismatch()),
        }
    }

    async fn release(
        &self,
        request: Request<pb::ReleaseRequest>,
    ) -> RpcResult<pb::ReleaseResponse> {
        let (keyspace, mut wire) = self.unpack(request, |it| &it.keyspace);
        let id = self.id_for(wire.id.take(), &wire);
        lock(&keyspace, id, decode_release(wire).map_err(refused)?).await?;
        Ok(Response::new(pb::ReleaseResponse {}))
    }

    async fn cancel_acquire(
        &self,
        request: Request<pb::CancelAcquireRequest>,
    ) -> RpcResult<pb::CancelAcquireResponse> {
        let (keyspace, mut wire) = self.unpack(request, |it| &it.keyspace);
        let id = self.id_for(wire.id.take(), &wire);
        let acquired = lock(&keyspace, id, decode_cancel(wire).map_err(refused)?).await?;
        Ok(Response::new(pb::CancelAcquireResponse { token: acquired.map_or(0, |a| a.token) }))
    }

    async fn show_lock(&self, request: Request<pb::LockRequest>) -> RpcResult<pb::LockResponse> {
        let keyspace = keyspace_of(&self.client, &request, &request.get_ref().keyspace);
        let info = keyspace.lock_info(&request.into_inner().lock).await.map_err(refused)?;
        Ok(Response::new(encode_lock_info(info)))
    }

    async fn set_semaphore(
        &self,
        request: Request<pb::SetSemaphoreRequest>,
    ) -> RpcResult<pb::SetSemaphoreResponse> {
        let owner = login_of(&request)?.owner().map_err(refused)?;
        let (keyspace, mut wire) = self.unpack(request, |it| &it.keyspace);
        let id = self.id_for(wire.id.take(), &wire);
        lock(&keyspace.owned_by(owner), id, decode_set_semaphore(wire)).await?;
        Ok(Response::new(pb::SetSemaphoreResponse {}))
    }

    async fn proclaim(
        &self,
        request: Request<pb::ProclaimRequest>,
    ) -> RpcResult<pb::ProclaimResponse> {
        let (keyspace, mut wire) = self.unpack(request, |it| &it.keyspace);
        let id = self.id_for(wire.id.take(), &wire);
        lock(&keyspace, id, decode_proclaim(wire).map_err(refused)?).await?;
        Ok(Response::new(pb::ProclaimResponse {}))
    }

    async fn observe(
        &self,
        request: Request<pb::ObserveRequest>,
    ) -> RpcResult<Self::ObserveStream> {
        let keyspace = keyspace_of(&self.client, &request, &request.get_ref().keyspace);
        let end = self.call_end(lock_of(&keyspace, &request.get_ref().lock), refused(stopping()));
        let interval = heartbeat_interval(request.get_ref().heartbeat_ms).map_err(refused)?;
        let mut observation = keyspace.election(request.into_inner().lock).observe();
        let changes = streaming::spawn(end, |out| async move {
            loop {
                let leadership = observation.next().await.map_err(refused)?;
                out.send_and_pause(encode_observed(leadership)).await?;
            }
        });
        let heartbeat = pb::ObserveResponse { heartbeat: true, leadership: None };
        Ok(with_heartbeats(changes, interval, heartbeat))
    }
}
