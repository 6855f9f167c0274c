//! Simulated watchers: each watches a key range, resumes after its last complete revision and is
//! checked batch by batch.

use atoll_api::{EventKind, KeyEnd};
use atoll_base::{NodeId, Revision, Rng, ShardId};
use atoll_cluster::{CallerId, ResponseBody, ShardResponse, WatchEvents};

use super::ClientContext;
use super::agent::Agent;
use super::watch_stream::WatchStream;
use crate::check::effects::Effect;
use crate::check::watching::Watcher;
use crate::fabric::Token;
use crate::history::KeyNumber;
use crate::value::{decode_key, decode_value, encode_key};

/// The range of idle timeouts after which a watcher reconnects.
const SILENCE_MS: (u64, u64) = (300, 3_000);

/// A watcher and its connection.
pub(crate) struct SimWatcher {
    stream: WatchStream,
    pub(crate) shard: ShardId,
    keys: std::ops::Range<u32>,
    /// The current watch; `None` until its start revision is known.
    following: Option<Watcher>,
    /// The start revision of the next watch; `None`: the current one.
    start: Option<Revision>,
    /// Earlier watches that a compaction ended.
    past: Vec<Watcher>,
}

impl SimWatcher {
    pub(crate) fn new(
        number: u32,
        shard: ShardId,
        keys: std::ops::Range<u32>,
        start: Option<Revision>,
        rng: Rng,
    ) -> Self {
        let stream = WatchStream::new(number, rng);
        Self { stream, shard, keys, following: None, start, past: Vec::new() }
    }

    /// All watches, in order.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Watcher> {
        self.past.iter().chain(&self.following)
    }

    /// The last completely delivered revision.
    pub(crate) fn through(&self) -> Revision {
        self.following.as_ref().map_or(Revision::ZERO, Watcher::through)
    }

    fn deliver(&mut self, batch: &WatchEvents, ctx: &mut ClientContext<'_>) {
        let Some(watcher) = &mut self.following else {
            let what = format!("watcher {} got events before it was started", self.stream.number);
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
                let what = format!("watcher {} got a corrupt event: {event:?}", self.stream.number);
                ctx.record.report("integrity", what);
                return;
            };
            effects.push(Effect { revision: event.revision, key, value });
        }
        ctx.record.note(watcher.deliver(&effects, batch.through));
    }
}

impl Agent for SimWatcher {
    /// Resumes the watch on a random replica.
    fn start(&mut self, ctx: &mut ClientContext<'_>) {
        let from = self.following.as_ref().map(Watcher::resume_from).or(self.start);
        let [start, end] =
            [self.keys.start, self.keys.end].map(|n| encode_key(self.shard, KeyNumber(n)));
        self.stream.open(self.shard, (start, KeyEnd::Until(end)), from, ctx);
        self.stream.set_timer(SILENCE_MS, ctx);
    }

    /// Reconnects after an idle timeout or a backoff.
    fn on_timer(&mut self, token: Token, ctx: &mut ClientContext<'_>) {
        if self.stream.is_due(token) {
            self.start(ctx);
        }
    }

    fn on_broken(&mut self, _: NodeId, origin: CallerId, ctx: &mut ClientContext<'_>) {
        if self.stream.on_end(origin) {
            self.stream.set_timer((0, 100), ctx);
        }
    }

    fn on_answer(&mut self, answer: ShardResponse, ctx: &mut ClientContext<'_>) {
        if !self.stream.expects(&answer) {
            return;
        }
        self.stream.set_timer(SILENCE_MS, ctx);
        match answer.body {
            Ok(ResponseBody::WatchStarted { from }) => {
                self.following.get_or_insert_with(|| {
                    Watcher::new(self.stream.number, self.shard, self.keys.clone(), from)
                });
            }
            Ok(ResponseBody::Watch(batch)) => {
                self.deliver(&batch, ctx);
                self.stream.give_credit(ctx);
            }
            Ok(ResponseBody::WatchCompacted { compacted }) => {
                // Allowed by docs/design/client.md: "compacted meanwhile, the watch ends with"
                atoll_base::cov_mark!("exempt: a watcher fell behind the history");
                let next = self.following.as_ref().map(Watcher::resume_from).or(self.start);
                if next.is_some_and(|next| compacted < next) {
                    let what = format!("{next:?} is called compacted, but only {compacted} is");
                    ctx.record.report("watch", what);
                }
                self.past.extend(self.following.take());
                self.start = Some(compacted);
                self.stream.on_end(answer.origin);
                self.stream.set_timer((1, 2), ctx);
            }
            Ok(other) => {
                let what = format!("watcher {} was answered {other:?}", self.stream.number);
                ctx.record.report("answers", what);
            }
            Err(failure) => {
                ctx.record.check_failure(&failure);
                self.stream.on_end(answer.origin);
                self.stream.set_timer((5, 100), ctx);
            }
        }
    }
}
