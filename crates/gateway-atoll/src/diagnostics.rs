//! The service `Diagnostics`: each node filters its own records, and the called one merges them.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use atoll_base::{Code, Failure, NodeId};
use atoll_client::diagnostics::{close_client, inspect_node};
use atoll_gateway::access::grpc::login_of;
use atoll_gateway::access::{Login, Stage, Viewer};
use atoll_gateway::response::RpcResult;
use atoll_runtime::diagnostics::{Kind, caller_of};
use atoll_transport::stub::v1::diagnostics_server;
use atoll_wire::v1 as pb;
use futures_util::future::join_all;
use tonic::{Request, Response};

use super::Services;
use super::request::{invalid, refused};

const LIMIT_DEFAULT: u32 = 100;
const LIMIT_MAX: u32 = 10_000;
/// The callers that are shown for a hot key.
const CALLERS_MAX: usize = 5;

impl diagnostics_server::Diagnostics for Services {
    async fn inspect(
        &self,
        request: Request<pb::InspectRequest>,
    ) -> RpcResult<pb::InspectResponse> {
        let login = on_behalf(login_of(&request)?, &request.get_ref().viewer).map_err(refused)?;
        let mut request = request.into_inner();
        let (kind, limit) = (&*request.event_kind, request.limit);
        if !kind.is_empty() && !Kind::NAMES.contains(&kind) {
            let known = Kind::NAMES.join(", ");
            return Err(invalid(format!("the kind {kind:.32} is not one of {known}")));
        }
        if limit > LIMIT_MAX {
            return Err(invalid(format!(
                "the limit is {limit}, and at most {LIMIT_MAX} is allowed"
            )));
        }
        let limit = if limit == 0 { LIMIT_DEFAULT } else { limit };
        let mut all = self.own_records(&request, &login.viewer(Stage::ReadOnly).map_err(refused)?);
        if !request.local {
            // A key that is hot in the sum may be far from the top on each node.
            request.limit = limit.max(LIMIT_DEFAULT);
            self.add_other_nodes(&login, &request, &mut all).await;
        }
        Ok(Response::new(sorted(all, limit as usize)))
    }

    async fn close_client(
        &self,
        request: Request<pb::CloseClientRequest>,
    ) -> RpcResult<pb::CloseClientResponse> {
        let login = on_behalf(login_of(&request)?, &request.get_ref().viewer).map_err(refused)?;
        let pb::CloseClientRequest { node, connection, forwarded, .. } = request.into_inner();
        let address =
            self.ctx.catalog.with(|it| Some(it.node(NodeId(node))?.client_address.clone()));
        let closed = if node == self.ctx.node.0 {
            let viewer = login.viewer(Stage::Confirmed).map_err(refused)?;
            self.ctx.diagnostics.clients.close(connection, |user| viewer.sees_user(user))
        } else if address.is_some() && !forwarded {
            let viewer = login.name_for_relay().map_err(refused)?;
            let request = pb::CloseClientRequest { node, connection, viewer, forwarded: true };
            close_client(&self.client, address, request).await.map_err(refused)?;
            true
        } else {
            false
        };
        if !closed {
            let text = format!("client {node}-{connection} is not connected");
            return Err(refused(Failure::new(Code::NotFound, text)));
        }
        Ok(Response::new(pb::CloseClientResponse {}))
    }
}

/// Only a node may name the user for whom it asks.
fn on_behalf(login: Login, viewer: &Option<String>) -> Result<Login, Failure> {
    viewer.as_ref().map_or(Ok(login.clone()), |name| login.relayed(name))
}

impl Services {
    fn own_records(&self, asked: &pb::InspectRequest, viewer: &Viewer) -> pb::InspectResponse {
        let (diagnostics, mut all) = (&self.ctx.diagnostics, pb::InspectResponse::default());
        if asked.slow {
            all.slow = diagnostics.slow_requests();
            all.slow
                .retain(|it| it.time_ms >= asked.since_ms && viewer.sees(&it.requester, &it.keys));
        }
        if asked.clients {
            all.clients = diagnostics.clients.report(self.ctx.node);
            all.clients.retain(|it| viewer.sees(&it.requester, &None));
        }
        if asked.hot_keys {
            all.hot_keys = diagnostics.hot_keys();
            all.hot_keys.retain(|it| it.keys.as_ref().is_some_and(|keys| viewer.sees_keys(keys)));
        }
        if asked.events {
            all.events = diagnostics.events.report();
            all.events.retain(|it| {
                it.time_ms >= asked.since_ms
                    && (asked.event_kind.is_empty() || it.kind == asked.event_kind)
                    && viewer.sees(&it.requester, &it.keys)
            });
        }
        all
    }

    async fn add_other_nodes(
        &self,
        login: &Login,
        request: &pb::InspectRequest,
        all: &mut pb::InspectResponse,
    ) {
        let others: Vec<_> = self.ctx.catalog.with(|catalog| {
            let others = catalog.reachable_nodes().filter(|it| it.id != self.ctx.node);
            others.map(|it| (it.id.0, it.client_address.clone())).collect()
        });
        let ask = others.iter().map(|(_, address)| async {
            let request = pb::InspectRequest { viewer: login.name_for_relay()?, ..request.clone() };
            inspect_node(&self.client, address, request).await
        });
        for ((node, _), response) in others.iter().zip(join_all(ask).await) {
            match response {
                Ok(theirs) => {
                    all.slow.extend(theirs.slow);
                    all.clients.extend(theirs.clients);
                    all.hot_keys.extend(theirs.hot_keys);
                    all.events.extend(theirs.events);
                }
                Err(failure) => {
                    all.missing.push(pb::inspect_response::Missing {
                        node: *node,
                        reason: failure.message,
                    });
                }
            }
        }
    }
}

fn sorted(mut all: pb::InspectResponse, limit: usize) -> pb::InspectResponse {
    all.slow.sort_by_key(|it| Reverse(it.time_ms));
    all.slow.truncate(limit);
    all.events.sort_by_key(|it| Reverse(it.time_ms));
    all.events.truncate(limit);
    all.clients.sort_by(|a, b| {
        let held = |it: &pb::ClientConnection| it.watches + it.leases;
        b.requests_per_second.total_cmp(&a.requests_per_second).then(held(b).cmp(&held(a)))
    });
    all.clients.truncate(limit);
    all.hot_keys = summed(all.hot_keys);
    all.hot_keys.truncate(limit);
    all
}

/// Adds up the entries of each key and of each of its callers, and sorts both.
fn summed(entries: Vec<pb::HotKey>) -> Vec<pb::HotKey> {
    let mut sums = BTreeMap::<_, (pb::HotKey, BTreeMap<_, pb::hot_key::Caller>)>::new();
    for entry in entries {
        let keys = entry.keys.clone().unwrap_or_default();
        let id = (keys.keyspace, keys.start, keys.end, keys.stream, keys.incomplete);
        let (sum, callers) = sums.entry(id).or_default();
        (sum.keys, sum.reads, sum.writes) =
            (entry.keys, sum.reads + entry.reads, sum.writes + entry.writes);
        for caller in entry.callers {
            let Some(requester) = caller.requester else { continue };
            let sum = callers.entry(caller_of(&requester)).or_default();
            sum.requester.get_or_insert(requester);
            sum.requests += caller.requests;
        }
    }
    let with_callers = |(key, callers): (pb::HotKey, BTreeMap<_, _>)| {
        let mut callers: Vec<pb::hot_key::Caller> = callers.into_values().collect();
        callers.sort_by(|a, b| b.requests.total_cmp(&a.requests));
        callers.truncate(CALLERS_MAX);
        pb::HotKey { callers, ..key }
    };
    let mut all: Vec<_> = sums.into_values().map(with_callers).collect();
    all.sort_by(|a, b| (b.reads + b.writes).total_cmp(&(a.reads + a.writes)));
    all
}
