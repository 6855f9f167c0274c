//! Keyspaces and the cluster, for clients in any language.

use std::time::Duration;

use atoll_api::{Command, Op, Reply};
use atoll_base::{ClusterFormat, Code, Failure, NodeId, ShardId, Time};
use atoll_client::{
    Bytes, Client, Descriptor, KeyspaceInfo, MoveStatus, NodeInfo, NodeStatus, OperationInfo,
    Placement, Role, RoundTrips,
};
use atoll_cluster::{Catalog, auth, plan};
use atoll_gateway::access::Stage;
use atoll_gateway::access::grpc::login_of;
use atoll_gateway::cut_off::{Awaited, cut_off};
use atoll_gateway::response::RpcResult;
use atoll_gateway::site::{VERSION, resident_bytes};
use atoll_runtime::config::SettingText;
use atoll_runtime::spawn::{Scope, spawn};
use atoll_transport::call::{
    command_id, decode_change, decode_policy, decode_spec, encode_member, encode_policy,
    encode_status,
};
use atoll_transport::limits::CATALOG_REVISION;
use atoll_transport::stub::v1::admin_server;
use atoll_wire::v1 as pb;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::Services;
use super::request::{invalid, keyspace_of, mismatch, refused};

/// How long a call waits for a membership change. A retry continues to wait for it.
const MEMBERS_WAIT: Duration = Duration::from_secs(60);

fn encode_keyspace(info: KeyspaceInfo, client: &Client) -> pb::Keyspace {
    let in_sync = |shard: &Descriptor| client.in_sync(shard.shard).unwrap_or_default();
    let with_in_sync = |shard: Descriptor| {
        let record = in_sync(&shard);
        pb::Shard {
            primary: record.primary.map_or(0, |node| node.0),
            in_sync: record.nodes.iter().map(|node| node.0).collect(),
            ..encode_shard(shard)
        }
    };
    let (record, catalog) = (info.keyspace, client.catalog());
    let starts = info.shards.iter().skip(1).map(|s| s.start.clone());
    let splits = if record.protocol.is_hashed() { Vec::new() } else { starts.collect() };
    pb::Keyspace {
        id: record.id.0,
        spec: Some(pb::KeyspaceSpec {
            name: record.name,
            protocol: record.protocol.name().to_owned(),
            replicas: record.replicas,
            shards: info.shards.len() as u32,
            split_keys: splits,
            lease_reads: record.options.lease_reads,
            history_revisions: record.options.history_revisions,
            min_in_sync: info.shards.first().map_or(0, |shard| in_sync(shard).min_in_sync),
            regions: catalog.region_policy(record.id).map(encode_policy),
        }),
        placement: Some(encode_placement(Placement::of(&catalog, record.id))),
        shards: info.shards.into_iter().map(with_in_sync).collect(),
    }
}

fn encode_placement(placement: Placement) -> pb::Placement {
    let (policy, holds) = (Some(encode_policy(&placement.policy)), placement.holds());
    let problems = placement.problems.into_iter().map(|it| pb::placement::Problem {
        text: it.text,
        shards: it.shards.iter().map(|shard| shard.0).collect(),
        outside: it.is_outside,
    });
    pb::Placement { policy, holds, problems: problems.collect() }
}

fn encode_shard(shard: Descriptor) -> pb::Shard {
    let member = |m: atoll_client::ReplicaMember| atoll_raft::Member { node: m.node, role: m.role };
    pb::Shard {
        id: shard.shard.0,
        start: shard.start,
        end: shard.end,
        epoch: shard.epoch.0,
        members: shard.members.into_iter().map(|m| encode_member(member(m))).collect(),
        ..Default::default()
    }
}

fn encode_node(status: NodeStatus, catalog: &Catalog) -> pb::NodeStatus {
    let mut wire = pb::NodeStatus {
        region: catalog
            .balance()
            .region(status.node.id)
            .map(ToString::to_string)
            .unwrap_or_default(),
        id: status.node.id.0,
        client_address: status.node.client_address,
        peer_address: status.node.peer_address,
        http_address: status.node.http_address,
        ..Default::default()
    };
    if let Ok(facts) = status.facts {
        wire.version = facts.version;
        wire.format = facts.format.0 as u32;
        wire.format_max = facts.format_max.0 as u32;
        wire.uptime_ms = u64::try_from(facts.uptime.as_millis()).unwrap_or(u64::MAX);
        let now_ms = std::time::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_millis() as i64);
        wire.clock_ms = facts.clock_offset_ms.map_or(0, |offset| now_ms.saturating_add(offset));
        wire.disk_used_bytes = facts.disk_used_bytes;
        wire.disk_free_bytes = facts.disk_free_bytes;
        wire.memory_bytes = facts.memory_bytes;
    }
    match status.replicas {
        Ok(replicas) => wire.shards = replicas.into_iter().map(encode_status).collect(),
        Err(failure) => wire.error = failure.to_string(),
    }
    wire
}

fn encode_moves(moves: Vec<MoveStatus>) -> pb::MovesResponse {
    let encode = |it: MoveStatus| pb::MoveStatus {
        shard: it.shard.0,
        change: it.change,
        state: it.state,
        from_node: it.from.unwrap_or_default().0,
        to_node: it.to.unwrap_or_default().0,
        started: it.is_started,
        sent_bytes: it.sent_bytes,
        total_bytes: it.total_bytes,
    };
    pb::MovesResponse { moves: moves.into_iter().map(encode).collect() }
}

fn encode_hot_shard(it: atoll_client::HotShard) -> pb::usage_response::Shard {
    pb::usage_response::Shard {
        id: it.shard.0,
        keyspace: it.keyspace,
        leader: it.usage.leader.unwrap_or_default().0,
        load: it.usage.load(),
        reads: it.usage.reads,
        writes: it.usage.writes,
        written_bytes: it.usage.written_bytes,
        bytes: it.usage.bytes,
        reason: it.reason,
    }
}

impl Services {
    /// This node's own status.
    async fn own_status(&self) -> Result<NodeStatus, Failure> {
        let ctx = &self.ctx;
        let known = ctx.catalog.with(|c| c.node(ctx.node).cloned());
        let node = known.ok_or_else(|| {
            let text = format!("node {} has no catalog yet that lists it", ctx.node);
            Failure::new(Code::NoLeader, text)
        })?;
        let facts = NodeInfo {
            version: VERSION.to_owned(),
            format_max: ClusterFormat::NEWEST,
            format: ctx.format(),
            uptime: ctx.now().since(Time::ZERO),
            clock_offset_ms: Some(0),
            disk_used_bytes: ctx.disk_used_bytes(),
            disk_free_bytes: ctx.metrics.disk_free.get(),
            memory_bytes: resident_bytes(),
        };
        Ok(NodeStatus { node, replicas: self.client.replicas_of(ctx.node).await, facts: Ok(facts) })
    }
}

impl admin_server::Admin for Services {
    type MovesStream = ReceiverStream<Result<pb::MovesResponse, Status>>;

    async fn create_keyspace(
        &self,
        request: Request<pb::CreateKeyspaceRequest>,
    ) -> RpcResult<pb::CreateKeyspaceResponse> {
        let wire = request.into_inner().spec.unwrap_or_default();
        let policy = decode_policy(wire.regions.as_ref()).map_err(refused)?;
        let min_in_sync = Some(wire.min_in_sync).filter(|min| *min != 0);
        let spec = decode_spec(wire).map_err(refused)?;
        let created = self.client.create_keyspace_in(&spec, min_in_sync, &policy).await;
        let created = created.map_err(refused)?;
        let keyspace = Some(encode_keyspace(created, &self.client));
        Ok(Response::new(pb::CreateKeyspaceResponse { keyspace }))
    }

    async fn change_catalog(
        &self,
        request: Request<pb::CatalogChange>,
    ) -> RpcResult<pb::CatalogChangeResponse> {
        const CALL: &str = "/atoll.v1.Admin/ChangeCatalog";
        let (login, system) = (login_of(&request)?, keyspace_of(&self.client, &request, "system"));
        let wire = request.into_inner();
        let change = decode_change(wire.change).map_err(refused)?;
        let is_for_users = matches!(change, plan::Change::Users(_));
        if is_for_users {
            login.check_users(CALL).map_err(refused)?;
        }
        let down = self.client.nodes_to_avoid(&change).await;
        let catalog = self.client.newest_catalog().await.map_err(refused)?;
        let (txn, more) = change.plan_avoiding(&catalog, &down).map_err(refused)?;
        if is_for_users {
            login.audit_change(CALL, &catalog.auth().describe(&txn.then));
        }
        let reply = match wire.id.map(command_id) {
            None => system.apply(Op::Txn(txn)).await,
            id => system.carry_out(&Bytes::new(), Command { id, op: Op::Txn(txn) }).await,
        };
        let Reply::Txn { succeeded, revision, results } = reply.map_err(refused)? else {
            return Err(mismatch());
        };
        let (revision, records) = (if succeeded { revision.0 } else { 0 }, results.len() as u64);
        Ok(Response::new(pb::CatalogChangeResponse { revision, records, more }))
    }

    async fn change_password(
        &self,
        request: Request<pb::ChangePasswordRequest>,
    ) -> RpcResult<pb::ChangePasswordResponse> {
        let (login, wire) = (login_of(&request)?, request.into_inner());
        let [old, new] = [wire.old_password, wire.new_password].map(auth::Secret::new);
        let done = login.change_password(old, new).await.map_err(refused)?;
        let [applied, pending] =
            [done.applied, done.pending].map(|all| all.iter().map(|it| it.0).collect());
        Ok(Response::new(pb::ChangePasswordResponse { applied, pending }))
    }

    async fn describe_node(
        &self,
        _: Request<pb::DescribeNodeRequest>,
    ) -> RpcResult<pb::DescribeNodeResponse> {
        let metrics = self
            .site
            .metrics(atoll_gateway::access::http::SeesStreams(true))
            .await
            .map_err(|it| Status::internal(it.to_string()))?;
        let settings = self.settings.iter().cloned().map(|SettingText { name, value, source }| {
            pb::describe_node_response::Setting { name: name.to_owned(), value, source }
        });
        Ok(Response::new(pb::DescribeNodeResponse { settings: settings.collect(), metrics }))
    }

    async fn list_keyspaces(
        &self,
        request: Request<pb::ListKeyspacesRequest>,
    ) -> RpcResult<pb::ListKeyspacesResponse> {
        let login = login_of(&request)?;
        let header = request.metadata().get(CATALOG_REVISION);
        let needed = header.and_then(|it| it.to_str().ok()?.parse::<u64>().ok());
        let is_known = needed.is_some_and(|it| it <= self.client.catalog().revision().0);
        let mut keyspaces = if is_known {
            self.client.known_keyspaces()
        } else {
            login.await_stage(Stage::Confirmed).await.map_err(refused)?;
            self.client.keyspaces().await.map_err(refused)?
        };
        let viewer = login.viewer(Stage::Starting).map_err(refused)?;
        keyspaces.retain(|it| viewer.sees_keyspace(&it.keyspace.name));
        let keyspaces = keyspaces.into_iter().map(|it| encode_keyspace(it, &self.client)).collect();
        let format = self.client.catalog().format().0 as u32;
        Ok(Response::new(pb::ListKeyspacesResponse { keyspaces, format }))
    }

    async fn describe_keyspace(
        &self,
        request: Request<pb::DescribeKeyspaceRequest>,
    ) -> RpcResult<pb::DescribeKeyspaceResponse> {
        let name = request.into_inner().name;
        let info = self.client.describe_keyspace(&name).await.map_err(refused)?;
        let keyspace = Some(encode_keyspace(info, &self.client));
        Ok(Response::new(pb::DescribeKeyspaceResponse { keyspace }))
    }

    async fn split(&self, request: Request<pb::SplitRequest>) -> RpcResult<pb::SplitResponse> {
        let pb::SplitRequest { keyspace, key } = request.into_inner();
        self.client.split(&keyspace, key).await.map_err(refused)?;
        let info = self.client.describe_keyspace(&keyspace).await.map_err(refused)?;
        Ok(Response::new(pb::SplitResponse { keyspace: Some(encode_keyspace(info, &self.client)) }))
    }

    async fn merge(&self, request: Request<pb::MergeRequest>) -> RpcResult<pb::MergeResponse> {
        let pb::MergeRequest { keyspace, key } = request.into_inner();
        self.client.merge(&keyspace, key).await.map_err(refused)?;
        let info = self.client.describe_keyspace(&keyspace).await.map_err(refused)?;
        Ok(Response::new(pb::MergeResponse { keyspace: Some(encode_keyspace(info, &self.client)) }))
    }

    async fn drop_keyspace(
        &self,
        request: Request<pb::DropKeyspaceRequest>,
    ) -> RpcResult<pb::DropKeyspaceResponse> {
        let name = request.into_inner().name;
        self.client.drop_keyspace(&name).await.map_err(refused)?;
        Ok(Response::new(pb::DropKeyspaceResponse {}))
    }

    async fn cluster_status(
        &self,
        request: Request<pb::ClusterStatusRequest>,
    ) -> RpcResult<pb::ClusterStatusResponse> {
        let (nodes, cluster_id) = match request.into_inner().all {
            true => {
                let status = self.client.cluster_status().await.map_err(refused)?;
                (status.nodes, status.cluster_id)
            }
            false => (vec![self.own_status().await.map_err(refused)?], self.ctx.cluster),
        };
        let catalog = self.client.catalog();
        let nodes = nodes.into_iter().map(|it| encode_node(it, &catalog)).collect();
        Ok(Response::new(pb::ClusterStatusResponse { nodes, cluster_id }))
    }

    async fn drain(&self, request: Request<pb::DrainRequest>) -> RpcResult<pb::DrainResponse> {
        let pb::DrainRequest { node, cancel } = request.into_inner();
        let drain = self.client.drain(NodeId(node));
        let remaining = if cancel { drain.cancel().await } else { drain.start().await };
        let remaining_replicas = remaining.map_err(refused)? as u64;
        Ok(Response::new(pb::DrainResponse { remaining_replicas }))
    }

    async fn balance(
        &self,
        request: Request<pb::BalanceSettings>,
    ) -> RpcResult<pb::BalanceSettings> {
        let new = request.into_inner();
        let update = self.client.balance(|it| {
            it.enabled = new.enabled.unwrap_or(it.enabled);
            it.split_size = new.split_size.unwrap_or(it.split_size);
            it.split_load = new.split_load.unwrap_or(it.split_load);
            it.split_after = new.split_after_ms.map_or(it.split_after, Duration::from_millis);
            it.merge_after = new.merge_after_ms.map_or(it.merge_after, Duration::from_millis);
            it.replace_after = new.replace_after_ms.map_or(it.replace_after, Duration::from_millis);
            it.join_delay = new.join_delay_ms.map_or(it.join_delay, Duration::from_millis);
            it.move_rate = new.move_rate.unwrap_or(it.move_rate);
            it.rebalance_load = new.rebalance_load.unwrap_or(it.rebalance_load);
            it.rebalance_size = new.rebalance_size.unwrap_or(it.rebalance_size);
            it.rebalance_after =
                new.rebalance_after_ms.map_or(it.rebalance_after, Duration::from_millis);
        });
        let settings = update.await.map_err(refused)?;
        let millis = |time: Duration| u64::try_from(time.as_millis()).ok();
        Ok(Response::new(pb::BalanceSettings {
            enabled: Some(settings.enabled),
            split_size: Some(settings.split_size),
            split_load: Some(settings.split_load),
            split_after_ms: millis(settings.split_after),
            merge_after_ms: millis(settings.merge_after),
            replace_after_ms: millis(settings.replace_after),
            join_delay_ms: millis(settings.join_delay),
            move_rate: Some(settings.move_rate),
            rebalance_load: Some(settings.rebalance_load),
            rebalance_size: Some(settings.rebalance_size),
            rebalance_after_ms: millis(settings.rebalance_after),
        }))
    }

    async fn usage(&self, request: Request<pb::UsageRequest>) -> RpcResult<pb::UsageResponse> {
        let nodes = self.client.usage().await.map_err(refused)?.nodes.into_iter();
        let nodes = nodes.map(|(id, it)| pb::usage_response::Node {
            id: id.0,
            load: it.load,
            bytes: it.bytes,
        });
        let hot = match request.into_inner().hot_shards {
            0 => Vec::new(),
            count => self.client.hot_shards(count as usize).await.map_err(refused)?,
        };
        let hot_shards = hot.into_iter().map(encode_hot_shard).collect();
        Ok(Response::new(pb::UsageResponse { nodes: nodes.collect(), hot_shards }))
    }

    async fn balance_keyspace(
        &self,
        request: Request<pb::KeyspacePolicy>,
    ) -> RpcResult<pb::KeyspacePolicy> {
        let new = request.into_inner();
        let update = self.client.balance_keyspace(&new.keyspace, |it| {
            it.auto_split = new.auto_split.unwrap_or(it.auto_split);
            it.target_shards = new.target_shards.unwrap_or(it.target_shards);
        });
        let policy = update.await.map_err(refused)?;
        let (auto_split, target_shards) = (Some(policy.auto_split), Some(policy.target_shards));
        Ok(Response::new(pb::KeyspacePolicy { auto_split, target_shards, ..new }))
    }

    async fn place_keyspace(
        &self,
        request: Request<pb::PlaceKeyspaceRequest>,
    ) -> RpcResult<pb::Placement> {
        let pb::PlaceKeyspaceRequest { keyspace, policy } = request.into_inner();
        let policy = decode_policy(policy.as_ref()).map_err(refused)?;
        let placement = self.client.place_keyspace(&keyspace, policy).start().await;
        Ok(Response::new(encode_placement(placement.map_err(refused)?)))
    }

    async fn set_replicas(
        &self,
        request: Request<pb::SetReplicasRequest>,
    ) -> RpcResult<pb::SetReplicasResponse> {
        let pb::SetReplicasRequest { keyspace, replicas } = request.into_inner();
        self.client.set_replicas(&keyspace, replicas).await.map_err(refused)?;
        let shards = self.client.shards_off_goal(&keyspace).await.map_err(refused)?;
        let remaining_shards = shards.iter().map(|shard| shard.0).collect();
        Ok(Response::new(pb::SetReplicasResponse { remaining_shards }))
    }

    async fn round_trips(
        &self,
        request: Request<pb::RoundTripsRequest>,
    ) -> RpcResult<pb::RoundTripsResponse> {
        let own = self.ctx.catalog.with(|it| it.balance().region(self.ctx.node).cloned());
        let measured = match own {
            _ if request.into_inner().all => self.client.round_trips().await.map_err(refused)?,
            Some(own) => self.client.measure_round_trips(&own).await,
            None => RoundTrips::new(),
        };
        let all =
            measured.into_iter().map(|((from, to), time)| pb::round_trips_response::RoundTrip {
                from: from.to_string(),
                to: to.to_string(),
                micros: u64::try_from(time.as_micros()).unwrap_or(u64::MAX),
            });
        Ok(Response::new(pb::RoundTripsResponse { round_trips: all.collect() }))
    }

    /// A stream that follows ends when its reader disconnects or the node stops.
    async fn moves(&self, request: Request<pb::MovesRequest>) -> RpcResult<Self::MovesStream> {
        let (sender, receiver) = mpsc::channel(1);
        if !request.into_inner().follow {
            let _ = sender.try_send(Ok(encode_moves(self.client.moves().await.map_err(refused)?)));
            return Ok(Response::new(receiver.into()));
        }
        let (mut feed, stop) = (self.client.follow_moves(), self.stop.clone());
        let cut_off =
            cut_off(self.ctx.clone(), self.client.clone(), Awaited::Shard(ShardId::SYSTEM));
        spawn(Scope::Isolated, async move {
            let send =
                async { while sender.send(Ok(encode_moves(feed.next().await))).await.is_ok() {} };
            tokio::select! {
                () = send => {}
                () = sender.closed() => {}
                () = atoll_gateway::deadline::stopped(stop) => {}
                failure = cut_off => drop(sender.send(Err(refused(failure))).await),
            }
        });
        Ok(Response::new(receiver.into()))
    }

    async fn list_operations(
        &self,
        request: Request<pb::ListOperationsRequest>,
    ) -> RpcResult<pb::ListOperationsResponse> {
        let encode = |it: OperationInfo| pb::list_operations_response::Operation {
            id: it.id,
            goal: it.goal,
            state: it.state.to_owned(),
            detail: it.detail,
        };
        let login = login_of(&request)?;
        let mut operations = self.client.operations().await.map_err(refused)?;
        let viewer = login.viewer(Stage::Starting).map_err(refused)?;
        operations.retain(|it| it.keyspace.as_ref().is_none_or(|name| viewer.sees_keyspace(name)));
        let operations = operations.into_iter().map(encode).collect();
        Ok(Response::new(pb::ListOperationsResponse { operations }))
    }

    async fn cancel_operation(
        &self,
        request: Request<pb::CancelOperationRequest>,
    ) -> RpcResult<pb::CancelOperationResponse> {
        self.client.cancel_operation(request.into_inner().id).await.map_err(refused)?;
        Ok(Response::new(pb::CancelOperationResponse {}))
    }

    async fn check_cluster(
        &self,
        request: Request<pb::CheckClusterRequest>,
    ) -> RpcResult<pb::CheckClusterResponse> {
        let pb::CheckClusterRequest { no_repair, shard, trust } = request.into_inner();
        let mut check = self.client.check_cluster();
        if no_repair {
            check = check.no_repair();
        }
        if let Some(shard) = shard {
            check = check.shard(ShardId(shard), trust.map(NodeId));
        } else if trust.is_some() {
            return Err(invalid("trust needs a shard"));
        }
        let report = check.run().await.map_err(refused)?;
        let findings = report.findings.into_iter().map(|it| pb::check_cluster_response::Finding {
            outcome: it.outcome.name().to_owned(),
            shard: it.shard.map(|id| id.0),
            node: it.node.map(|id| id.0),
            message: it.message,
        });
        let (shards, bytes, findings) = (report.shards, report.bytes, findings.collect());
        Ok(Response::new(pb::CheckClusterResponse { shards, bytes, findings }))
    }

    async fn transfer_leader(
        &self,
        request: Request<pb::TransferLeaderRequest>,
    ) -> RpcResult<pb::TransferLeaderResponse> {
        let pb::TransferLeaderRequest { shard, to } = request.into_inner();
        self.client.transfer_leader(ShardId(shard), NodeId(to)).await.map_err(refused)?;
        Ok(Response::new(pb::TransferLeaderResponse {}))
    }

    async fn change_members(
        &self,
        request: Request<pb::ChangeMembersRequest>,
    ) -> RpcResult<pb::ChangeMembersResponse> {
        use pb::change_members_request::Change;
        let request = request.into_inner();
        let mut change = self.client.change_members(NodeId(request.node)).wait(MEMBERS_WAIT);
        if request.shard != 0 {
            change = change.shard(ShardId(request.shard));
        }
        let changed = match Change::try_from(request.change) {
            Ok(Change::AddLearner) => change.add(Role::Learner).await,
            Ok(Change::AddWitness) => change.add(Role::Witness).await,
            Ok(Change::Promote) => change.promote().await,
            Ok(Change::Remove) => change.remove().await,
            Err(_) => {
                let text = format!("change {} of members is not known", request.change);
                Err(Failure::new(Code::InvalidArgument, text))
            }
        };
        let shards = changed.map_err(refused)?.into_iter().map(encode_shard).collect();
        Ok(Response::new(pb::ChangeMembersResponse { shards }))
    }
}
