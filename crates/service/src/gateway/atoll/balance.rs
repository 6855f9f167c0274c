//! The calls of `atoll.v1.Admin` that concern the balancer.

use std::time::Duration;

use atoll_client::{Client, Failure, MoveStatus, NodeId};
use atoll_wire::v1 as pb;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

pub(super) type MovesStream = ReceiverStream<Result<pb::MovesResponse, Status>>;

pub(super) async fn drain(
    client: &Client,
    request: pb::DrainRequest,
) -> Result<pb::DrainResponse, Failure> {
    let drain = client.drain(NodeId(request.node));
    let remaining = if request.cancel { drain.cancel().await? } else { drain.start().await? };
    Ok(pb::DrainResponse { remaining_replicas: remaining as u64 })
}

pub(super) async fn settings(
    client: &Client,
    new: pb::BalanceSettings,
) -> Result<pb::BalanceSettings, Failure> {
    let update = client.balance(|it| {
        it.enabled = new.enabled.unwrap_or(it.enabled);
        it.split_size = new.split_size.unwrap_or(it.split_size);
        it.split_load = new.split_load.unwrap_or(it.split_load);
        it.split_after = new.split_after_ms.map_or(it.split_after, Duration::from_millis);
        it.merge_after = new.merge_after_ms.map_or(it.merge_after, Duration::from_millis);
        it.replace_after = new.replace_after_ms.map_or(it.replace_after, Duration::from_millis);
        it.join_delay = new.join_delay_ms.map_or(it.join_delay, Duration::from_millis);
    });
    let settings = update.await?;
    let millis = |time: Duration| u64::try_from(time.as_millis()).ok();
    Ok(pb::BalanceSettings {
        enabled: Some(settings.enabled),
        split_size: Some(settings.split_size),
        split_load: Some(settings.split_load),
        split_after_ms: millis(settings.split_after),
        merge_after_ms: millis(settings.merge_after),
        replace_after_ms: millis(settings.replace_after),
        join_delay_ms: millis(settings.join_delay),
    })
}

pub(super) async fn keyspace(
    client: &Client,
    new: pb::KeyspacePolicy,
) -> Result<pb::KeyspacePolicy, Failure> {
    let update = client.balance_keyspace(&new.keyspace, |it| {
        it.auto_split = new.auto_split.unwrap_or(it.auto_split);
        it.target_shards = new.target_shards.unwrap_or(it.target_shards);
    });
    let policy = update.await?;
    let (auto_split, target_shards) = (Some(policy.auto_split), Some(policy.target_shards));
    Ok(pb::KeyspacePolicy { auto_split, target_shards, ..new })
}

/// A stream that ends when its reader disconnects or the node stops.
pub(super) async fn moves(
    client: &Client,
    request: pb::MovesRequest,
    stop: watch::Receiver<bool>,
) -> Result<MovesStream, Failure> {
    let (sender, receiver) = mpsc::channel(1);
    if !request.follow {
        let _ = sender.try_send(Ok(encode_moves(client.moves().await?)));
        return Ok(receiver.into());
    }
    let mut feed = client.follow_moves();
    tokio::spawn(async move {
        let send =
            async { while sender.send(Ok(encode_moves(feed.next().await))).await.is_ok() {} };
        tokio::select! {
            () = send => {}
            () = sender.closed() => {}
            () = crate::rpc::deadline::stopped(stop) => {}
        }
    });
    Ok(receiver.into())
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
