//! Invariants of a single core, checked after every step in tests and simulation.
//! [`validate_group`] checks those across cores (RAFT-1, RAFT-3, RAFT-4).
//!
//! [`validate_group`]: crate::validate_group

use atoll_base::LogIndex;

use crate::core::{CoreRole, RaftCore};
use crate::message::{Body, Message};
use crate::output::Output;
use crate::progress::SendState;

impl RaftCore {
    /// Asserts the invariants of this core. The cost is linear in the number of followers.
    ///
    /// # Panics
    /// On a violation, naming the invariant and both values.
    pub fn validate(&self) {
        let (commit, last) = (self.commit, self.log.last());
        assert!(
            self.applied <= self.apply_limit,
            "RAFT-5: applied {} > {}",
            self.applied,
            self.apply_limit
        );
        assert!(self.apply_limit <= commit, "RAFT-5: limit {} > commit {commit}", self.apply_limit);
        assert!(commit <= last, "RAFT-5: commit {commit} > last {last}");
        assert!(self.durable() <= last, "RAFT-5: durable {} > last {last}", self.durable());
        assert!(self.log.first() <= self.applied.next(), "cut above {}", self.applied);
        assert!(self.verified <= last, "verified {} > last {last}", self.verified);
        assert!(self.log.last_term() <= self.term, "an entry from the future of {}", self.term);
        assert!(
            self.history.index() <= last,
            "RAFT-9: configuration at {}, last is {last}",
            self.history.index()
        );
        assert_eq!(self.role == CoreRole::Leader, self.leader == Some(self.config.id));
        if self.role == CoreRole::Leader {
            self.validate_leader(last);
        } else {
            assert!(self.progress.is_empty(), "only leaders know followers");
            assert!(self.transfer.is_none(), "only leaders transfer");
            let timer = self.election_deadline.is_some();
            assert_eq!(timer, !self.quiesced && self.can_lead(), "the election timer");
        }
        self.validate_collections();
    }

    /// Asserts RAFT-8 for `out`, which must hold only the last step's output: immediate messages
    /// acknowledge only durable state, and deferred ones no more than their write.
    ///
    /// # Panics
    /// On a violation, naming the recipient and both values.
    pub fn validate_output(&self, out: &Output) {
        let durable = self.durable();
        for Message { to, term, body, .. } in &out.messages {
            match body {
                Body::AppendReply { matched, .. } => {
                    assert!(
                        *matched <= durable,
                        "RAFT-8: acked {matched} to {to}, durable is {durable}"
                    );
                }
                Body::VoteReply { ballot } if ballot.is_yes() => {
                    let given = (*term, Some(*to));
                    let recorded = (self.recorded.term, self.recorded.vote);
                    assert_eq!(
                        given, recorded,
                        "RAFT-8: a vote is sent to {to} that is not recorded"
                    );
                    let begun = usize::from(out.write.is_some());
                    let records = out.write.as_ref().is_some_and(|w| w.hard_state.is_some());
                    let is_durable = self.writes.len() == begun && !records;
                    assert!(is_durable, "RAFT-8: a vote is sent to {to} before it is durable");
                }
                _ => {}
            }
        }
        let Some(write) = &out.write else { return };
        for Message { to, body, .. } in &write.after {
            if let Body::AppendReply { matched, .. } = body {
                let end = write.index;
                assert!(*matched <= end, "RAFT-8: acked {matched} to {to} after a write to {end}");
            }
        }
    }

    fn validate_leader(&self, last: LogIndex) {
        assert_eq!(self.has_state(), !self.interim, "T14: a leader without state is interim");
        assert!(!self.is_recovering(), "T14: a leader with log loss");
        assert_eq!(self.vote, Some(self.config.id), "a leader voted for itself");
        assert!(self.term_start <= last, "the term's first entry {}", self.term_start);
        assert_eq!(self.log.term(last), Some(self.term), "a leader's last entry is its own");
        assert_eq!(self.heartbeat_deadline.is_none(), self.quiesced, "the heartbeat timer");
        let followers: Vec<_> = self.progress.iter().map(|(n, _)| *n).collect();
        let mut members = self.receivers();
        members.retain(|n| *n != self.config.id);
        assert_eq!(followers, members, "progress follows the configuration (RAFT-9)");
        for (node, p) in &self.progress {
            assert!(
                p.matched < p.next,
                "RAFT-6: node {node} matched {}, next {}",
                p.matched,
                p.next
            );
            assert!(p.matched <= last, "node {node} matched {}, last is {last}", p.matched);
            assert!(p.next <= last.next(), "node {node} next {}, last is {last}", p.next);
            let window = p.window.messages();
            assert!(window <= self.config.inflight_messages_max, "window of {node}: {window}");
            if p.state != SendState::Replicate {
                assert!(p.window.is_empty(), "only replication pipelines");
            }
        }
        let proposed: usize = self.proposed.iter().map(|(_, bytes)| bytes).sum();
        assert_eq!(proposed, self.proposed_bytes, "bytes proposed");
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::panic::{AssertUnwindSafe, catch_unwind};

    use atoll_base::{Entry, NodeId, Term, Time};

    use super::*;
    use crate::config::Config;
    use crate::input::Input;
    use crate::membership::Membership;
    use crate::output::HardState;
    use crate::quorum::{LogLoss, VoteDecision};
    use crate::reader::{LogReader, ReadError};
    use crate::state::{StateHealth, Transfer};

    /// The core's own view of the log is enough here.
    struct NoLog;

    impl LogReader for NoLog {
        fn first_index(&self) -> LogIndex {
            LogIndex(1)
        }

        fn last_index(&self) -> LogIndex {
            LogIndex(0)
        }

        fn term(&self, _: LogIndex) -> Result<Term, ReadError> {
            Ok(Term(0))
        }

        fn entries(
            &self,
            _: LogIndex,
            _: LogIndex,
            _: usize,
            _: &mut Vec<Entry>,
        ) -> Result<(), ReadError> {
            Ok(())
        }
    }

    pub(crate) fn follower() -> RaftCore {
        let members = Membership::of_voters([NodeId(1), NodeId(2)]);
        let (config, hard) = (Config::new(NodeId(1), 1), HardState::default());
        RaftCore::new(config, Time::ZERO, hard, members, LogIndex(0), &NoLog).unwrap()
    }

    /// Leads with node 2's vote; its first entry is not written.
    pub(crate) fn leader() -> RaftCore {
        let mut core = follower();
        let now = core.next_deadline().unwrap();
        let mut out = Output::default();
        let say = |body| Message { from: NodeId(2), to: NodeId(1), term: Term(1), body };
        let ballot = VoteDecision::Granted;
        core.step(now, Input::Tick, &NoLog, &mut out);
        let asked = Input::Message(say(Body::PreVoteReply { ballot }));
        core.step(now, asked, &NoLog, &mut out);
        let vote = out.write.take().unwrap();
        let (write, term, index) = (vote.id, vote.term, vote.index);
        core.step(now, Input::Written { write, term, index }, &NoLog, &mut out);
        core.step(now, Input::Message(say(Body::VoteReply { ballot })), &NoLog, &mut out);
        assert!(core.is_leader());
        core.validate();
        core
    }

    /// The expected panic text, and the corruption that must cause it.
    type Case = (&'static str, fn(&mut RaftCore));

    fn caught(make: fn() -> RaftCore, cases: &[Case]) {
        let hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(|_| {}));
        let mut missed = Vec::new();
        for (expected, corrupt) in cases {
            let mut core = make();
            corrupt(&mut core);
            let reported = match catch_unwind(AssertUnwindSafe(|| core.validate())) {
                Ok(()) => "nothing".to_owned(),
                Err(panic) => match panic.downcast_ref::<String>() {
                    Some(text) => text.clone(),
                    None => panic.downcast_ref::<&str>().unwrap_or(&"").to_string(),
                },
            };
            if !reported.contains(expected) {
                missed.push(format!("{expected}: it says {reported}"));
            }
        }
        std::panic::set_hook(hook);
        assert!(missed.is_empty(), "{missed:#?}");
    }

    #[test]
    fn every_assertion_about_one_core_can_fail() {
        caught(
            leader,
            &[
                ("RAFT-5: applied", |c| c.applied = c.apply_limit.next()),
                ("RAFT-5: limit", |c| c.apply_limit = c.commit.next()),
                ("RAFT-5: commit", |c| c.commit = c.log.last().next()),
                ("cut above", |c| c.log.compact(LogIndex(2))),
                ("verified", |c| c.verified = c.log.last().next()),
                ("from the future", |c| c.term = Term(0)),
                ("RAFT-9: configuration", |c| {
                    c.history.push(LogIndex(9), Membership::of_voters([NodeId(1)]));
                }),
                ("left == right", |c| c.leader = None),
            ],
        );
        caught(
            follower,
            &[
                ("only leaders know", |c| {
                    c.progress.push((NodeId(2), crate::Progress::new(LogIndex(0), Time::ZERO)));
                }),
                ("only leaders transfer", |c| {
                    let (target, began, deadline) = (NodeId(2), Time::ZERO, Time::ZERO);
                    c.transfer =
                        Some(Transfer { target, began, deadline, sent_timeout_now: false });
                }),
                ("the election timer", |c| c.election_deadline = None),
            ],
        );
    }

    #[test]
    fn every_assertion_about_a_leader_can_fail() {
        caught(
            leader,
            &[
                ("T14: a leader without state", |c| c.state = StateHealth::Lost),
                ("T14: a leader with log loss", |c| c.log_loss = LogLoss::Entries),
                ("a leader voted for itself", |c| c.vote = None),
                ("the term's first entry", |c| c.term_start = LogIndex(9)),
                ("a leader's last entry is its own", |c| c.term = Term(7)),
                ("the heartbeat timer", |c| c.heartbeat_deadline = None),
                ("progress follows the configuration", |c| c.progress.clear()),
                ("RAFT-6: node 2 matched", |c| c.progress[0].1.matched = c.progress[0].1.next),
                ("matched 5, last is", |c| {
                    let p = &mut c.progress[0].1;
                    (p.matched, p.next) = (LogIndex(5), LogIndex(6));
                }),
                ("next 9, last is", |c| c.progress[0].1.next = LogIndex(9)),
                ("window of 2", |c| {
                    c.progress[0].1.state = SendState::Replicate;
                    (1..=65).for_each(|i| c.progress[0].1.window.push(LogIndex(i), 1));
                }),
                ("only replication pipelines", |c| {
                    c.progress[0].1.window.push(LogIndex(1), 1);
                }),
                ("bytes proposed", |c| c.proposed_bytes += 1),
            ],
        );
    }

    /// A follower that received a vote request, and its output before the write.
    fn voter() -> (RaftCore, Output) {
        let mut core = follower();
        let mut out = Output::default();
        let body = Body::Vote { last_index: LogIndex(0), last_term: Term(0), transfer: false };
        let asked = Message { from: NodeId(2), to: NodeId(1), term: Term(1), body };
        core.step(Time::ZERO, Input::Message(asked), &NoLog, &mut out);
        core.validate_output(&out);
        (core, out)
    }

    fn panic_text(core: &RaftCore, out: &Output) -> String {
        let hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(|_| {}));
        let panic = catch_unwind(AssertUnwindSafe(|| core.validate_output(out))).unwrap_err();
        std::panic::set_hook(hook);
        panic.downcast_ref::<String>().unwrap().clone()
    }

    #[test]
    fn vote_sent_before_fsync_is_caught() {
        let (core, mut out) = voter();
        let vote = out.write.as_mut().unwrap().after.pop().unwrap();
        out.messages.push(vote.clone());
        assert!(panic_text(&core, &out).contains("before it is durable"));
        out.write = None;
        assert!(panic_text(&core, &out).contains("before it is durable"), "the write was taken");
        out.messages = vec![Message { to: NodeId(3), ..vote }];
        assert!(panic_text(&core, &out).contains("not recorded"));
    }

    #[test]
    fn acknowledgement_before_fsync_is_caught() {
        let (core, mut out) = voter();
        let body = Body::AppendReply { matched: LogIndex(1), log_generation: 0 };
        let reply = Message { from: NodeId(1), to: NodeId(2), term: Term(1), body };
        out.write.as_mut().unwrap().after.push(reply.clone());
        assert!(panic_text(&core, &out).contains("after a write to"));
        out.write = None;
        out.messages.push(reply);
        assert!(panic_text(&core, &out).contains("durable is"));
    }
}
