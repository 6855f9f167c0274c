//! Bounds the memory of responses, from their lane until they are written to a socket.
//!
//! A request of a few bytes can have a response of megabytes, and a caller may send thousands
//! without reading any. So responses count, encoded or not, in one [`Budget`] for the process.
//! Their size is known late, and they grow when they are encoded. So the share of a user or a
//! connection is much smaller than the budget's own, and applies only while memory is scarce.
//!
//! Memory is checked where data enters a call, and never between there and the socket. So a client
//! that reads always frees memory. Refused events and deliveries are read again from their shard.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::Duration;

use atoll_base::{Code, Failure, Retry};
use atoll_cluster::{ResponseBody, ShardResponse};
use atoll_transport::budget::{Budget, Held, Holder, Share};
use atoll_transport::memory::scaled;
use bytes::Bytes;

/// The limit of all responses. Like the other totals here, it shrinks with the node's memory.
const BYTES_MAX: usize = 384 << 20;
/// Up to this total, responses count for no holder, so that a node with little load takes no lock.
const PLENTIFUL_BYTES: usize = 24 << 20;
/// From this total on, the reads of a caller that has its share are refused.
const SCARCE_BYTES: usize = 128 << 20;
/// From this total on, its replies are dropped too. That leaves room for a large range of etcd's API.
const REPLIES_SCARCE_BYTES: usize = 256 << 20;
/// A user's or a connection's share is what the others leave, divided by this. It is small, so that
/// ten stalled connections leave room for another.
const USER_DIVISOR: usize = 5;
const CONNECTION_DIVISOR: usize = 9;
/// Smaller responses are limited by the number of calls in flight alone, and are never refused.
const COUNTED_BYTES_MIN: usize = 1 << 10;
/// Smaller responses are refused only for what their own caller holds, and not below `OWN_BYTES_MIN`.
const LARGE_BYTES_MIN: usize = 16 << 10;
/// The smallest share, so that a caller that reads its responses keeps a few in flight.
const OWN_BYTES_MIN: usize = 2 << 20;
/// The advice beyond a share. Each retry reads the data again, and uses up the budget for retries.
const SHARE_RETRY: Retry = Retry::After(Duration::from_millis(500));
/// A stream may always read ahead while it holds less.
const READ_AHEAD_BYTES_MIN: usize = 64 << 10;
/// Above this for the responses in the queue of one caller, its large reads are refused.
const CALLER_BYTES_MAX: usize = 32 << 20;
/// The same for the events in the queue of a node's gateways, which count them once they have them.
const GATEWAY_EVENT_BYTES_MAX: usize = 64 << 20;

static RESPONSES: LazyLock<Budget> = LazyLock::new(|| Budget::new(scaled(BYTES_MAX)));

/// Bytes of responses, which count until this is dropped.
#[derive(Debug, Default)]
pub struct ResponseMemory {
    held: Option<Held<&'static Budget>>,
    caller: Option<Arc<CallerMemory>>,
    /// Its parts of the two counts of `caller`.
    caller_bytes: usize,
    event_bytes: usize,
}

/// The responses that wait for one caller of the lanes, or for one stream of a gateway.
#[derive(Debug, Default)]
pub struct CallerMemory {
    bytes: AtomicUsize,
    /// Counted apart, so that watches get no read of their caller refused.
    event_bytes: AtomicUsize,
    /// Set if all of them are for one client.
    pub recipient: OnceLock<Recipient>,
}

/// Whose shares a response counts against, as far as that is known.
#[derive(Clone, Copy, Default, Debug)]
pub struct Recipient {
    pub(crate) caller: Holder,
    /// Set if the caller is a user, whose other connections need room too.
    pub(crate) connection: Option<Holder>,
    pub(crate) keyspace: Option<Holder>,
}

impl ResponseMemory {
    /// Whether a response of this size counts.
    #[must_use]
    pub fn is_counted(bytes: usize) -> bool {
        bytes >= COUNTED_BYTES_MIN
    }

    /// Whether so much is held that a caller may have reached its share.
    #[must_use]
    pub fn is_scarce() -> bool {
        RESPONSES.total() >= scaled(SCARCE_BYTES)
    }

    /// Whether so little is held that these bytes would count for no holder.
    pub(crate) fn is_plentiful(bytes: usize) -> bool {
        RESPONSES.total() + bytes <= scaled(PLENTIFUL_BYTES)
    }

    /// Checks a response of many pages that has grown to this size, and does not count yet.
    ///
    /// # Errors
    /// `Overloaded` if the total would exceed `limit` with it.
    pub fn check_growth(bytes: usize, limit: usize) -> Result<(), Failure> {
        let all = RESPONSES.total();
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
    pub(crate) fn admit(responses: &mut [ShardResponse], caller: &Arc<CallerMemory>) -> Self {
        let mut memory = Self::default();
        for response in responses {
            let Ok(body) = &response.body else { continue };
            let bytes = body.size() as usize;
            if !Self::is_counted(bytes) {
                continue;
            }
            memory.caller.get_or_insert_with(|| caller.clone());
            if let Err(failure) = memory.try_add(body, bytes, caller) {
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
    ) -> Result<(), Failure> {
        let recipient = caller.recipient.get().copied().unwrap_or_default();
        let check_queue = |count: &AtomicUsize, limit: usize| {
            let held = count.load(Relaxed);
            let is_full = bytes >= LARGE_BYTES_MIN && held >= limit;
            if is_full { Err(failure(body, held, limit, Holder::Rest)) } else { Ok(()) }
        };
        match body {
            ResponseBody::Watch(_) if recipient.caller == Holder::Rest => {
                check_queue(&caller.event_bytes, scaled(GATEWAY_EVENT_BYTES_MAX))?;
                caller.event_bytes.fetch_add(bytes, Relaxed);
                self.event_bytes += bytes;
                return Ok(());
            }
            ResponseBody::Watch(_) | ResponseBody::Command(_) => {}
            _ => check_queue(&caller.bytes, scaled(CALLER_BYTES_MAX))?,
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
    pub(crate) fn of_stream(mut self, stream: &Arc<CallerMemory>) -> Self {
        self.caller_bytes = self.held.as_ref().map_or(0, Held::amount);
        stream.bytes.fetch_add(self.caller_bytes, Relaxed);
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
        if self.held.is_none() { encoded } else { Bytes::from_owner(Tracked(encoded, self)) }
    }

    fn add(&mut self, bytes: usize, recipient: Recipient) {
        let held = match &mut self.held {
            Some(held) => {
                held.resize(held.amount() + bytes);
                held
            }
            None => self.held.insert(Held::new(&*RESPONSES, bytes)),
        };
        if !held.has_holder() && !Self::is_plentiful(0) {
            for holder in recipient.callers().chain(recipient.keyspace) {
                held.add_holder(holder);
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
    }
}

impl Recipient {
    /// Counts a response of this size, unless it is tiny.
    #[must_use]
    pub fn count(self, bytes: usize) -> ResponseMemory {
        let mut memory = ResponseMemory::default();
        if ResponseMemory::is_counted(bytes) {
            memory.add(bytes, self);
        }
        memory
    }

    /// Returns the failure that replaces a shard's response if there is no memory for it.
    pub(crate) fn refusal(self, body: &ResponseBody) -> Option<Failure> {
        if !ResponseMemory::is_scarce() {
            return None;
        }
        if matches!(body, ResponseBody::Command(_))
            && RESPONSES.total() < scaled(REPLIES_SCARCE_BYTES)
        {
            return None;
        }
        let holder = self.check(body.size() as usize).err()?;
        Some(failure(body, RESPONSES.total(), scaled(BYTES_MAX), holder))
    }

    /// Whether a read of this size would be admitted.
    pub(crate) fn has_room(self, bytes: usize) -> bool {
        !ResponseMemory::is_scarce() || self.check(bytes).is_ok()
    }

    /// Whether a stream may get more before its client has read what it holds.
    pub(crate) fn may_read_ahead(self, stream: &CallerMemory) -> bool {
        let of_stream = stream.bytes.load(Relaxed);
        if of_stream < READ_AHEAD_BYTES_MIN {
            return true;
        }
        let free = scaled(BYTES_MAX).saturating_sub(RESPONSES.total());
        of_stream < free / 128 && !self.callers().any(has_its_share)
    }

    fn callers(self) -> impl Iterator<Item = Holder> {
        [self.caller].into_iter().chain(self.connection)
    }

    /// The error is the holder whose share the response would exceed.
    fn check(self, bytes: usize) -> Result<(), Holder> {
        let is_small = bytes < LARGE_BYTES_MIN;
        let holds_little =
            || self.caller == Holder::Rest || RESPONSES.share(self.caller).own < OWN_BYTES_MIN;
        if !ResponseMemory::is_counted(bytes) || (is_small && holds_little()) {
            return Ok(());
        }
        let keyspace = self.keyspace.filter(|_| !is_small);
        RESPONSES.check(self.caller, keyspace, bytes).map_err(|share| share.holder)?;
        self.callers().find(|it| has_its_share(*it)).map_or(Ok(()), Err)
    }
}

fn has_its_share(caller: Holder) -> bool {
    let divisor = match caller {
        Holder::User(_) => USER_DIVISOR,
        Holder::Connection(_) => CONNECTION_DIVISOR,
        Holder::Keyspace(_) | Holder::Rest => return false,
    };
    let Share { own, left, .. } = RESPONSES.share(caller);
    own > (left / divisor).max(OWN_BYTES_MIN)
}

/// Returns the failure for a response beyond the share of `holder`. A command can't be refused, since
/// it is applied.
fn failure(body: &ResponseBody, held: usize, limit: usize, holder: Holder) -> Failure {
    let (code, what) = match body {
        ResponseBody::Command(_) => {
            (Code::ReplyForgotten, "the command was applied, but its reply is dropped")
        }
        _ => (Code::Overloaded, "read refused"),
    };
    let text =
        format!("{what}: {held} bytes of large responses wait for their callers, limit {limit}");
    if holder == Holder::Rest {
        return Failure::new(code, text);
    }
    let failure = Failure::new(code, format!("{text}, and its {} has its share", holder.kind()));
    if code == Code::Overloaded { failure.with_retry(SHARE_RETRY) } else { failure }
}

#[cfg(test)]
mod tests {
    use atoll_cluster::{CallerId, StreamQueryResponse};

    use super::*;

    #[test]
    fn caller_that_does_not_read_is_refused_before_the_others() {
        let _alone = crate::mutex::lock(&crate::shares::tests::USES_RESPONSES);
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
        let [slow, other] = &[Arc::default(), Arc::default()];
        let (unread, admitted) = admit(slow);
        assert_eq!((admitted, admit(slow).1, admit(other).1), (2, 0, 2));
        drop(unread);
        assert_eq!(admit(slow).1, 2);
    }
}
