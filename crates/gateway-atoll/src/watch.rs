//! `Kv.Watch`: the events of the node's own watch, with positions and heartbeats.

use std::time::Duration;

use atoll_base::{Code, Failure, Revision, ShardId};
use atoll_client::{Keyspace, Watch, WatchBuilder, WatchPosition};
use atoll_cluster::WatchEvents;
use atoll_gateway::cut_off::Awaited;
use atoll_gateway::response::RpcResult;
use atoll_gateway::streaming::{self, Answers, Responder, heartbeat_interval};
use atoll_transport::call::{encode_watch_events, range_end};
use atoll_wire::v1 as pb;
use prost::Message as _;
use tonic::{Request, Status};

use super::Services;
use super::request::{invalid, keys_of, refused};
use super::response_size::fitting;

/// How the caller wants its responses.
#[derive(Clone, Copy)]
struct Form {
    heartbeat: Option<Duration>,
    allows_fragments: bool,
}

impl Services {
    pub(super) async fn start_watch(
        &self,
        request: Request<pb::WatchRequest>,
    ) -> RpcResult<Answers<pb::WatchResponse>> {
        let (keyspace, wire) = self.unpack(request, |it| &it.keyspace);
        let from = wire.from_revision;
        if from != 0 && wire.end.is_some() {
            // After a split, one revision can't resume a watch of both halves.
            self.single_shard.on_call(&keyspace);
        }
        let heartbeat = heartbeat_interval(wire.heartbeat_ms).map_err(refused)?;
        let form = Form { heartbeat, allows_fragments: wire.fragment };
        let end = range_end(&wire.start, wire.end.clone());
        let awaited = Awaited::Keys(keyspace.name().into(), wire.start.clone(), end);
        let watch = watch_of(&keyspace, wire)?.start().await.map_err(refused)?;
        // Only revision 1 means the same in every shard.
        if let (2.., shards @ 2..) = (from, watch.from().len()) {
            return Err(invalid(format!(
                "from_revision {from} belongs to one shard, but the keys span {shards} shards: use \
                 position or resume_after, or 1 for all history"
            )));
        }
        let text = "watch ended: this node is stopping, resume it at another one";
        let end = self.call_end(awaited, refused(Failure::new(Code::ShuttingDown, text)));
        Ok(streaming::spawn(end, |out| forward(watch, form, out)))
    }
}

fn watch_of(keyspace: &Keyspace, wire: pb::WatchRequest) -> Result<WatchBuilder, Status> {
    let end = range_end(&wire.start, wire.end);
    let mut watch = keyspace.watch(keys_of(wire.start, end));
    let next =
        |it: &pb::ShardRevision| (ShardId(it.shard), Revision(it.revision.saturating_add(1)));
    watch = match (wire.from_revision, &wire.resume_after[..], &*wire.position) {
        (0, [], "") => watch,
        (revision, [], "") => watch.from(Revision(revision)),
        (0, revisions, "") => watch.resume(revisions.iter().map(next).collect()),
        (0, [], position) => watch.resume(position.parse().map_err(refused)?),
        _ => {
            let text = "watch refused: it has several of from_revision, resume_after and position";
            return Err(invalid(text));
        }
    };
    if wire.prev_kv {
        watch = watch.with_previous();
    }
    if wire.keys_only {
        watch = watch.keys_only();
    }
    if wire.no_puts {
        watch = watch.no_puts();
    }
    if wire.no_deletes {
        watch = watch.no_deletes();
    }
    if wire.progress {
        watch = watch.with_progress();
    }
    Ok(watch)
}

/// Sends a watch's start revision for each shard, then its events.
async fn forward(
    mut watch: Watch,
    form: Form,
    out: Responder<pb::WatchResponse>,
) -> Result<(), Status> {
    let position = watch.position().to_string();
    for (shard, from) in watch.from().clone() {
        let started = pb::WatchResponse {
            started: true,
            shard: shard.0,
            through_revision: from.prev().0,
            position: position.clone(),
            ..Default::default()
        };
        out.send(started).await?;
    }
    loop {
        let Some(next) = streaming::unless_silent(form.heartbeat, watch.next()).await else {
            // The position has moved on with the changes of other keys.
            let position = watch.position().to_string();
            out.send(pb::WatchResponse { heartbeat: true, position, ..Default::default() }).await?;
            continue;
        };
        let Some(changes) = next.transpose().map_err(refused)? else { return Ok(()) };
        let events = WatchEvents { events: changes.events, through: changes.through };
        let whole = pb::WatchResponse { shard: changes.shard.0, ..encode_watch_events(events) };
        for response in divide(whole, watch.position(), form) {
            out.send(response).await?;
        }
    }
}

/// Divides events among responses that a client accepts. `position` is that after all of them.
fn divide(
    mut rest: pb::WatchResponse,
    position: &WatchPosition,
    form: Form,
) -> Vec<pb::WatchResponse> {
    let mut responses = Vec::new();
    loop {
        let count = first_response(&rest.events, form);
        let Some(next) = rest.events.get(count).map(revision_of) else {
            responses.push(pb::WatchResponse { position: position.to_string(), ..rest });
            return responses;
        };
        let events: Vec<_> = rest.events.drain(..count).collect();
        responses.push(pb::WatchResponse {
            fragment: events.last().map(revision_of) == Some(next),
            events,
            through_revision: next.saturating_sub(1),
            shard: rest.shard,
            position: position.clone().with(ShardId(rest.shard), Revision(next)).to_string(),
            ..Default::default()
        });
    }
}

/// The number of events in the first response. It ends with a revision if it can.
fn first_response(events: &[pb::Event], form: Form) -> usize {
    let count = fitting(events, pb::Event::encoded_len);
    let Some(cut) = events.get(count).map(revision_of) else { return count };
    match events.partition_point(|event| revision_of(event) < cut) {
        0 if form.allows_fragments => count,
        0 => events.partition_point(|event| revision_of(event) <= cut),
        whole => whole,
    }
}

fn revision_of(event: &pb::Event) -> u64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Divides events of 1.5 MB. Returns the events, the position and `fragment` of each response.
    fn divided(revisions: &[u64], allows_fragments: bool) -> Vec<(usize, String, bool)> {
        let value = bytes::Bytes::from(vec![0; 1_500_000]);
        let event = |&mod_revision: &u64| pb::Event {
            kv: Some(pb::KeyValue { mod_revision, value: value.clone(), ..Default::default() }),
            ..Default::default()
        };
        let events = revisions.iter().map(event).collect();
        let whole = pb::WatchResponse { events, shard: 2, ..Default::default() };
        let form = Form { heartbeat: None, allows_fragments };
        let responses = divide(whole, &"2:10,3:4".parse().unwrap(), form);
        responses.into_iter().map(|it| (it.events.len(), it.position, it.fragment)).collect()
    }

    #[test]
    fn responses_end_with_a_revision_unless_fragments_are_allowed() {
        let response = |events, next: u64, fragment| (events, format!("2:{next},3:4"), fragment);
        let revisions = [5, 7, 7, 7, 9];
        assert_eq!(
            divided(&revisions, false),
            [response(1, 7, false), response(3, 9, false), response(1, 10, false)]
        );
        assert_eq!(
            divided(&revisions, true),
            [response(1, 7, false), response(2, 7, true), response(2, 10, false)]
        );
        assert_eq!(divided(&[], true), [response(0, 10, false)]);
    }
}
