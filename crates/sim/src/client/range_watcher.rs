//! Watches one key from shard to shard, on any replica. Its versions must arrive without a gap.

use std::time::Duration;

use atoll_base::{Epoch, NodeId, Revision, Rng, ShardId, Time};
use atoll_cluster::{
    CallerId, Include, RequestBody, ResponseBody, ShardRequest, ShardResponse, WatchSpec,
};
use atoll_state_machine::{EventKind, KeyEnd};
use bytes::Bytes;

use super::ClientContext;
use super::agent::Agent;
use super::range_user::locate;
use crate::check::continuity::ensure;
use crate::fabric::{Event, Token};
use crate::network::Place;

/// The id of the watch on its connection.
const WATCH: u64 = 1;

pub(crate) struct RangeWatcher {
    number: u32,
    key: Bytes,
    rng: Rng,
    call: Option<(CallerId, NodeId, ShardId)>,
    from: Revision,
    /// The last version seen; unknown after a compaction.
    version: Option<u64>,
}

impl RangeWatcher {
    pub(crate) fn new(number: u32, key: Bytes, rng: Rng) -> Self {
        Self { number, key, rng, call: None, from: Revision(2), version: Some(0) }
    }

    /// Connects to another replica after a while.
    pub(crate) fn start(&mut self, ctx: &mut ClientContext<'_>) {
        let (delay, token) = (self.rng.range(50, 2_000), Token { slot: 0, number: 0 });
        let event = Event::Client { client: self.number, token };
        ctx.fabric.queue.after(Duration::from_millis(delay), event);
    }

    fn send(&self, id: u64, body: RequestBody, ctx: &mut ClientContext<'_>) {
        let Some((origin, node, shard)) = self.call else { return };
        let (epoch, deadline) = (Epoch::ZERO, Time::ZERO);
        let request = ShardRequest { origin, id, shard, epoch, deadline, body };
        ctx.send(self.number, node, request, Duration::from_secs(5));
    }
}

impl Agent for RangeWatcher {
    fn on_timer(&mut self, _: Token, ctx: &mut ClientContext<'_>) {
        self.start(ctx);
        if let Some((origin, node, _)) = self.call.take() {
            ctx.fabric.break_stream(Place::Client(self.number), Place::Node(node), origin);
        }
        let Some(shard) = locate(&self.key, ctx) else { return };
        let node = self.rng.pick(&shard.members).expect("every shard has members").node;
        self.call = Some((ctx.fabric.connect(), node, shard.shard));
        let spec = WatchSpec {
            start: self.key.clone(),
            end: KeyEnd::Single,
            from: Some(self.from),
            puts: Include::Yes,
            deletes: Include::Yes,
            previous: Include::No,
            values: Include::Yes,
            progress: Include::Yes,
        };
        self.send(WATCH, RequestBody::Watch(spec), ctx);
    }

    fn on_broken(&mut self, _: NodeId, origin: CallerId, _: &mut ClientContext<'_>) {
        self.call.take_if(|call| call.0 == origin);
    }

    fn on_answer(&mut self, answer: ShardResponse, ctx: &mut ClientContext<'_>) {
        if self.call.is_none_or(|call| call.0 != answer.origin) {
            return;
        }
        match answer.body {
            Ok(ResponseBody::Watch(batch)) => {
                for event in &batch.events {
                    let version = match &event.kind {
                        EventKind::Put(record) => record.version,
                        EventKind::Delete => 0,
                    };
                    let last = self.version.replace(version);
                    let what = || format!("a watch got {event:?} after version {last:?}");
                    ctx.record.note(ensure(last.is_none_or(|last| version == last + 1), what));
                }
                self.from = self.from.max(batch.through.next());
                self.send(WATCH + 1, RequestBody::WatchCredit { watch: WATCH }, ctx);
            }
            Ok(ResponseBody::WatchCompacted { compacted }) if compacted > self.from => {
                (self.from, self.version) = (compacted, None);
            }
            _ => {}
        }
    }
}
