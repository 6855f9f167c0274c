//! Simulated watchers: each watches a key range, resumes after its last complete revision and is
//! checked batch by batch.

use std::time::Duration;

use atoll_base::{Epoch, NodeId, Revision, Rng, ShardId, Time};
use atoll_cluster::{
    CallerId, Include, RequestBody, ResponseBody, ShardRequest, ShardResponse, WatchEvents,
    WatchSpec,
};
use atoll_state_machine::{EventKind, KeyEnd};

use super::ClientContext;
use super::agent::Agent;
use crate::check::effects::Effect;
use crate::check::watching::Watcher;
use crate::fabric::{Event, Token};
use crate::history::KeyNumber;
use crate::network::Place;
use crate::value::{decode_key, decode_value, encode_key};

/// The range of idle timeouts after which a watcher reconnects.
const SILENCE_MS: (u64, u64) = (300, 3_000);

/// A watcher and its connection.
pub(crate) struct SimWatcher {
    number: u32,
    shard: ShardId,
    keys: std::ops::Range<u32>,
    rng: Rng,
    timer: u64,
    /// The call in progress: its id, connection and node.
    call: Option<(u64, CallerId, NodeId)>,
    last_request: u64,
    /// The current watch; `None` until its start revision is known.
    following: Option<Watcher>,
    /// The start revision of the next watch; `None`: the current one.
    start: Option<Revision>,
    /// Earlier watches that a compaction ended.
    pub(crate) past: Vec<Watcher>,
    pub(crate) restarts: u64,
}

impl SimWatcher {
    pub(crate) fn new(
        number: u32,
        shard: ShardId,
        keys: std::ops::Range<u32>,
        start: Option<Revision>,
        rng: Rng,
    ) -> Self {
        Self {
            number,
            shard,
            keys,
            rng,
            timer: 0,
            call: None,
            last_request: 0,
            following: None,
            start,
            past: Vec::new(),
            restarts: 0,
        }
    }

    pub(crate) fn shard(&self) -> ShardId {
        self.shard
    }

    /// All watches, in order.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Watcher> {
        self.past.iter().chain(&self.following)
    }

    /// The last completely delivered revision.
    pub(crate) fn through(&self) -> Revision {
        self.following.as_ref().map_or(Revision::ZERO, Watcher::through)
    }

    fn set_timer(&mut self, delay: Duration, ctx: &mut ClientContext<'_>) {
        self.timer += 1;
        let token = Token { slot: 0, number: self.timer };
        ctx.fabric.queue.after(delay, Event::Client { client: self.number, token });
    }

    /// Resumes the watch on a random replica.
    pub(crate) fn ask(&mut self, ctx: &mut ClientContext<'_>) {
        self.drop_call(ctx);
        let members = ctx.shell.members(self.shard);
        let node = *self.rng.pick(&members).expect("every shard has members");
        let origin = ctx.fabric.connect();
        self.last_request += 1;
        self.restarts += 1;
        let id = self.last_request;
        self.call = Some((id, origin, node));
        let from = match &self.following {
            Some(watcher) => Some(watcher.resume_from()),
            None => self.start,
        };
        let spec = WatchSpec {
            start: encode_key(self.shard, KeyNumber(self.keys.start)),
            end: KeyEnd::Until(encode_key(self.shard, KeyNumber(self.keys.end))),
            from,
            puts: Include::Yes,
            deletes: Include::Yes,
            previous: Include::No,
            progress: Include::Yes,
            values: Include::Yes,
        };
        self.send(origin, node, id, RequestBody::Watch(spec), ctx);
        let silence = Duration::from_millis(self.rng.range(SILENCE_MS.0, SILENCE_MS.1));
        self.set_timer(silence, ctx);
    }

    fn drop_call(&mut self, ctx: &mut ClientContext<'_>) {
        if let Some((_, origin, node)) = self.call.take() {
            let (client, node) = (Place::Client(self.number), Place::Node(node));
            ctx.fabric.break_stream(client, node, origin);
        }
    }

    /// Acknowledges a batch, so that the node sends more.
    fn give_credit(&mut self, ctx: &mut ClientContext<'_>) {
        let Some((watch, origin, node)) = self.call else { return };
        self.last_request += 1;
        let id = self.last_request;
        self.send(origin, node, id, RequestBody::WatchCredit { watch }, ctx);
    }

    fn send(
        &self,
        origin: CallerId,
        node: NodeId,
        id: u64,
        body: RequestBody,
        ctx: &mut ClientContext<'_>,
    ) {
        let (shard, epoch, deadline) = (self.shard, Epoch::ZERO, Time::ZERO);
        let request = ShardRequest { origin, id, shard, epoch, deadline, body };
        ctx.send(self.number, node, request, Duration::from_secs(5));
    }

    fn deliver(&mut self, batch: &WatchEvents, ctx: &mut ClientContext<'_>) {
        let Some(watcher) = &mut self.following else {
            let what = format!("watcher {} got events before it was started", self.number);
            ctx.record.report("watch", what);
            return;
        };
        let mut effects = Vec::with_capacity(batch.events.len());
        for event in &batch.events {
            let key = decode_key(self.shard, &event.key);
            let value = match &event.kind {
                EventKind::Put(record) => decode_value(&record.value).map(|(v, _)| Some(v)),
                EventKind::Delete => Some(None),
            };
            let (Some(key), Some(value)) = (key, value) else {
                let what = format!("watcher {} got a corrupt event: {event:?}", self.number);
                ctx.record.report("integrity", what);
                return;
            };
            effects.push(Effect { revision: event.revision, key, value });
        }
        ctx.record.note(watcher.deliver(&effects, batch.through));
    }
}

impl Agent for SimWatcher {
    /// Reconnects after an idle timeout or a backoff.
    fn on_timer(&mut self, token: Token, ctx: &mut ClientContext<'_>) {
        if token.number == self.timer {
            self.ask(ctx);
        }
    }

    fn on_broken(&mut self, _: NodeId, origin: CallerId, ctx: &mut ClientContext<'_>) {
        if self.call.is_some_and(|(_, o, _)| o == origin) {
            self.call = None;
            let delay = Duration::from_millis(self.rng.below(100));
            self.set_timer(delay, ctx);
        }
    }

    fn on_answer(&mut self, answer: ShardResponse, ctx: &mut ClientContext<'_>) {
        if self.call.is_none_or(|(id, origin, _)| (id, origin) != (answer.id, answer.origin)) {
            return;
        }
        let silence = Duration::from_millis(self.rng.range(SILENCE_MS.0, SILENCE_MS.1));
        match answer.body {
            Ok(ResponseBody::WatchStarted { from }) => {
                self.following.get_or_insert_with(|| {
                    Watcher::new(self.number, self.shard, self.keys.clone(), from)
                });
                self.set_timer(silence, ctx);
            }
            Ok(ResponseBody::Watch(batch)) => {
                self.deliver(&batch, ctx);
                self.give_credit(ctx);
                self.set_timer(silence, ctx);
            }
            Ok(ResponseBody::WatchCompacted { compacted }) => {
                atoll_base::cov_mark!("a watcher fell behind the history");
                self.past.extend(self.following.take());
                self.start = Some(compacted);
                self.call = None;
                self.set_timer(Duration::from_millis(1), ctx);
            }
            Ok(other) => {
                let what = format!("watcher {} was answered {other:?}", self.number);
                ctx.record.report("answers", what);
            }
            Err(_) => {
                self.call = None;
                let delay = Duration::from_millis(self.rng.range(5, 100));
                self.set_timer(delay, ctx);
            }
        }
    }
}
