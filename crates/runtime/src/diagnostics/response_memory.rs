//! Bounds the memory of responses, from their lane until they are written to a socket.
//!
//! A request of a few bytes can have a response of megabytes, and a caller may send thousands
//! without reading any. There is one count for the process, and one for each session, so that a
//! session that does not read leaves memory for the others. Keyspaces, connections and users have
//! [shares](super::shares) of the count for the process.
//!
//! One caller can pass its share: a write is applied before its reply has a size, and one range of
//! etcd may be larger than all shares. That excess counts only against the caller itself.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

use atoll_base::{Code, Failure, ShardId};
use atoll_cluster::{ResponseBody, ShardResponse, StreamQueryResponse};
use bytes::Bytes;

use super::shares::{Holder, Shares};
use super::state::Requester;

/// Smaller responses are limited by the number of calls in flight alone, and are never refused.
const COUNTED_BYTES_MIN: usize = 1 << 10;
/// Smaller responses are refused only for the share of their own connection or user.
const LARGE_BYTES_MIN: usize = 16 << 10;
/// Those shares are computed as if at least this much were free, so that a caller that reads its
/// responses keeps a few in flight.
const FREE_BYTES_MIN: usize = 1 << 20;
/// Above this, large reads beyond a share are refused, and their callers try again.
const READS_BYTES_MAX: usize = 128 << 20;
/// Above this, all large reads are refused.
const OVERFLOW_END: usize = READS_BYTES_MAX + READS_BYTES_MAX / 2;
/// Below this, a caller that holds nothing may exceed the share of its keyspace.
const OVERFLOW_MIDDLE: usize = READS_BYTES_MAX + READS_BYTES_MAX / 4;
/// Above this for the responses of one caller, its large reads are refused.
const CALLER_BYTES_MAX: usize = READS_BYTES_MAX / 4;
/// Above this, commands lose their large replies too. They can't be refused, since they are applied.
const REPLIES_BYTES_MAX: usize = 2 * READS_BYTES_MAX;
/// The most that the largest connection or user counts against other callers. With the first quarter,
/// which counts against no share, it leaves them the whole overflow.
const LARGEST_HOLDER_BYTES_MAX: usize = READS_BYTES_MAX - READS_BYTES_MAX / 4;

static HELD_BYTES: AtomicUsize = AtomicUsize::new(0);
static SHARES: Shares = Shares::new();

/// Bytes of responses, which count until this is dropped.
#[derive(Debug, Default)]
pub struct ResponseMemory {
    bytes: usize,
    caller: Option<CallerBytes>,
    shares: Vec<(Holder, usize)>,
}

pub(crate) type CallerBytes = Arc<CallerMemory>;

/// The responses that wait for one caller of the lanes.
#[derive(Default)]
pub struct CallerMemory {
    bytes: AtomicUsize,
    /// Set if all of them are for one client.
    pub requester: OnceLock<Arc<Requester>>,
}

/// Whose shares a response counts against, as far as that is known.
#[derive(Clone, Copy, Default)]
pub struct Recipient<'a> {
    /// The user and the connection.
    pub requester: Option<&'a Requester>,
    /// The shard that was read.
    pub shard: Option<ShardId>,
}

impl ResponseMemory {
    /// Whether a response of this size counts.
    #[must_use]
    pub fn is_counted(bytes: usize) -> bool {
        bytes >= COUNTED_BYTES_MIN
    }

    /// Whether so much is held that [`Recipient::refusal`] may refuse a response.
    pub(super) fn is_scarce() -> bool {
        HELD_BYTES.load(Relaxed) >= READS_BYTES_MAX
    }

    /// Counts the responses, and replaces by a failure those for which there is no memory.
    pub(crate) fn admit(responses: &mut [ShardResponse], caller: &CallerBytes) -> Self {
        let mut memory = Self::default();
        let recipient =
            Recipient { requester: caller.requester.get().map(Arc::as_ref), shard: None };
        for response in responses {
            let Ok(body) = &response.body else { continue };
            let bytes = body.size() as usize;
            if Self::is_counted(bytes) && !has_flow_control(body) {
                memory.caller.get_or_insert_with(|| caller.clone());
                match refusal(body, bytes, caller.bytes.load(Relaxed), recipient) {
                    Some(failure) => response.body = Err(failure),
                    None => memory.add(bytes, recipient),
                }
            }
        }
        memory
    }

    /// Keeps counting for as long as any part of an encoded response waits for its socket.
    #[must_use]
    pub fn attach_to(self, encoded: Bytes) -> Bytes {
        struct Tracked(Bytes, #[expect(dead_code, reason = "it is dropped")] ResponseMemory);
        impl AsRef<[u8]> for Tracked {
            fn as_ref(&self) -> &[u8] {
                &self.0
            }
        }
        if self.bytes == 0 { encoded } else { Bytes::from_owner(Tracked(encoded, self)) }
    }

    fn add(&mut self, bytes: usize, recipient: Recipient<'_>) {
        self.counts().for_each(|count| _ = count.fetch_add(bytes, Relaxed));
        self.bytes += bytes;
        if HELD_BYTES.load(Relaxed) > READS_BYTES_MAX / 4 {
            for holder in recipient.holders() {
                SHARES.add(&holder, bytes);
                self.shares.push((holder, bytes));
            }
        }
    }

    fn counts(&self) -> impl Iterator<Item = &AtomicUsize> {
        [&HELD_BYTES].into_iter().chain(self.caller.as_ref().map(|it| &it.bytes))
    }
}

impl Drop for ResponseMemory {
    fn drop(&mut self) {
        if self.bytes > 0 {
            self.counts().for_each(|count| _ = count.fetch_sub(self.bytes, Relaxed));
            for (holder, bytes) in self.shares.drain(..) {
                SHARES.remove(holder, bytes);
            }
        }
    }
}

impl Recipient<'_> {
    /// Counts a response of this size, unless it is tiny.
    #[must_use]
    pub fn count(self, bytes: usize) -> ResponseMemory {
        let mut memory = ResponseMemory::default();
        if ResponseMemory::is_counted(bytes) {
            memory.add(bytes, self);
        }
        memory
    }

    /// Returns the failure that replaces a shard's response if a gateway has no memory to encode it.
    #[must_use]
    pub fn refusal(self, body: &ResponseBody) -> Option<Failure> {
        if !ResponseMemory::is_scarce() || has_flow_control(body) {
            return None;
        }
        let bytes = body.size() as usize;
        if ResponseMemory::is_counted(bytes) { refusal(body, bytes, 0, self) } else { None }
    }

    /// Whether memory is scarce, and its connection or its user has used up its share.
    pub(super) fn has_used_up_share(self) -> bool {
        self.used_up_share(self.held_bytes()).is_some()
    }

    /// The bytes of all responses, without the excess of the largest other caller.
    fn held_bytes(self) -> usize {
        let all = HELD_BYTES.load(Relaxed);
        if all < READS_BYTES_MAX {
            return all;
        }
        let own = self.requester.map(Holder::all_of).unwrap_or_default();
        let excess = SHARES.largest_caller_except(&own).saturating_sub(LARGEST_HOLDER_BYTES_MAX);
        all.saturating_sub(excess)
    }

    /// Its connection or its user, if that has used up its share while `all` bytes are held.
    fn used_up_share(self, all: usize) -> Option<Holder> {
        let requester = self.requester.filter(|_| all >= READS_BYTES_MAX)?;
        let free_bytes = OVERFLOW_END.saturating_sub(all).max(FREE_BYTES_MIN);
        Holder::all_of(requester).into_iter().find(|it| SHARES.is_used_up(it, free_bytes))
    }

    fn holders(self) -> Vec<Holder> {
        let Some(requester) = self.requester else { return Vec::new() };
        let mut holders = Holder::all_of(requester);
        let keyspace = self.shard.and_then(|shard| requester.diagnostics.keyspace_of(shard));
        holders.extend(keyspace.map(Holder::Keyspace));
        holders
    }
}

impl std::fmt::Debug for CallerMemory {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CallerMemory").field("bytes", &self.bytes).finish_non_exhaustive()
    }
}

/// Watches and workers get no more than they have asked for, and a refusal would end them.
fn has_flow_control(body: &ResponseBody) -> bool {
    matches!(
        body,
        ResponseBody::Watch(_) | ResponseBody::Stream(StreamQueryResponse::Deliveries(_))
    )
}

/// `bytes` is the size of the response, and `own` is what waits in the queue of its caller.
fn refusal(
    body: &ResponseBody,
    bytes: usize,
    own: usize,
    recipient: Recipient<'_>,
) -> Option<Failure> {
    let all = recipient.held_bytes();
    if bytes < LARGE_BYTES_MIN {
        let holder = recipient.used_up_share(all)?;
        if !matches!(body, ResponseBody::Command(_)) {
            return Some(share_refusal(all, &holder));
        }
    }
    let (code, what, held, limit) = match body {
        ResponseBody::Command(_) => (
            Code::ReplyForgotten,
            "the command was applied, but its reply is dropped",
            all,
            REPLIES_BYTES_MAX,
        ),
        _ if own >= CALLER_BYTES_MAX => (Code::Overloaded, "read refused", own, CALLER_BYTES_MAX),
        _ if (READS_BYTES_MAX..OVERFLOW_END).contains(&all) => {
            if all < OVERFLOW_MIDDLE
                && recipient.requester.is_some_and(|it| SHARES.holds_nothing(it))
            {
                return None;
            }
            let mut holders = recipient.holders().into_iter();
            let holder = holders.find(|it| SHARES.is_used_up(it, OVERFLOW_END - all))?;
            return Some(share_refusal(all, &holder));
        }
        _ => (Code::Overloaded, "read refused", all, OVERFLOW_END),
    };
    (held >= limit).then(|| {
        let text = format!(
            "{what}: {held} bytes of large responses wait for their callers, limit {limit}"
        );
        Failure::new(code, text)
    })
}

fn share_refusal(all: usize, holder: &Holder) -> Failure {
    let kind = holder.kind();
    let text = format!(
        "read refused: {all} bytes of large responses wait for their callers, limit \
         {READS_BYTES_MAX}, and its {kind} has its share"
    );
    Failure::new(Code::Overloaded, text)
}

#[cfg(test)]
mod tests {
    use atoll_cluster::CallerId;

    use super::*;

    #[test]
    fn caller_that_does_not_read_is_refused_before_the_others() {
        let names = StreamQueryResponse::Names(vec![vec![0; CALLER_BYTES_MAX / 2].into()]);
        let body = Ok(ResponseBody::Stream(names));
        let admit = |caller| {
            let mut all = vec![ShardResponse { origin: CallerId(1), id: 1, body: body.clone() }; 3];
            (
                ResponseMemory::admit(&mut all, caller),
                all.iter().filter(|it| it.body.is_ok()).count(),
            )
        };
        let [slow, other] = &[CallerBytes::default(), CallerBytes::default()];
        let (unread, admitted) = admit(slow);
        assert_eq!((admitted, admit(slow).1, admit(other).1), (2, 0, 2));
        drop(unread);
        assert_eq!(admit(slow).1, 2);
    }
}
