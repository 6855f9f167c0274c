//! Stream checker: every acknowledged message is stored once at its reported offset, and is settled
//! exactly once, by its newest delivery. With partitions this holds in each, and [`check_partitions`]
//! checks SCALE-5 across them.
//!
//! Source: the invariants STREAM-1 to STREAM-4, STREAM-13 and STREAM-21 of `atoll_state_machine::stream`. Tokens are drawn
//! in the order of the log, so that deliveries can be compared without clocks.

use std::collections::{BTreeMap, BTreeSet};

use super::Violation;
use crate::history::Value;

/// The failures after which a message becomes a dead letter.
pub const TRIES: u64 = 4;

/// How a call ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome<T> {
    /// It was answered.
    Done(T),
    /// It had no effect.
    Refused,
    /// The outcome is unknown.
    Unknown,
}

/// What publishers and workers of one stream saw.
#[derive(Default, Debug)]
pub struct Seen {
    /// Messages that were published, and at which offset.
    pub published: Vec<(Value, Outcome<u64>)>,
    /// Deliveries: offset, token, message.
    pub delivered: Vec<(u64, u64, Value)>,
    /// Deliveries: offset, token, and the number of earlier failures.
    pub failures: Vec<(u64, u64, u64)>,
    /// Deliveries that a program got, or asked for as suspects: offset and token.
    pub received: BTreeSet<(u64, u64)>,
    /// Acknowledgements: offset and token.
    pub acknowledged: Vec<(u64, u64, Outcome<()>)>,
    /// Cancels, by offset. One that came too late counts as refused.
    pub cancels: Vec<(u64, Outcome<()>)>,
    /// The messages of the dead-letter stream, by their offsets in the stream.
    pub dead: Vec<u64>,
    /// All messages of the stream, from offset 1 on, when everything was over.
    pub stream: Vec<Value>,
}

impl Seen {
    /// Checks it, once every message is settled.
    ///
    /// # Errors
    /// The first violated invariant.
    pub fn check(&self) -> Result<(), Violation> {
        self.check_messages()?;
        self.check_deliveries()
    }

    /// Checks a work stream that has become empty: each job has ended once, by an acknowledgement, as a
    /// dead letter or by a cancel. A job that was delivered after its cancel would have ended twice.
    ///
    /// # Errors
    /// The first job that is lost or has ended twice.
    pub fn check_cancels(&self) -> Result<(), Violation> {
        let acks = self.acknowledged.iter().map(|(offset, _, outcome)| (*offset, *outcome));
        let dead = self.dead.iter().map(|offset| (*offset, Outcome::Done(())));
        let ends = Vec::from_iter(acks.chain(dead).chain(self.cancels.iter().copied()));
        for (_, outcome) in &self.published {
            let Outcome::Done(offset) = *outcome else { continue };
            let count = ends.iter().filter(|it| **it == (offset, Outcome::Done(()))).count();
            if count > 1 || (count == 0 && !ends.contains(&(offset, Outcome::Unknown))) {
                return wrong(format!("job {offset} has ended {count} times (STREAM-18)"));
            }
        }
        Ok(())
    }

    /// Checks that no message has failed more often than programs got it.
    ///
    /// # Errors
    /// The first such message.
    pub fn check_failures(&self) -> Result<(), Violation> {
        let dead = self.dead.iter().map(|offset| (*offset, u64::MAX, TRIES));
        for (offset, token, failures) in self.failures.iter().copied().chain(dead) {
            let received = self.received.range((offset, 0)..(offset, token)).count() as u64;
            if failures > received {
                return wrong(format!(
                    "message {offset} has {failures} failures, programs got it {received} times \
                     (STREAM-13)"
                ));
            }
        }
        Ok(())
    }

    fn check_messages(&self) -> Result<(), Violation> {
        let mut offsets = BTreeMap::new();
        for (offset, value) in (1..).zip(&self.stream) {
            if let Some(before) = offsets.insert(*value, offset) {
                return wrong(format!("message {value} is at {before} and {offset} (STREAM-1)"));
            }
        }
        for (value, outcome) in &self.published {
            let found = offsets.remove(value);
            let is_right = match outcome {
                Outcome::Done(offset) => found == Some(*offset),
                Outcome::Refused => found.is_none(),
                Outcome::Unknown => true,
            };
            if !is_right {
                return wrong(format!(
                    "publish of {value}: {outcome:?}, it is at {found:?} (STREAM-1)"
                ));
            }
        }
        match offsets.first_key_value() {
            None => Ok(()),
            Some((value, offset)) => wrong(format!("{value} at {offset} was never published")),
        }
    }

    fn check_deliveries(&self) -> Result<(), Violation> {
        // The newest delivery of each message.
        let mut newest: BTreeMap<u64, u64> = BTreeMap::new();
        for (offset, token, value) in &self.delivered {
            let at = usize::try_from(*offset).unwrap_or(usize::MAX).wrapping_sub(1);
            if self.stream.get(at) != Some(value) {
                let there = self.stream.get(at);
                return wrong(format!("{value} was delivered as {offset}, where {there:?} is"));
            }
            let last = newest.entry(*offset).or_default();
            *last = (*last).max(*token);
        }
        let mut settled: BTreeMap<u64, u64> = BTreeMap::new();
        for (offset, token, outcome) in &self.acknowledged {
            if *outcome != Outcome::Done(()) {
                continue;
            }
            let last = newest.get(offset);
            if last.is_some_and(|last| last > token) {
                let text = format!(
                    "message {offset} was acknowledged with token {token}, delivered with \
                     {last:?} (STREAM-3, STREAM-4)"
                );
                return wrong(text);
            }
            if let Some(before) = settled.insert(*offset, *token) {
                return wrong(format!("{offset} was settled by {before} and {token} (STREAM-4)"));
            }
        }
        let may_be = |offset: u64| {
            let mut unknown = self.acknowledged.iter();
            unknown.any(|(of, _, outcome)| *of == offset && *outcome == Outcome::Unknown)
        };
        for (offset, value) in (1..).zip(&self.stream) {
            let is_dead = self.dead.iter().filter(|of| **of == offset).count();
            let is_acknowledged = settled.contains_key(&offset);
            if is_dead + usize::from(is_acknowledged) > 1 {
                return wrong(format!("{offset} is settled and {is_dead} times dead (STREAM-4)"));
            }
            if is_dead == 0 && !is_acknowledged && !may_be(offset) {
                return wrong(format!("message {value} at {offset} was never settled (STREAM-2)"));
            }
        }
        Ok(())
    }
}

/// One attempt to publish a message to a stream with partitions.
#[derive(Clone, Copy, Debug)]
pub struct Attempt {
    /// The body, which no other attempt has.
    pub value: Value,
    /// The id of the message, which its retries share.
    pub id: u64,
    /// Its key. Each message of a key is published when the one before is acknowledged.
    pub key: Option<u64>,
    /// The partition and the offset in the response, also in that for a duplicate.
    pub acknowledged: Option<(usize, u64)>,
}

/// Checks each partition, that an id or a key has one partition, and that the messages of a key are
/// stored and delivered in order. `attempts` are in the order in which they began.
///
/// # Errors
/// The first violated invariant.
pub fn check_partitions(partitions: &[Seen], attempts: &[Attempt]) -> Result<(), Violation> {
    partitions.iter().try_for_each(Seen::check)?;
    let (mut homes, mut last) = (BTreeMap::new(), BTreeMap::new());
    for Attempt { value, id, key, acknowledged } in attempts {
        let stored = partitions.iter().position(|seen| seen.stream.contains(value));
        let name = key.map_or(("id", *id), |key| ("key", key));
        for at in stored.into_iter().chain(acknowledged.map(|(at, _)| at)) {
            let home = *homes.entry(name).or_insert(at);
            if home != at {
                return wrong(format!("{name:?} is in partitions {home} and {at} (SCALE-5)"));
            }
        }
        let (Some(key), Some((at, offset))) = (key, *acknowledged) else { continue };
        let Some((earlier, before)) = last.insert(*key, (*id, offset)) else { continue };
        let tokens = |of: u64| {
            partitions[at].delivered.iter().filter(move |it| it.0 == of).map(|(_, token, _)| *token)
        };
        let overtakes = tokens(offset).min().is_some_and(|it| Some(it) < tokens(before).max());
        if earlier != *id && (offset <= before || overtakes) {
            return wrong(format!("of key {key}, {offset} does not follow {before} (SCALE-5)"));
        }
    }
    Ok(())
}

fn wrong(what: String) -> Result<(), Violation> {
    Err(Violation::new("streams", what))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seen() -> Seen {
        Seen {
            published: vec![
                (10, Outcome::Done(1)),
                (20, Outcome::Unknown),
                (30, Outcome::Refused),
                (40, Outcome::Done(3)),
            ],
            delivered: vec![(1, 1, 10), (2, 2, 20), (2, 5, 20), (3, 6, 40)],
            acknowledged: vec![
                (1, 1, Outcome::Done(())),
                (2, 2, Outcome::Refused),
                (2, 5, Outcome::Unknown),
            ],
            dead: vec![3],
            stream: vec![10, 20, 40],
            ..Seen::default()
        }
    }

    #[test]
    fn job_that_is_lost_or_outlives_its_cancel_is_found() {
        let cancelled = Seen { cancels: vec![(3, Outcome::Done(()))], ..seen() };
        assert!(cancelled.check_cancels().is_err());
        assert_eq!(Seen { dead: vec![], ..cancelled }.check_cancels(), Ok(()));
        assert!(Seen { dead: vec![], ..seen() }.check_cancels().is_err());
    }

    #[test]
    fn failure_of_a_message_that_no_program_got_is_found() {
        let failures = vec![(2, 2, 0), (2, 5, 1)];
        let mut seen = Seen { failures, received: [(2, 5)].into(), ..Seen::default() };
        assert!(seen.check_failures().is_err());
        seen.received.insert((2, 2));
        assert_eq!(seen.check_failures(), Ok(()));
        seen.dead.push(2);
        assert!(seen.check_failures().is_err(), "a dead letter after two tries");
    }

    #[test]
    fn a_key_or_id_in_two_partitions_or_out_of_order_is_found() {
        let other = Seen {
            published: vec![(50, Outcome::Unknown)],
            stream: vec![50],
            dead: vec![1],
            ..Seen::default()
        };
        let mut all = [seen(), other];
        let at = |value, id, key, acknowledged| Attempt { value, id, key, acknowledged };
        let (first, second) = (at(10, 1, Some(7), Some((0, 1))), at(40, 2, Some(7), Some((0, 3))));
        assert_eq!(check_partitions(&all, &[first, second, at(50, 3, None, None)]), Ok(()));
        for broken in [
            [second, first],
            [first, at(50, 3, Some(7), None)],
            [at(20, 3, None, None), at(50, 3, None, None)],
        ] {
            assert!(check_partitions(&all, &broken).is_err(), "{broken:?}");
        }
        all[0].delivered.push((3, 0, 40));
        assert!(check_partitions(&all, &[first, second]).is_err(), "delivered out of order");
    }

    #[test]
    fn sound_streams_pass_and_others_do_not() {
        type Change = fn(&mut Seen);
        assert_eq!(seen().check(), Ok(()));
        let broken: [(&str, Change); 9] = [
            ("lost", |seen| seen.stream.truncate(2)),
            ("twice", |seen| seen.stream.push(10)),
            ("refused", |seen| seen.stream.push(30)),
            ("never written", |seen| seen.stream.push(50)),
            ("moved", |seen| seen.stream.swap(0, 2)),
            ("delivered after it was settled", |seen| seen.delivered.push((1, 7, 10))),
            ("settled twice", |seen| seen.acknowledged.push((1, 1, Outcome::Done(())))),
            ("dead and settled", |seen| seen.dead.push(1)),
            ("never settled", |seen| seen.dead.clear()),
        ];
        for (what, change) in broken {
            let mut seen = seen();
            change(&mut seen);
            assert!(seen.check().is_err(), "{what}");
        }
    }
}
