//! `etcdserverpb.Cluster`: the members are the replicas of the store's shard.
//!
//! A node first joins the cluster (`atoll serve --join`) and can then be added to the store. Each
//! node registers its own addresses.

use std::time::Duration;

use atoll_base::{NodeId, ShardId};
use atoll_client::{NodeRecord, ReplicaMember, Role};
use atoll_cluster::Catalog;
use atoll_gateway::etcd::refusal::{self, refused};
use atoll_gateway::response::RpcResult;
use atoll_transport::stub::etcdserverpb::cluster_server;
use atoll_wire::etcd::etcdserverpb as pb;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::{CallContext, Etcd};

/// How long a call waits for a membership change, which continues after a timeout.
const CHANGE_WAIT: Duration = Duration::from_secs(60);
/// Timeout and poll interval for a membership change to reach this node's catalog.
const CATALOG_WAIT: Duration = Duration::from_secs(1);
const CATALOG_POLL: Duration = Duration::from_millis(5);

fn address(url: &str) -> &str {
    url.split_once("://").map_or(url, |(_, rest)| rest).trim_end_matches('/')
}

fn member(node: &NodeRecord, role: Role, scheme: &str) -> pb::Member {
    let url = |address: &str| format!("{scheme}://{address}");
    pb::Member {
        id: node.id.0,
        name: format!("node-{}", node.id),
        peer_ur_ls: vec![url(&node.peer_address)],
        client_ur_ls: vec![url(&node.client_address)],
        is_learner: role == Role::Learner,
    }
}

fn members_in(catalog: &Catalog, shard: ShardId, scheme: &str) -> Vec<pb::Member> {
    let role = |node: &NodeRecord| catalog.shard(shard)?.record.descriptor.role_of(node.id);
    catalog.nodes().filter_map(|node| Some(member(node, role(node)?, scheme))).collect()
}

impl CallContext {
    /// The store's replicas, as this node knows them.
    pub(super) fn replicas(&self) -> Vec<ReplicaMember> {
        let shard = self.store.shard;
        self.store.ctx.catalog.with(|catalog| {
            catalog.shard(shard).map(|s| s.record.descriptor.members.clone()).unwrap_or_default()
        })
    }

    fn members(&self, scheme: &str) -> Vec<pb::Member> {
        self.store.ctx.catalog.with(|catalog| members_in(catalog, self.store.shard, scheme))
    }

    fn role_of(&self, node: u64) -> Option<Role> {
        self.replicas().iter().find(|r| r.node.0 == node).map(|r| r.role)
    }

    /// Waits briefly for the wanted role and returns the current one. A caller that changed the
    /// members through another node must not see the earlier state.
    async fn role_once(&self, node: u64, is_wanted: impl Fn(Option<Role>) -> bool) -> Option<Role> {
        let until = Instant::now() + CATALOG_WAIT;
        loop {
            let role = self.role_of(node);
            if is_wanted(role) || Instant::now() >= until {
                return role;
            }
            tokio::time::sleep(CATALOG_POLL).await;
        }
    }

    /// The node with one of these peer URLs.
    fn node_at(&self, urls: &[String]) -> Option<NodeId> {
        self.store.ctx.catalog.with(|catalog| {
            let is_it = |n: &&NodeRecord| urls.iter().any(|u| address(u) == n.peer_address);
            catalog.nodes().find(is_it).map(|n| n.id)
        })
    }
}

impl cluster_server::Cluster for Etcd {
    async fn member_add(
        &self,
        request: Request<pb::MemberAddRequest>,
    ) -> RpcResult<pb::MemberAddResponse> {
        let call = self.open(&request).await?;
        let pb::MemberAddRequest { peer_ur_ls, is_learner } = request.into_inner();
        let Some(node) = call.node_at(&peer_ur_ls) else {
            let text = format!(
                "etcdserver: no node of this cluster has the URL {}: start it with atoll serve \
                 --join first",
                peer_ur_ls.join(", ")
            );
            return Err(Status::failed_precondition(text));
        };
        if call.role_of(node.0).is_some() {
            return Err(refusal::peer_urls_exist());
        }
        let joining = if is_learner { Role::Learner } else { Role::Voter };
        let change = self.client.change_members(node).shard(call.store.shard);
        change.wait(CHANGE_WAIT).add(joining).await.map_err(|f| refused(&f))?;
        call.role_once(node.0, |role| role.is_some()).await;
        let members = call.members(self.scheme);
        let member = members.iter().find(|m| m.id == node.0).cloned();
        let header = call.header_now();
        Ok(Response::new(pb::MemberAddResponse { header, member, members }))
    }

    async fn member_remove(
        &self,
        request: Request<pb::MemberRemoveRequest>,
    ) -> RpcResult<pb::MemberRemoveResponse> {
        let call = self.open(&request).await?;
        let id = request.get_ref().id;
        if call.role_once(id, |role| role.is_some()).await.is_none() {
            return Err(refusal::member_not_found());
        }
        let change = self.client.change_members(NodeId(id)).shard(call.store.shard);
        change.wait(CHANGE_WAIT).remove().await.map_err(|f| refused(&f))?;
        call.role_once(id, |role| role.is_none()).await;
        let (header, members) = (call.header_now(), call.members(self.scheme));
        Ok(Response::new(pb::MemberRemoveResponse { header, members }))
    }

    async fn member_update(
        &self,
        request: Request<pb::MemberUpdateRequest>,
    ) -> RpcResult<pb::MemberUpdateResponse> {
        let call = self.open(&request).await?;
        let pb::MemberUpdateRequest { id, peer_ur_ls } = request.into_inner();
        if call.role_once(id, |role| role.is_some()).await.is_none() {
            return Err(refusal::member_not_found());
        }
        if call.node_at(&peer_ur_ls) != Some(NodeId(id)) {
            let text = "etcdserver: a node registers its own addresses: restart it with its new \
                        addresses";
            return Err(Status::failed_precondition(text));
        }
        let (header, members) = (call.header_now(), call.members(self.scheme));
        Ok(Response::new(pb::MemberUpdateResponse { header, members }))
    }

    async fn member_list(
        &self,
        request: Request<pb::MemberListRequest>,
    ) -> RpcResult<pb::MemberListResponse> {
        let call = self.open(&request).await?;
        let members = if request.get_ref().linearizable {
            let newest = call.client.newest_catalog().await.map_err(|f| refused(&f))?;
            members_in(&newest, call.store.shard, self.scheme)
        } else {
            call.members(self.scheme)
        };
        Ok(Response::new(pb::MemberListResponse { header: call.header_now(), members }))
    }

    async fn member_promote(
        &self,
        request: Request<pb::MemberPromoteRequest>,
    ) -> RpcResult<pb::MemberPromoteResponse> {
        let call = self.open(&request).await?;
        let id = request.get_ref().id;
        match call.role_once(id, |role| role == Some(Role::Learner)).await {
            None => return Err(refusal::member_not_found()),
            Some(Role::Learner) => {}
            Some(_) => return Err(refusal::not_learner()),
        }
        let change = self.client.change_members(NodeId(id)).shard(call.store.shard);
        change.wait(CHANGE_WAIT).promote().await.map_err(|f| refused(&f))?;
        call.role_once(id, |role| role != Some(Role::Learner)).await;
        let (header, members) = (call.header_now(), call.members(self.scheme));
        Ok(Response::new(pb::MemberPromoteResponse { header, members }))
    }
}
