//! The connection and the timer of a client that watches keys.

use std::time::Duration;

use atoll_api::KeyEnd;
use atoll_base::{Epoch, NodeId, Revision, Rng, ShardId, Time};
use atoll_cluster::{CallerId, Include, RequestBody, ShardRequest, ShardResponse, WatchSpec};
use bytes::Bytes;

use super::ClientContext;
use crate::fabric::{Event, Token};
use crate::network::Place;

/// The request id of the watch on its connection.
const WATCH: u64 = 1;

pub(super) struct WatchStream {
    pub(super) number: u32,
    rng: Rng,
    timer: u64,
    call: Option<(CallerId, NodeId, ShardId)>,
}

impl WatchStream {
    pub(super) fn new(number: u32, rng: Rng) -> Self {
        Self { number, rng, timer: 0, call: None }
    }

    /// Sets the timer to a random time in this range, replacing the previous one.
    pub(super) fn set_timer(&mut self, (min_ms, max_ms): (u64, u64), ctx: &mut ClientContext<'_>) {
        self.timer += 1;
        let delay = Duration::from_millis(self.rng.range(min_ms, max_ms));
        let token = Token { slot: 0, number: self.timer };
        ctx.fabric.queue.after(delay, Event::Client { client: self.number, token });
    }

    pub(super) fn is_due(&self, token: Token) -> bool {
        token.number == self.timer
    }

    /// Breaks the connection, and watches on a random replica of the shard.
    pub(super) fn open(
        &mut self,
        shard: ShardId,
        (start, end): (Bytes, KeyEnd),
        from: Option<Revision>,
        ctx: &mut ClientContext<'_>,
    ) {
        if let Some((origin, node, _)) = self.call.take() {
            ctx.fabric.break_stream(Place::Client(self.number), Place::Node(node), origin);
        }
        let Some(node) = self.rng.pick(&ctx.shell.members(shard)).copied() else { return };
        self.call = Some((ctx.fabric.connect(), node, shard));
        let (yes, previous) = (Include::Yes, Include::No);
        let spec = WatchSpec {
            start,
            end,
            from,
            puts: yes,
            deletes: yes,
            previous,
            progress: yes,
            values: yes,
        };
        self.send(WATCH, RequestBody::Watch(spec), ctx);
    }

    pub(super) fn is_open(&self) -> bool {
        self.call.is_some()
    }

    /// Acknowledges a batch, so that the node sends more.
    pub(super) fn give_credit(&self, ctx: &mut ClientContext<'_>) {
        self.send(WATCH + 1, RequestBody::WatchCredit { watch: WATCH }, ctx);
    }

    /// Whether the response belongs to the current watch.
    pub(super) fn expects(&self, answer: &ShardResponse) -> bool {
        self.call.is_some_and(|(origin, ..)| (origin, WATCH) == (answer.origin, answer.id))
    }

    /// The watch on this connection has ended. Returns whether it was the current one.
    pub(super) fn on_end(&mut self, origin: CallerId) -> bool {
        self.call.take_if(|call| call.0 == origin).is_some()
    }

    fn send(&self, id: u64, body: RequestBody, ctx: &mut ClientContext<'_>) {
        let Some((origin, node, shard)) = self.call else { return };
        let (epoch, deadline) = (Epoch::ZERO, Time::ZERO);
        let request = ShardRequest { origin, id, shard, epoch, deadline, body };
        ctx.send(self.number, node, request, Duration::from_secs(5));
    }
}
