//! A trie of pattern tokens: one walk finds all patterns that match a subject.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use atoll_base::NodeId;

use super::interest::SubscriptionId;
use super::matches::Matches;

/// A node of the trie. Wildcards have their own nodes, so a walk visits each at most once.
#[derive(Debug)]
pub(super) struct TokenNode<S> {
    /// Boxed, because a map with one child allocates room for eleven.
    exact: BTreeMap<Box<str>, Box<TokenNode<S>>>,
    /// The child for `*`.
    any: Option<Box<TokenNode<S>>>,
    /// Patterns that end here.
    here: Subscribers<S>,
    /// Patterns that continue with `>`: one more token or more matches.
    rest: Subscribers<S>,
}

/// The subscribers of one pattern.
#[derive(Debug)]
pub(super) struct Subscribers<S> {
    plain: Members<S>,
    queues: BTreeMap<Arc<str>, Members<S>>,
}

/// Subscriptions of this node, and peers that have some.
#[derive(Debug)]
pub(super) struct Members<S> {
    pub(super) local: BTreeMap<SubscriptionId, S>,
    pub(super) peers: BTreeSet<NodeId>,
}

impl<S> Default for TokenNode<S> {
    fn default() -> Self {
        Self {
            exact: BTreeMap::new(),
            any: None,
            here: Subscribers::default(),
            rest: Subscribers::default(),
        }
    }
}

impl<S> Default for Subscribers<S> {
    fn default() -> Self {
        Self { plain: Members::default(), queues: BTreeMap::new() }
    }
}

impl<S> Default for Members<S> {
    fn default() -> Self {
        Self { local: BTreeMap::new(), peers: BTreeSet::new() }
    }
}

impl<S: Clone> TokenNode<S> {
    /// Changes the subscribers of a pattern and prunes empty nodes.
    pub(super) fn change(
        &mut self,
        pattern: &str,
        queue: Option<&Arc<str>>,
        change: impl FnOnce(&mut Members<S>),
    ) {
        let (token, behind) = split(pattern);
        if token == ">" {
            return self.rest.change(queue, change);
        }
        let next = match token {
            "*" => self.any.get_or_insert_default(),
            token => self.exact.entry(token.into()).or_default(),
        };
        match behind {
            Some(behind) => next.change(behind, queue, change),
            None => next.here.change(queue, change),
        }
        if next.is_empty() {
            match token {
                "*" => self.any = None,
                token => drop(self.exact.remove(token)),
            }
        }
    }

    /// Adds the subscribers that match the remaining tokens of a subject.
    pub(super) fn find(&self, subject: &str, found: &mut Matches<S>) {
        self.rest.add_to(found);
        let (token, behind) = split(subject);
        for next in [self.exact.get(token), self.any.as_ref()].into_iter().flatten() {
            match behind {
                Some(behind) => next.find(behind, found),
                None => next.here.add_to(found),
            }
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.exact.is_empty() && self.any.is_none() && self.here.is_empty() && self.rest.is_empty()
    }
}

/// The first token and what follows it.
fn split(text: &str) -> (&str, Option<&str>) {
    text.split_once('.').map_or((text, None), |(token, behind)| (token, Some(behind)))
}

impl<S: Clone> Subscribers<S> {
    fn change(&mut self, queue: Option<&Arc<str>>, change: impl FnOnce(&mut Members<S>)) {
        let Some(name) = queue else { return change(&mut self.plain) };
        let members = self.queues.entry(name.clone()).or_default();
        change(members);
        if members.is_empty() {
            self.queues.remove(name);
        }
    }

    fn add_to(&self, found: &mut Matches<S>) {
        found.local.extend(self.plain.local.values().cloned());
        found.peers.extend(&self.plain.peers);
        for (name, members) in &self.queues {
            let queue = found.queue(name);
            queue.local.extend(members.local.values().cloned());
            queue.peers.extend(&members.peers);
        }
    }

    fn is_empty(&self) -> bool {
        self.plain.is_empty() && self.queues.is_empty()
    }
}

impl<S> Members<S> {
    fn is_empty(&self) -> bool {
        self.local.is_empty() && self.peers.is_empty()
    }
}
