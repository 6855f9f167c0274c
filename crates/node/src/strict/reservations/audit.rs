//! The audit of the reservations of keys.

use super::Reservations;
use crate::audit::Audit;
use crate::knobs;

impl Reservations {
    pub(crate) fn audit(&self, audit: &mut Audit) {
        let Self { held, read_only_until: _ } = self;
        audit.require(held.len() <= knobs::reservations_max(), "the reservations are limited");
        audit.ends(held.is_empty(), "reservations");
        for (seniority, own) in held {
            let Some(waiter) = &own.waiter else { continue };
            audit.waits(waiter);
            let is_blocked = held.range(..*seniority).any(|(_, older)| older.overlaps(own));
            audit.require(is_blocked, "a reservation waits only for an older one");
        }
    }
}
