//! A watch that reads history into its stream's outbox, and joins the feed once it has caught up.

use std::sync::Arc;
use std::time::Duration;

use atoll_api::KeyEnd;
use atoll_api::refusal::is_beyond_share;
use atoll_base::{Code, Failure, Revision};
use atoll_client::{Keys, Watch, WatchResponse};
use atoll_gateway::etcd::refusal::refused;
use atoll_gateway::etcd::translate;
use atoll_wire::etcd::{etcdserverpb as pb, mvccpb};
use bytes::Bytes;
use prost::Message;
use tokio::time::Instant;

use super::super::CallContext;
use super::feed::{Feed, PROGRESS_INTERVAL, WatchParams, event};
use super::outbox::StreamClosed;

/// The pause of an established watch whose user has its share. Thousands of them may wait.
const RESUME_PAUSE: Duration = Duration::from_millis(500);

/// Starts the underlying watch, from a revision or from now.
pub(super) async fn start(
    call: &CallContext,
    params: &WatchParams,
    from: Option<Revision>,
) -> Result<Watch, Failure> {
    let start = params.start.clone();
    let keys = match params.end.clone() {
        KeyEnd::Single => Keys::one(start),
        KeyEnd::Until(end) => Keys::between(start, end),
        KeyEnd::ToEnd => Keys::from(start),
    };
    let mut watch = call.keyspace.watch(keys).with_progress();
    if let Some(from) = from {
        watch = watch.from(from);
    }
    if params.filter.previous {
        watch = watch.with_previous();
    }
    if params.filter.no_put {
        watch = watch.no_puts();
    }
    if params.filter.no_delete {
        watch = watch.no_deletes();
    }
    params.outbox.memory.scope(call.start_watch(watch)).await
}

/// A response with nothing but the newest header and the id of its watch.
pub(super) fn blank(call: &CallContext, watch_id: i64) -> pb::WatchResponse {
    pb::WatchResponse { header: call.header_now(), watch_id, ..Default::default() }
}

/// The response that cancels a watch after a compaction or a permanent error.
pub(super) async fn ended(
    call: &CallContext,
    watch_id: i64,
    failure: &Failure,
) -> pb::WatchResponse {
    let compact_revision = match failure.code {
        // A keyspace that has replaced the watched one may have all its history.
        Code::Compacted => call.compacted().await.0.max(1) as i64,
        // No keyspace has the name for now. After a compaction, etcd's clients list again.
        Code::NotFound if call.is_replaced() => 1,
        _ => 0,
    };
    let cancel_reason = refused(failure).message().to_owned();
    pb::WatchResponse { canceled: true, compact_revision, cancel_reason, ..blank(call, watch_id) }
}

/// The state of a watch after a batch.
enum CatchUpOutcome {
    /// Still catching up.
    Behind,
    /// Joined the feed.
    Joined,
}

/// A watch outside the feed.
pub(super) struct CatchUpWatch {
    pub(super) call: Arc<CallContext>,
    pub(super) params: WatchParams,
    /// Responses are fragmented to this size, which the feed does not support.
    pub(super) fragment_bytes_max: Option<usize>,
    pub(super) sent_at: Instant,
}

impl CatchUpWatch {
    /// Resumes at revision `next`. The watch is established, so it waits for its user's share.
    pub(super) async fn resume(self, next: Revision) {
        // Each watch would read megabytes of history ahead of a client that takes nothing.
        while self.params.outbox.wait_for_capacity().await.is_ok() {
            match start(&self.call, &self.params, Some(next)).await {
                Ok(watch) => return self.run(watch).await,
                Err(failure) if is_beyond_share(&failure) => tokio::time::sleep(RESUME_PAUSE).await,
                Err(failure) => return self.end(&failure).await,
            }
        }
        self.params.position.over();
    }

    pub(super) async fn run(mut self, mut watch: Watch) {
        while let Some(next) = watch.next().await {
            match next {
                Ok(changes) => match self.send_events(changes).await {
                    Ok(CatchUpOutcome::Behind) => {}
                    Ok(CatchUpOutcome::Joined) => return,
                    Err(StreamClosed) => break,
                },
                Err(failure) => return self.end(&failure).await,
            }
        }
        self.params.position.over();
    }

    async fn end(self, failure: &Failure) {
        let end = ended(&self.call, self.params.watch, failure).await;
        let _ = self.params.outbox.send(Ok(end)).await;
        self.params.position.over();
    }

    async fn send_events(
        &mut self,
        changes: WatchResponse,
    ) -> Result<CatchUpOutcome, StreamClosed> {
        let WatchResponse { events, through, .. } = changes;
        let store = &self.call.store;
        let is_newest = through >= store.newest();
        store.observe_revision(through);
        let header = Some(store.header(through));
        let blank = pb::WatchResponse { watch_id: self.params.watch, ..Default::default() };
        if !events.is_empty() {
            self.sent_at = Instant::now();
            let events: Vec<mvccpb::Event> = events.into_iter().map(event).collect();
            let mut parts = fragments(&events, self.fragment_bytes_max).into_iter().peekable();
            // Only one copy counts while the outbox is full.
            drop(events);
            while let Some(events) = parts.next() {
                let fragment = parts.peek().is_some();
                let response = pb::WatchResponse { header, fragment, events, ..blank.clone() };
                self.params.outbox.send(Ok(response)).await?;
            }
        } else if self.params.filter.progress && self.sent_at.elapsed() >= PROGRESS_INTERVAL {
            self.sent_at = Instant::now();
            self.params.outbox.send(Ok(pb::WatchResponse { header, ..blank })).await?;
        }
        self.params.position.advance(through);
        self.call.feed.nudge();
        if self.fragment_bytes_max.is_some() {
            return Ok(CatchUpOutcome::Behind);
        }
        if is_newest {
            // If the feed cannot start, this watch continues without it.
            let _ = Feed::ensure(&self.call).await;
        }
        let is_over = self.call.feed.join(&self.params, through.next());
        Ok(if is_over { CatchUpOutcome::Joined } else { CatchUpOutcome::Behind })
    }
}

/// Encodes events into fragments of at most `bytes_max`, each with at least one event.
fn fragments(events: &[mvccpb::Event], bytes_max: Option<usize>) -> Vec<Vec<Bytes>> {
    let bytes_max = bytes_max.unwrap_or(usize::MAX);
    let mut parts = vec![Vec::new()];
    let mut bytes = 0;
    for event in events {
        let event = Bytes::from(event.encode_to_vec());
        let size = event.len() + 8;
        let part = parts.last_mut().expect("there is one from the start");
        if bytes + size > bytes_max && !part.is_empty() {
            parts.push(vec![event]);
            bytes = size;
        } else {
            part.push(event);
            bytes += size;
        }
    }
    parts
}

/// The request's key range, or the reason why it is invalid.
pub(super) fn keys(request: &pb::WatchCreateRequest) -> Result<(Bytes, KeyEnd), String> {
    let start = match request.key.is_empty() {
        true => Bytes::from_static(&[0]),
        false => request.key.clone(),
    };
    let end = &request.range_end[..];
    if !end.is_empty() && end != [0] && &start[..] >= end {
        return Err("mvcc: watcher range is empty".to_owned());
    }
    let end = translate::range_end(&start, request.range_end.clone());
    Ok((start, end))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(key: &'static [u8], bytes: usize) -> mvccpb::Event {
        let value = Bytes::from(vec![7; bytes]);
        let kv = mvccpb::KeyValue { key: key.into(), value, ..Default::default() };
        mvccpb::Event { kv: Some(kv), ..Default::default() }
    }

    #[test]
    fn fragments_keep_order_and_size_and_hold_at_least_one_event() {
        let all = [put(b"a", 40), put(b"b", 40), put(b"c", 500), put(b"d", 40), put(b"e", 40)];
        let encoded: Vec<Bytes> = all.iter().map(|e| Bytes::from(e.encode_to_vec())).collect();
        assert_eq!(fragments(&all, None), std::slice::from_ref(&encoded));
        let parts = fragments(&all, Some(160));
        let sizes: Vec<usize> = parts.iter().map(Vec::len).collect();
        assert_eq!(sizes, [2, 1, 2]);
        assert_eq!(parts.concat(), encoded);
    }
}
