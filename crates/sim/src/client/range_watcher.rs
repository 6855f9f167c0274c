//! Watches one key from shard to shard, on any replica. Its versions must arrive without a gap.

use atoll_api::{EventKind, KeyEnd};
use atoll_base::{NodeId, Revision, Rng};
use atoll_cluster::{CallerId, ResponseBody, ShardResponse};
use bytes::Bytes;

use super::ClientContext;
use super::agent::Agent;
use super::range_user::locate;
use super::watch_stream::WatchStream;
use crate::check::continuity::ensure;
use crate::fabric::Token;
use crate::regions::Expected;

pub(crate) struct RangeWatcher {
    stream: WatchStream,
    key: Bytes,
    from: Revision,
    /// The last version seen; unknown after a compaction.
    version: Option<u64>,
}

impl RangeWatcher {
    pub(crate) fn new(number: u32, key: Bytes, rng: Rng) -> Self {
        Self { stream: WatchStream::new(number, rng), key, from: Revision(2), version: Some(0) }
    }
}

impl Agent for RangeWatcher {
    /// Connects to another replica after a while.
    fn start(&mut self, ctx: &mut ClientContext<'_>) {
        self.stream.set_timer(if is_patient(ctx) { (5, 50) } else { (50, 2_000) }, ctx);
    }

    fn on_timer(&mut self, _: Token, ctx: &mut ClientContext<'_>) {
        self.start(ctx);
        if is_patient(ctx) && self.stream.is_open() {
            return;
        }
        let Some(shard) = locate(&self.key, ctx) else { return };
        self.stream.open(shard.shard, (self.key.clone(), KeyEnd::Single), Some(self.from), ctx);
    }

    fn on_broken(&mut self, _: NodeId, origin: CallerId, _: &mut ClientContext<'_>) {
        self.stream.on_end(origin);
    }

    fn on_answer(&mut self, answer: ShardResponse, ctx: &mut ClientContext<'_>) {
        if !self.stream.expects(&answer) {
            return;
        }
        let goes_on =
            matches!(answer.body, Ok(ResponseBody::Watch(_) | ResponseBody::WatchStarted { .. }));
        if !goes_on && is_patient(ctx) {
            self.stream.on_end(answer.origin);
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
                ctx.record.progress.delivered(&self.key, batch.through);
                self.stream.give_credit(ctx);
            }
            // Allowed by docs/operations.md: "The oldest history is deleted when any limit is
            // exceeded."
            Ok(ResponseBody::WatchCompacted { compacted }) if compacted > self.from => {
                atoll_base::cov_mark!("exempt: a watch of a range was compacted");
                (self.from, self.version) = (compacted, None);
            }
            _ => {}
        }
    }
}

/// Whether the watcher stays with a replica until that ends the watch, as the client library does.
fn is_patient(ctx: &ClientContext<'_>) -> bool {
    ctx.shell.mix.regions.expected.iter().any(|(_, it)| matches!(it, Expected::Progress(_)))
}
