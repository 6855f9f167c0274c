//! Bounds the memory of large responses, from their lane until they are written to a socket.
//!
//! A request of a few bytes can have a response of megabytes, and a caller may send thousands
//! without reading any. There is one count for the process, and one for each session, so that a
//! session that does not read leaves memory for the others.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use atoll_base::{Code, Failure};
use atoll_cluster::{ResponseBody, ShardResponse, StreamQueryResponse};
use bytes::Bytes;

/// Smaller responses are limited by the number of calls in flight alone, and are never refused.
const COUNTED_BYTES_MIN: usize = 16 << 10;
/// Above this, large reads are refused, and their callers try again.
const READS_BYTES_MAX: usize = 128 << 20;
/// Likewise for the responses of one caller.
const CALLER_BYTES_MAX: usize = READS_BYTES_MAX / 4;
/// Above this, commands lose their large replies too. They can't be refused, since they are applied.
const REPLIES_BYTES_MAX: usize = 2 * READS_BYTES_MAX;

static HELD_BYTES: AtomicUsize = AtomicUsize::new(0);

/// Bytes of responses, which count until this is dropped.
#[derive(Debug, Default)]
pub struct ResponseMemory {
    bytes: usize,
    caller: Option<CallerBytes>,
}

/// The bytes of the responses that wait for one caller.
pub(crate) type CallerBytes = Arc<AtomicUsize>;

impl ResponseMemory {
    /// Counts the responses, and replaces by a failure those for which there is no memory.
    pub(crate) fn admit(responses: &mut [ShardResponse], caller: &CallerBytes) -> Self {
        let mut memory = Self::default();
        for response in responses {
            let Ok(body) = &response.body else { continue };
            let bytes = body.size() as usize;
            if bytes >= COUNTED_BYTES_MIN && !has_flow_control(body) {
                memory.caller.get_or_insert_with(|| caller.clone());
                match refusal(body, caller) {
                    Some(failure) => response.body = Err(failure),
                    None => memory.add(bytes),
                }
            }
        }
        memory
    }

    /// Counts an encoded response for as long as any part of it waits for its socket.
    pub fn track(encoded: Bytes) -> Bytes {
        struct Tracked(Bytes, #[expect(dead_code, reason = "it is dropped")] ResponseMemory);
        impl AsRef<[u8]> for Tracked {
            fn as_ref(&self) -> &[u8] {
                &self.0
            }
        }
        if encoded.len() < COUNTED_BYTES_MIN {
            return encoded;
        }
        let mut memory = Self::default();
        memory.add(encoded.len());
        Bytes::from_owner(Tracked(encoded, memory))
    }

    fn add(&mut self, bytes: usize) {
        self.counts().for_each(|count| _ = count.fetch_add(bytes, Relaxed));
        self.bytes += bytes;
    }

    fn counts(&self) -> impl Iterator<Item = &AtomicUsize> {
        [&HELD_BYTES].into_iter().chain(self.caller.as_deref())
    }
}

impl Drop for ResponseMemory {
    fn drop(&mut self) {
        if self.bytes > 0 {
            self.counts().for_each(|count| _ = count.fetch_sub(self.bytes, Relaxed));
        }
    }
}

/// Watches and workers get no more than they have asked for, and a refusal would end them.
fn has_flow_control(body: &ResponseBody) -> bool {
    matches!(
        body,
        ResponseBody::Watch(_) | ResponseBody::Stream(StreamQueryResponse::Deliveries(_))
    )
}

fn refusal(body: &ResponseBody, caller: &CallerBytes) -> Option<Failure> {
    let (all, own) = (HELD_BYTES.load(Relaxed), caller.load(Relaxed));
    let (code, what, held, limit) = match body {
        ResponseBody::Command(_) => (
            Code::ReplyForgotten,
            "the command was applied, but its reply is dropped",
            all,
            REPLIES_BYTES_MAX,
        ),
        _ if own >= CALLER_BYTES_MAX => (Code::Overloaded, "read refused", own, CALLER_BYTES_MAX),
        _ => (Code::Overloaded, "read refused", all, READS_BYTES_MAX),
    };
    (held >= limit).then(|| {
        let text = format!(
            "{what}: {held} bytes of large responses wait for their callers, limit {limit}"
        );
        Failure::new(code, text)
    })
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
