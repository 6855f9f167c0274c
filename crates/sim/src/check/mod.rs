//! Checkers: one file per property, each naming its source and each proved to catch the bug that it
//! is for.
//!
//! Online checkers observe what nodes send, write and apply during the run ([`election`], [`logs`],
//! [`machines`], [`cut`], [`bounds`], [`ranges`], [`splits`]). History checkers compare the
//! responses that clients received ([`linear`], [`order`], [`effects`], [`reads`], [`watching`],
//! [`bank`], [`holding`], [`importing`], [`lists`], [`streams`], [`pulling`], [`subjects`],
//! [`controls`], [`liveness`], [`progress`]).

use std::fmt;

use crate::history::Stamp;

pub(crate) mod availability;
pub mod bank;
pub mod bounds;
pub mod cache;
pub mod continuity;
pub mod controls;
pub(crate) mod copies;
pub mod cut;
pub(crate) mod dead_letters;
pub mod effects;
pub mod election;
pub mod expiry;
pub(crate) mod false_alarm;
pub(crate) mod formats;
pub mod holding;
pub mod importing;
pub mod in_sync;
pub mod linear;
pub mod lists;
pub mod liveness;
pub mod logs;
pub(crate) mod lookups;
pub mod machines;
pub mod mapreduce;
pub(crate) mod named_jobs;
pub mod order;
mod pages;
pub(crate) mod placement;
pub mod progress;
pub(crate) mod pull_consumers;
pub mod pulling;
pub mod ranges;
pub mod reads;
pub(crate) mod regions;
pub(crate) mod remains;
pub(crate) mod removals;
pub(crate) mod repeats;
pub(crate) mod responses;
pub(crate) mod restores;
pub(crate) mod scrub;
pub(crate) mod semaphores;
pub mod serial;
pub(crate) mod shares;
pub(crate) mod size;
pub mod splits;
pub(crate) mod stream_reads;
pub mod streams;
pub mod subjects;
pub(crate) mod tickets;
pub mod transfers;
pub(crate) mod true_time;
pub mod versions;
pub mod watching;

/// A violated property and the evidence.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Violation {
    /// The checker's name.
    pub checker: &'static str,
    /// What was seen, with ids and values.
    pub what: String,
}

impl Violation {
    /// A violation found by `checker`.
    pub fn new(checker: &'static str, what: impl Into<String>) -> Self {
        Self { checker, what: what.into() }
    }

    /// The stamp of the offending call's response, for the checkers that name a call. They run long
    /// after it. A call that got no response has the stamp of its beginning.
    pub(crate) fn call(&self) -> Option<Stamp> {
        let stamp = |text: &str, after: &str| {
            let (_, rest) = text.split_once(after)?;
            rest.split([' ', ',', ';']).next()?.parse().ok()
        };
        let of_operation = || {
            let (call, end) = self.what.split_once(" -> ")?;
            stamp(end, " at ").or_else(|| stamp(call, " at "))
        };
        match self.checker {
            "linearizability" | "no lies" => of_operation(),
            "durability" if self.what.starts_with("lost: ") => of_operation(),
            "revision order" => stamp(&self.what, "answered at "),
            "lists" => stamp(&self.what, "answered: ").or_else(|| stamp(&self.what, "called: ")),
            _ => None,
        }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.checker, self.what)
    }
}

/// A violation of `checker`, unless the property `holds`.
pub(crate) fn require(
    holds: bool,
    checker: &'static str,
    what: impl FnOnce() -> String,
) -> Result<(), Violation> {
    if holds { Ok(()) } else { Err(Violation::new(checker, what())) }
}
