//! Checks deliveries and reported losses of publish-subscribe.
//!
//! Source: SUBJECT-1 to SUBJECT-5 of `atoll_cluster::subjects`.

use std::collections::{BTreeMap, BTreeSet};

use atoll_base::NodeId;
use atoll_cluster::subjects::Pattern;

use super::Violation;

/// An event of the history.
#[derive(Clone, Debug)]
pub enum Event {
    /// A subscription began.
    Subscribed {
        /// Its number in the run.
        subscription: usize,
        /// Its subject pattern.
        pattern: Pattern,
        /// Its queue group.
        queue: Option<String>,
    },
    /// The subscription's client completed a flush.
    Flushed(usize),
    /// A subscription ended.
    Unsubscribed(usize),
    /// A client of this node published a message.
    Published {
        /// Its number in the run.
        message: usize,
        /// The publisher's node.
        node: NodeId,
        /// Its subject.
        subject: String,
    },
    /// A subscription got a message.
    Received {
        /// Which subscription.
        subscription: usize,
        /// The message.
        message: usize,
    },
    /// A subscription was notified of lost messages.
    Lost {
        /// Which subscription.
        subscription: usize,
        /// How many, if known.
        count: Option<u64>,
    },
}

struct Message<'a> {
    at: usize,
    node: NodeId,
    subject: &'a str,
}

struct Subscription<'a> {
    pattern: &'a Pattern,
    queue: Option<&'a str>,
    received: BTreeSet<usize>,
    /// The last message of each node.
    last: BTreeMap<NodeId, usize>,
    /// From this event on, every missing message must be reported as lost.
    complete_since: Option<usize>,
    counted: usize,
    has_ended: bool,
    /// Whether it was ever told of a loss of unknown size.
    was_cut_off: bool,
}

/// Checks a history that ends with all frames delivered and all backlogs read.
///
/// # Errors
/// The first violation.
pub fn check(history: &[Event]) -> Result<(), Violation> {
    let fail = |what: String| Err(Violation::new("subjects", what));
    let mut messages: BTreeMap<usize, Message<'_>> = BTreeMap::new();
    let mut subscriptions: BTreeMap<usize, Subscription<'_>> = BTreeMap::new();
    let mut taken: BTreeMap<(usize, &str), usize> = BTreeMap::new();
    for (at, event) in history.iter().enumerate() {
        match event {
            Event::Subscribed { subscription, pattern, queue } => {
                subscriptions.insert(*subscription, Subscription::new(pattern, queue.as_deref()));
            }
            Event::Flushed(subscription) => {
                if let Some(known) = subscriptions.get_mut(subscription) {
                    known.complete_since.get_or_insert(at);
                }
            }
            Event::Unsubscribed(subscription) => {
                if let Some(known) = subscriptions.get_mut(subscription) {
                    known.has_ended = true;
                }
            }
            Event::Published { message, node, subject } => {
                messages.insert(*message, Message { at, node: *node, subject });
            }
            Event::Received { subscription, message: number } => {
                let (Some(known), Some(message)) =
                    (subscriptions.get_mut(subscription), messages.get(number))
                else {
                    return fail(format!("message {number} was never published"));
                };
                if let Err(why) = known.receive(*number, message) {
                    return fail(format!("subscription {subscription}: {why}"));
                }
                if let Some(queue) = known.queue
                    && let Some(other) = taken.insert((*number, queue), *subscription)
                {
                    return fail(format!(
                        "subscriptions {other} and {subscription} of queue {queue} both got \
                         message {number} (SUBJECT-3)"
                    ));
                }
            }
            Event::Lost { subscription, count } => {
                if let Some(known) = subscriptions.get_mut(subscription) {
                    known.lose(*count);
                }
            }
        }
    }
    for (number, subscription) in &subscriptions {
        let is_in_group = |other: &&Subscription<'_>| {
            std::ptr::eq(*other, subscription)
                || other.queue.is_some() && other.queue == subscription.queue
        };
        let group: Vec<_> = subscriptions.values().filter(is_in_group).collect();
        if let Err(why) = subscription.check_complete(&group, &messages) {
            return fail(format!("subscription {number}: {why}"));
        }
    }
    Ok(())
}

impl<'a> Subscription<'a> {
    fn new(pattern: &'a Pattern, queue: Option<&'a str>) -> Self {
        Self {
            pattern,
            queue,
            received: BTreeSet::new(),
            last: BTreeMap::new(),
            complete_since: None,
            counted: 0,
            has_ended: false,
            was_cut_off: false,
        }
    }

    fn receive(&mut self, number: usize, message: &Message<'_>) -> Result<(), String> {
        let Message { node, subject, .. } = message;
        if !self.pattern.matches(subject) {
            return Err(format!("{} does not match {subject} (SUBJECT-1)", self.pattern));
        }
        if !self.received.insert(number) {
            return Err(format!("got message {number} twice (SUBJECT-1)"));
        }
        match self.last.insert(*node, number) {
            Some(last) if last > number => {
                Err(format!("got message {number} of node {node} behind {last} (SUBJECT-2)"))
            }
            _ => Ok(()),
        }
    }

    fn lose(&mut self, count: Option<u64>) {
        match count {
            Some(count) => self.counted += count as usize,
            None => {
                // Allowed by docs/subjects.md: "When a node or a link fails, messages in transit are lost"
                atoll_base::cov_mark!("exempt: a subscriber was told of a loss of unknown size");
                self.complete_since = None;
                self.counted = 0;
                self.was_cut_off = true;
            }
        }
    }

    /// SUBJECT-4, SUBJECT-5: each message since the flush was delivered or reported as lost. `group` is
    /// this subscription and the other members of its queue, any of which may have got a message.
    fn check_complete(
        &self,
        group: &[&Self],
        messages: &BTreeMap<usize, Message<'_>>,
    ) -> Result<(), String> {
        let Some(since) = self.complete_since else { return Ok(()) };
        // Nobody can tell which messages were on their way to such a member.
        if group.iter().any(|it| it.has_ended || it.was_cut_off && group.len() > 1) {
            return Ok(());
        }
        let is_missing = |(number, message): &(&usize, &Message<'_>)| {
            message.at > since
                && self.pattern.matches(message.subject)
                && !group.iter().any(|it| it.received.contains(number))
        };
        let missing: Vec<_> = messages.iter().filter(is_missing).map(|(n, _)| *n).collect();
        let counted: usize = group.iter().map(|it| it.counted).sum();
        if missing.len() <= counted {
            return Ok(());
        }
        Err(format!(
            "messages {missing:?} published since a flush are missing, {counted} were reported \
             as lost (SUBJECT-4, SUBJECT-5)"
        ))
    }
}
