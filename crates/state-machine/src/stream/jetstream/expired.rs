//! Hides the messages that have expired and that the cleanup has not removed yet.

use atoll_api::message_ttl::MessageTtl;
use atoll_api::pull_op::matches;
use atoll_base::Timestamp;
use atoll_storage::Direction;
use bytes::Bytes;

use super::subjects::{Found, is_literal};
use super::ttl;
use crate::error::MachineError;
use crate::stream::records::lookup::{Lookup, Results};
use crate::stream::records::stored::decode;
use crate::stream::state::{Restore, StreamState};

/// The search for a message that has not expired reads so many messages, and about so many bytes.
/// Each message of a publish may make one.
const PASSED_MAX: usize = 64;
const PASSED_BYTES_MAX: usize = 1 << 20;

impl StreamState {
    /// Whether time removes messages of this stream.
    fn can_expire(&self) -> bool {
        (self.options.max_age_ms.is_some() || self.allows_ttl())
            && self.restore() == Restore::Done
            && !self.extras().is_some_and(|extras| extras.is_sealed)
    }

    /// Whether a message may have expired while earlier ones have not.
    pub(crate) fn may_have_expired_out_of_order(&self, now: Timestamp) -> bool {
        self.allows_ttl() && self.next_expiry().is_some_and(|at| at <= now)
    }

    /// Whether a cleanup at `now` would remove the message for its age or its time to live.
    pub(crate) fn has_expired(
        &self,
        lookup: Lookup<'_>,
        Found { offset, stored, .. }: &Found,
        now: Timestamp,
    ) -> Result<bool, MachineError> {
        if !self.can_expire() {
            return Ok(false);
        }
        let (message, _) = decode(lookup.scope, *offset, stored.clone())?;
        let is_old = |age: u64| message.appended_at.0.saturating_add(age) <= now.0;
        let is_old = self.options.max_age_ms.is_some_and(is_old);
        match MessageTtl::of(&message.headers).filter(|_| self.allows_ttl()) {
            Some(MessageTtl::Never) => Ok(false),
            Some(MessageTtl::Seconds(_)) if !is_old => ttl::is_over(lookup, *offset, stored, now),
            _ => Ok(is_old),
        }
    }

    /// Given the last match of a filter, returns the last one that has not expired. If that is hard
    /// to find, the given one stays visible until it is removed.
    pub(crate) fn last_unexpired(
        &self,
        lookup: Lookup<'_>,
        filter: &Bytes,
        last: Option<u64>,
        now: Timestamp,
    ) -> Result<Option<u64>, MachineError> {
        let Some(end) = last.filter(|_| self.can_expire()) else { return Ok(last) };
        let range = self.first..end + 1;
        let earlier: Results<'_, Found> = if is_literal(filter) {
            let offsets = lookup.offsets(filter, range, Direction::Backward);
            Box::new(offsets.map(move |offset| lookup.message(offset?)))
        } else {
            lookup.messages(range, Direction::Backward)
        };
        let mut bytes = 0;
        for (passed, found) in earlier.enumerate() {
            let found = found?;
            if matches(filter, &found.subject) && !self.has_expired(lookup, &found, now)? {
                return Ok(Some(found.offset));
            }
            if !self.allows_ttl() {
                // All earlier messages are older.
                return Ok(None);
            }
            if passed == PASSED_MAX || bytes >= PASSED_BYTES_MAX {
                return Ok(last);
            }
            bytes += found.stored.len();
        }
        Ok(None)
    }
}
