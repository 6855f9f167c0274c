//! Bounds the memory of responses, from their lane until they are written to a socket.
//!
//! A request of a few bytes can have a response of megabytes, and a caller may send thousands
//! without reading any. So responses count, encoded or not, in one total for the process. When that
//! is high, each keyspace, connection and user gets a share of what is still free. Only callers that
//! hold little can fill the last sixth, however much the others have left unread.
//!
//! Memory is checked where data enters a call, and never between there and the socket. So a client
//! that reads always frees memory. Refused events and deliveries are read again from their shard.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use atoll_base::{Code, Failure, Retry, ShardId};
use atoll_cluster::{ResponseBody, ShardResponse};
use bytes::Bytes;

use super::shares::{Holder, Shares};
use super::state::{Requester, Role};

/// Smaller responses are limited by the number of calls in flight alone, and are never refused.
const COUNTED_BYTES_MIN: usize = 1 << 10;
/// Smaller responses are refused only for the share of their own connection or user.
const LARGE_BYTES_MIN: usize = 16 << 10;
/// The limit of all large responses.
const BYTES_MAX: usize = 384 << 20;
/// Up to this total, responses count against no share, so that a node with little load takes no lock.
const UNSHARED_BYTES: usize = 32 << 20;
/// From this total on, reads beyond a share are refused, and their callers try again.
const SCARCE_BYTES: usize = 128 << 20;
/// From this total on, commands beyond a share lose their replies. They can't be refused, since they
/// are applied.
const REPLIES_BYTES_MAX: usize = 256 << 20;
/// A caller that holds less may exceed its keyspace's share, up to a total of `EXEMPT_BYTES_MAX`.
const LITTLE_BYTES: usize = 1 << 20;
const EXEMPT_BYTES_MAX: usize = 376 << 20;
/// A larger response is not exempt: a few readers of it would take what is left for other keyspaces.
const EXEMPT_RESPONSE_BYTES_MAX: usize = 5 << 20;
/// The advice beyond a share. Each retry reads the data again, and uses up the budget for retries.
const SHARE_RETRY: Retry = Retry::After(Duration::from_millis(500));
/// Shares are computed as if at least this much were free, so that a caller that reads its responses
/// keeps a few in flight.
const FREE_BYTES_MIN: usize = 16 << 20;
/// A stream may always read ahead while it holds less.
const READ_AHEAD_BYTES_MIN: usize = 64 << 10;
/// Above this for the responses in the queue of one caller, its large reads are refused.
const CALLER_BYTES_MAX: usize = 32 << 20;
/// The same for the events in the queue of a node's gateways, which count them once they have them.
const GATEWAY_EVENT_BYTES_MAX: usize = 64 << 20;

static HELD_BYTES: AtomicUsize = AtomicUsize::new(0);
static SHARES: Shares = Shares::new();

/// Bytes of responses, which count until this is dropped.
#[derive(Debug, Default)]
pub struct ResponseMemory {
    /// Its part of the total.
    bytes: usize,
    caller: Option<CallerBytes>,
    /// Its parts of the two counts of `caller`.
    caller_bytes: usize,
    event_bytes: usize,
    shares: Vec<(Holder, usize)>,
}

pub(crate) type CallerBytes = Arc<CallerMemory>;

/// The responses that wait for one caller of the lanes, or for one stream of a gateway.
#[derive(Default)]
pub struct CallerMemory {
    bytes: AtomicUsize,
    /// Counted apart, so that watches get no read of their caller refused.
    event_bytes: AtomicUsize,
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

/// Why there is no memory for a response.
struct Shortage {
    held: usize,
    limit: usize,
    /// The holder that has used up its share, if the limit is that from which shares apply.
    holder: Option<Holder>,
}

impl ResponseMemory {
    /// Whether a response of this size counts.
    #[must_use]
    pub fn is_counted(bytes: usize) -> bool {
        bytes >= COUNTED_BYTES_MIN
    }

    /// Whether so much is held that [`Recipient::refusal`] may refuse a response.
    #[must_use]
    pub fn is_scarce() -> bool {
        HELD_BYTES.load(Relaxed) >= SCARCE_BYTES
    }

    /// Whether so much is held that responses count against shares.
    pub(super) fn has_shares() -> bool {
        HELD_BYTES.load(Relaxed) > UNSHARED_BYTES
    }

    /// Checks a response of many pages that has grown to this size, and does not count yet.
    ///
    /// # Errors
    /// `Overloaded` if the total would exceed `limit` with it.
    pub fn check_growth(bytes: usize, limit: usize) -> Result<(), Failure> {
        let all = HELD_BYTES.load(Relaxed);
        if all + bytes <= limit {
            return Ok(());
        }
        let text = format!(
            "read of over {bytes} bytes refused: {all} bytes of large responses wait for their \
             callers, limit {limit} with such a read"
        );
        Err(Failure::new(Code::Overloaded, text))
    }

    /// Counts the responses, and replaces by a failure those for which there is no memory.
    pub(crate) fn admit(responses: &mut [ShardResponse], caller: &CallerBytes) -> Self {
        let mut memory = Self::default();
        let recipient =
            Recipient { requester: caller.requester.get().map(Arc::as_ref), shard: None };
        for response in responses {
            let Ok(body) = &response.body else { continue };
            let bytes = body.size() as usize;
            if !Self::is_counted(bytes) {
                continue;
            }
            memory.caller.get_or_insert_with(|| caller.clone());
            if let Err(failure) = memory.try_add(body, bytes, caller, recipient) {
                response.body = Err(failure);
            }
        }
        memory
    }

    fn try_add(
        &mut self,
        body: &ResponseBody,
        bytes: usize,
        caller: &CallerMemory,
        recipient: Recipient<'_>,
    ) -> Result<(), Failure> {
        let check_queue = |count: &AtomicUsize, limit: usize| {
            let held = count.load(Relaxed);
            let is_full = bytes >= LARGE_BYTES_MIN && held >= limit;
            if is_full { Err(Shortage { held, limit, holder: None }.failure(body)) } else { Ok(()) }
        };
        match body {
            ResponseBody::Watch(_)
                if recipient.requester.is_none_or(|it| it.role == Role::Node) =>
            {
                check_queue(&caller.event_bytes, GATEWAY_EVENT_BYTES_MAX)?;
                caller.event_bytes.fetch_add(bytes, Relaxed);
                self.event_bytes += bytes;
                return Ok(());
            }
            ResponseBody::Watch(_) | ResponseBody::Command(_) => {}
            _ => check_queue(&caller.bytes, CALLER_BYTES_MAX)?,
        }
        recipient.refusal(body).map_or(Ok(()), Err)?;
        self.add(bytes, recipient);
        if !matches!(body, ResponseBody::Watch(_)) {
            caller.bytes.fetch_add(bytes, Relaxed);
            self.caller_bytes += bytes;
        }
        Ok(())
    }

    /// Also counts the result of [`Recipient::count`] for a stream.
    pub(super) fn of_stream(mut self, stream: &CallerBytes) -> Self {
        stream.bytes.fetch_add(self.bytes, Relaxed);
        self.caller_bytes = self.bytes;
        self.caller = Some(stream.clone());
        self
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
        HELD_BYTES.fetch_add(bytes, Relaxed);
        self.bytes += bytes;
        if Self::has_shares() {
            for holder in recipient.holders() {
                SHARES.add(&holder, bytes);
                self.shares.push((holder, bytes));
            }
        }
    }
}

impl Drop for ResponseMemory {
    fn drop(&mut self) {
        if let Some(caller) = &self.caller {
            caller.bytes.fetch_sub(self.caller_bytes, Relaxed);
            caller.event_bytes.fetch_sub(self.event_bytes, Relaxed);
        }
        if self.bytes > 0 {
            HELD_BYTES.fetch_sub(self.bytes, Relaxed);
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
        if !ResponseMemory::is_scarce() {
            return None;
        }
        let is_reply = matches!(body, ResponseBody::Command(_));
        let limit = if is_reply { REPLIES_BYTES_MAX } else { SCARCE_BYTES };
        Some(self.shortage(body.size() as usize, limit)?.failure(body))
    }

    /// Whether a read of this size would be admitted.
    pub(super) fn has_room(self, bytes: usize) -> bool {
        self.shortage(bytes, SCARCE_BYTES).is_none()
    }

    /// Whether a stream may get more before its client has read what it holds. Stalled streams then
    /// leave most of a share to the other streams of their connection.
    pub(super) fn may_read_ahead(self, stream: &CallerMemory) -> bool {
        let own = stream.bytes.load(Relaxed);
        let free = free_bytes(HELD_BYTES.load(Relaxed));
        own < READ_AHEAD_BYTES_MIN
            || (own < free / 128 && Self { shard: None, ..self }.beyond_share(free).is_none())
    }

    /// Shares apply from a total of `limit` on.
    fn shortage(self, bytes: usize, limit: usize) -> Option<Shortage> {
        let held = HELD_BYTES.load(Relaxed);
        if held < limit || !ResponseMemory::is_counted(bytes) {
            return None;
        }
        let is_large = bytes >= LARGE_BYTES_MIN;
        if is_large && held >= BYTES_MAX {
            return Some(Shortage { held, limit: BYTES_MAX, holder: None });
        }
        let is_exempt = || {
            bytes <= EXEMPT_RESPONSE_BYTES_MAX
                && held + bytes <= EXEMPT_BYTES_MAX
                && self.holds_little()
        };
        let shard = self.shard.filter(|_| is_large && !is_exempt());
        let holder = Self { shard, ..self }.beyond_share(free_bytes(held))?;
        Some(Shortage { held, limit, holder: Some(holder) })
    }

    fn holds_little(self) -> bool {
        Self { shard: None, ..self }.holders().iter().all(|it| SHARES.held_by(it) < LITTLE_BYTES)
    }

    /// A keyspace has many callers, so its share is larger than what a few of them can hold.
    fn beyond_share(self, free: usize) -> Option<Holder> {
        self.holders().into_iter().find(|holder| {
            let share = match holder {
                Holder::Connection(_) => free / 8,
                Holder::User(_) => free / 4,
                Holder::Keyspace(_) => free * 4,
            };
            SHARES.held_by(holder) > share
        })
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

impl Shortage {
    fn failure(self, body: &ResponseBody) -> Failure {
        let Self { held, limit, holder } = self;
        let (code, what) = match body {
            ResponseBody::Command(_) => {
                (Code::ReplyForgotten, "the command was applied, but its reply is dropped")
            }
            _ => (Code::Overloaded, "read refused"),
        };
        let must_wait = holder.is_some() && code == Code::Overloaded;
        let share = holder.map(|it| format!(", and its {} has its share", it.kind()));
        let text = format!(
            "{what}: {held} bytes of large responses wait for their callers, limit {limit}{}",
            share.unwrap_or_default()
        );
        let mut failure = Failure::new(code, text);
        if must_wait {
            failure.retry = SHARE_RETRY;
        }
        failure
    }
}

fn free_bytes(held: usize) -> usize {
    BYTES_MAX.saturating_sub(held).max(FREE_BYTES_MIN)
}

#[cfg(test)]
mod tests {
    use atoll_cluster::{CallerId, StreamQueryResponse};

    use super::*;

    #[test]
    fn caller_that_does_not_read_is_refused_before_the_others() {
        let names = StreamQueryResponse::Names(vec![vec![0; CALLER_BYTES_MAX / 2].into()]);
        let body = Ok(ResponseBody::Stream(names));
        let admit = |caller| {
            let mut all =
                vec![
                    ShardResponse { origin: CallerId(1), id: 1, body: body.clone(), place: None };
                    3
                ];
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
