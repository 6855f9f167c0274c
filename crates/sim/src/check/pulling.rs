//! Checker of pull consumers: no message is lost, and none is delivered again within its wait or
//! after its acknowledgement.
//!
//! Source: the invariant STREAM-10 of `atoll_state_machine::stream`. Wall clocks jump, so the wait
//! is checked with a consumer whose wait is longer than any jump.

use std::collections::{BTreeMap, BTreeSet};

use atoll_api::pull_op::Sent;

use super::Violation;

/// What the clients of one pull consumer saw.
#[derive(Default, Debug)]
pub struct Pulled {
    /// No wait of the consumer ends during the run.
    waits_for_ever: bool,
    /// The offset of each delivery, by sequence.
    sequences: BTreeMap<u64, u64>,
    /// The sequence of each delivery, by offset and number of deliveries.
    deliveries: BTreeMap<(u64, u64), u64>,
    /// Offsets for which an acknowledgement was sent.
    sent_acks: BTreeSet<u64>,
    /// Offsets whose acknowledgement was confirmed, each with the number of those before it.
    confirmed: BTreeMap<u64, usize>,
}

impl Pulled {
    /// For a consumer none of whose waits ends during the run.
    #[must_use]
    pub fn with_endless_wait() -> Self {
        Self { waits_for_ever: true, ..Self::default() }
    }

    /// The number of confirmed acknowledgements, to be noted when a `Take` begins.
    #[must_use]
    pub fn confirmed(&self) -> usize {
        self.confirmed.len()
    }

    /// Records that an acknowledgement is sent.
    pub fn on_ack_sent(&mut self, offset: u64) {
        self.sent_acks.insert(offset);
    }

    /// Records that it was confirmed.
    pub fn on_ack_confirmed(&mut self, offset: u64) {
        let before = self.confirmed.len();
        self.confirmed.entry(offset).or_insert(before);
    }

    /// Checks a delivery by a `Take` that began after `confirmed` acknowledgements.
    ///
    /// # Errors
    /// If the message was not due, or the delivery's numbers contradict those of another one.
    pub fn on_delivery(
        &mut self,
        offset: u64,
        sent: Sent,
        confirmed: usize,
    ) -> Result<(), Violation> {
        let Sent { sequence, deliveries } = sent;
        if self.confirmed.get(&offset).is_some_and(|before| *before < confirmed) {
            return wrong(format!("message {offset} was delivered after its acknowledgement"));
        }
        if self.waits_for_ever && deliveries > 1 {
            return wrong(format!("message {offset} was delivered again within its wait"));
        }
        if let Some(other) = self.sequences.insert(sequence, offset) {
            return wrong(format!("messages {other} and {offset} have sequence {sequence}"));
        }
        let same = self.deliveries.range((offset, 0)..=(offset, u64::MAX));
        for (&(_, count), other) in same {
            if count.cmp(&deliveries) != other.cmp(&sequence) {
                return wrong(format!("{offset} has delivery {count} at {other}, and {sent:?}"));
            }
        }
        self.deliveries.insert((offset, deliveries), sequence);
        Ok(())
    }

    /// Checks a consumer that has nothing left, given the offsets that were published for it.
    ///
    /// # Errors
    /// If one of them was never acknowledged.
    pub fn check_drained(&self, published: &BTreeSet<u64>) -> Result<(), Violation> {
        match published.difference(&self.sent_acks).next() {
            Some(offset) => wrong(format!("message {offset} is lost: nobody acknowledged it")),
            None => Ok(()),
        }
    }
}

fn wrong(what: String) -> Result<(), Violation> {
    Err(Violation::new("pulling", format!("{what} (STREAM-10)")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deliveries_are_numbered_and_end_with_the_acknowledgement() {
        let is_sound = |offset, sequence, deliveries, confirmed| {
            let mut pulled = Pulled::default();
            pulled.on_delivery(1, Sent { sequence: 5, deliveries: 2 }, 0).unwrap();
            pulled.on_ack_confirmed(1);
            pulled.on_delivery(offset, Sent { sequence, deliveries }, confirmed).is_ok()
        };
        assert!(is_sound(1, 6, 3, 0) && is_sound(1, 4, 1, 0) && is_sound(2, 6, 1, 1));
        assert!(!is_sound(1, 6, 3, 1), "after the acknowledgement");
        assert!(!is_sound(2, 5, 1, 0), "one sequence twice");
        assert!(!is_sound(1, 6, 2, 0), "one delivery twice");
    }
}
