//! `etcdserverpb.Lease`.

use std::time::{Duration, Instant};

use atoll_api::{LeaseOp, LeaseReply, Op, Reply};
use atoll_base::{Code, LeaseId};
use atoll_cluster::{Include, RequestBody, ResponseBody};
use atoll_gateway::access::Login;
use atoll_gateway::access::grpc::login_of;
use atoll_gateway::etcd::refusal::{self, refused, unexpected};
use atoll_gateway::etcd::translate;
use atoll_gateway::response::RpcResult;
use atoll_gateway::streaming::{self, Answers};
use atoll_transport::stub::etcdserverpb::lease_server;
use atoll_wire::etcd::etcdserverpb as pb;
use bytes::Bytes;
use tonic::{Request, Response, Status, Streaming};

use super::{CallContext, Etcd};

/// Maximum TTL in seconds.
pub(super) const TTL_MAX: i64 = 9_000_000_000;
/// A grant that fails after this long has outlasted several elections.
const GRANT_RETRIED_FOR: Duration = Duration::from_secs(5);
const LEASES_PER_PAGE: usize = 10_000;

fn seconds(d: Duration) -> i64 {
    i64::try_from(d.as_secs()).unwrap_or(i64::MAX)
}

impl CallContext {
    /// A header with the newest known revision, for responses that have none of their own.
    pub(super) fn header_now(&self) -> Option<pb::ResponseHeader> {
        Some(self.store.header(self.store.newest()))
    }

    async fn keep_alive(
        &self,
        login: &Login,
        id: i64,
    ) -> Result<pb::LeaseKeepAliveResponse, Status> {
        let leases = vec![LeaseId(id as u64)];
        let (call, at) =
            ("/etcdserverpb.Lease/LeaseKeepAlive", (self.keyspace.name(), &Bytes::new()));
        login.check_renewal(call, at, &leases).await.map_err(|failure| refused(&failure))?;
        match self.keyspace.ask(RequestBody::KeepAlive { leases }).await {
            Ok(ResponseBody::KeptAlive(kept)) => {
                let ttl = kept.first().and_then(|kept| kept.ttl);
                let ttl = ttl.map_or(0, seconds);
                Ok(pb::LeaseKeepAliveResponse { header: self.header_now(), id, ttl })
            }
            Ok(_) => Err(unexpected("a keep-alive")),
            Err(failure) => Err(refused(&failure)),
        }
    }
}

impl lease_server::Lease for Etcd {
    type LeaseKeepAliveStream = Answers<pb::LeaseKeepAliveResponse>;

    async fn lease_grant(
        &self,
        request: Request<pb::LeaseGrantRequest>,
    ) -> RpcResult<pb::LeaseGrantResponse> {
        let began = Instant::now();
        // etcd's clients repeat an `Unavailable` grant a hundred times, so `etcdctl lock` would
        // hang for minutes without a majority.
        let give_up = |status: Status| match status.code() {
            tonic::Code::Unavailable if began.elapsed() >= GRANT_RETRIED_FOR => {
                Status::with_metadata(
                    tonic::Code::Aborted,
                    status.message(),
                    status.metadata().clone(),
                )
            }
            _ => status,
        };
        let owner = login_of(&request)?.owner().map_err(|failure| refused(&failure))?;
        let mut call = self.open(&request).await.map_err(give_up)?;
        call.keyspace = call.keyspace.owned_by(owner);
        let pb::LeaseGrantRequest { ttl, id } = request.into_inner();
        if ttl > TTL_MAX {
            return Err(refusal::lease_ttl_too_large());
        }
        // A TTL that is too short, zero or negative is raised to the minimum.
        let ttl_ms = ttl.max(1) as u64 * 1000;
        let grant = LeaseOp::Grant { id: translate::lease(id), ttl_ms, lock_delay_ms: 0 };
        match call.apply(Op::Lease(grant)).await.map_err(give_up)? {
            Reply::Lease(LeaseReply::Granted { id, ttl_ms }) => {
                Ok(Response::new(pb::LeaseGrantResponse {
                    header: call.header_now(),
                    id: id.0 as i64,
                    ttl: (ttl_ms / 1000) as i64,
                    error: String::new(),
                }))
            }
            _ => Err(unexpected("a grant")),
        }
    }

    async fn lease_revoke(
        &self,
        request: Request<pb::LeaseRevokeRequest>,
    ) -> RpcResult<pb::LeaseRevokeResponse> {
        let call = self.open(&request).await?;
        let Some(id) = translate::lease(request.get_ref().id) else {
            return Err(refusal::lease_not_found());
        };
        match call.apply(Op::Lease(LeaseOp::Revoke { id })).await? {
            Reply::Lease(LeaseReply::Ended { revision, .. }) => {
                Ok(Response::new(pb::LeaseRevokeResponse { header: call.header(revision) }))
            }
            _ => Err(unexpected("a revocation")),
        }
    }

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<pb::LeaseKeepAliveRequest>>,
    ) -> RpcResult<Self::LeaseKeepAliveStream> {
        let call = self.open(&request).await?;
        let (login, mut asked) = (login_of(&request)?, request.into_inner());
        Ok(streaming::spawn(std::future::pending(), |out| async move {
            while let Ok(Some(pb::LeaseKeepAliveRequest { id })) = asked.message().await {
                out.send(call.keep_alive(&login, id).await?).await?;
            }
            Ok(())
        }))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<pb::LeaseTimeToLiveRequest>,
    ) -> RpcResult<pb::LeaseTimeToLiveResponse> {
        let call = self.open(&request).await?;
        let pb::LeaseTimeToLiveRequest { id, keys } = request.into_inner();
        let keys = if keys { Include::Yes } else { Include::No };
        let asked = RequestBody::Lease { id: LeaseId(id as u64), keys };
        let (ttl, granted_ttl, keys) = match call.keyspace.ask(asked).await {
            Ok(ResponseBody::Lease(it)) => (seconds(it.left), seconds(it.ttl), it.keys),
            Ok(_) => return Err(unexpected("a lease")),
            Err(failure) if failure.code == Code::NotFound => (-1, 0, Vec::new()),
            Err(failure) => return Err(refused(&failure)),
        };
        let header = call.header_now();
        Ok(Response::new(pb::LeaseTimeToLiveResponse { header, id, ttl, granted_ttl, keys }))
    }

    async fn lease_leases(
        &self,
        request: Request<pb::LeaseLeasesRequest>,
    ) -> RpcResult<pb::LeaseLeasesResponse> {
        let call = self.open(&request).await?;
        let mut leases: Vec<LeaseId> = Vec::new();
        loop {
            let after = leases.last().copied();
            let page = RequestBody::Leases { after, limit: LEASES_PER_PAGE };
            match call.keyspace.ask(page).await.map_err(|f| refused(&f))? {
                ResponseBody::Leases(page) => {
                    let is_last = page.len() < LEASES_PER_PAGE;
                    leases.extend(page);
                    if is_last {
                        break;
                    }
                }
                _ => return Err(unexpected("a list of leases")),
            }
        }
        let leases = leases.into_iter().map(|id| pb::LeaseStatus { id: id.0 as i64 }).collect();
        Ok(Response::new(pb::LeaseLeasesResponse { header: call.header_now(), leases }))
    }
}
