//! The audit of a shard's pending commands.

use super::{EXPIRED, Writes};
use crate::audit::Audit;

impl Writes {
    pub(crate) fn audit(&self, audit: &mut Audit) {
        let Self {
            queued,
            unchecked,
            aside,
            aside_since: _,
            delay,
            pauses,
            ranges_wait_for,
            linger_until: _,
            gather_until: _,
            counted_in: _,
            pending,
            revoked: _,
            count,
        } = self;
        let unproposed = queued.iter().chain(unchecked).chain(aside).map(|(caller, _)| caller);
        let callers = unproposed.chain(pending.iter().flat_map(|entry| &entry.callers));
        audit.require(callers.clone().count() == *count, "the writes are counted");
        callers.filter(|it| it.id != EXPIRED).for_each(|it| audit.waits(it));
        audit.ends(pending.is_empty(), "proposed writes");
        audit.ends(delay.until().is_none(), "a delay of writes");
        audit.ends(pauses.until().is_none(), "a pause of writes");
        audit.ends(ranges_wait_for.is_none(), "a large entry");
    }
}
