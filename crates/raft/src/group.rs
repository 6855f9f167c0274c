//! Checks invariants across the current states of a group's replicas.
//!
//! [`RaftCore::validate`] and [`RaftCore::validate_output`] check a single core; this module
//! compares pairs. Violations that show only over time, such as a lost committed entry or a double
//! vote, need a stateful checker like that of the random walk (`tests/raft/world/checks.rs`).

use atoll_base::LogIndex;

use crate::core::{CoreRole, RaftCore};

/// Asserts RAFT-1, RAFT-3 and RAFT-4 over the replicas of one group at one instant. Replicas that
/// are down may be omitted. The cost is the number of pairs times the terms in their logs.
///
/// # Panics
/// On a violation, naming the invariant, both replicas and the index or term.
pub fn validate_group(cores: &[&RaftCore]) {
    if let Err(violation) = check_group(cores) {
        panic!("{violation}");
    }
}

/// As [`validate_group`], for a caller that goes on after a violation.
///
/// # Errors
/// The first violation.
pub fn check_group(cores: &[&RaftCore]) -> Result<(), String> {
    for (at, a) in cores.iter().enumerate() {
        for b in &cores[at + 1..] {
            check_leaders(a, b)?;
            check_matching(a, b)?;
            check_complete(a, b)?;
            check_complete(b, a)?;
        }
    }
    Ok(())
}

/// RAFT-1: at most one leader per term (paper 5.2).
fn check_leaders(a: &RaftCore, b: &RaftCore) -> Result<(), String> {
    let (one, other, term) = (a.id(), b.id(), a.term());
    if a.role() == CoreRole::Leader && b.role() == CoreRole::Leader && term == b.term() {
        return Err(format!("RAFT-1: nodes {one} and {other} both lead in term {term}"));
    }
    Ok(())
}

/// RAFT-3: if two logs have the same term at an index, they do at all earlier indexes (paper 5.3).
fn check_matching(a: &RaftCore, b: &RaftCore) -> Result<(), String> {
    let from = a.first_index().prev().max(b.first_index().prev());
    let to = a.last_index().min(b.last_index());
    if from > to {
        return Ok(());
    }
    // Terms change only at the start of a run, so comparing those indexes is enough.
    let starts = a.log.runs().iter().chain(b.log.runs()).map(|(start, _)| (*start).max(from));
    let mut starts: Vec<LogIndex> = starts.filter(|start| *start <= to).collect();
    starts.sort_unstable();
    let equal = |index: &LogIndex| a.term_at(*index) == b.term_at(*index);
    let Some(last_equal) = starts.iter().rposition(equal) else { return Ok(()) };
    let Some(differs) = starts[..last_equal].iter().find(|start| !equal(start)) else {
        return Ok(());
    };
    let (one, other, same) = (a.id(), b.id(), starts[last_equal]);
    Err(format!("RAFT-3: {one} and {other} have the same entry at {same}, others at {differs}"))
}

/// RAFT-4: a leader has every entry committed in its own or an earlier term (paper 5.4).
fn check_complete(leader: &RaftCore, other: &RaftCore) -> Result<(), String> {
    if leader.role() != CoreRole::Leader || other.term() > leader.term() {
        return Ok(());
    }
    let committed = other.commit();
    let terms = leader.term_at(committed).zip(other.term_at(committed));
    if committed > leader.last_index() || terms.is_some_and(|(mine, theirs)| mine != theirs) {
        let (holder, knows) = (leader.id(), other.id());
        return Err(format!(
            "RAFT-4: node {holder} leads without entry {committed} of node {knows}, which is committed"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::panic::{AssertUnwindSafe, catch_unwind};

    use atoll_base::{Entry, EntryKind, Term};
    use bytes::Bytes;

    use super::*;
    use crate::invariants::tests::{follower, leader};

    /// A follower of `term` whose log has entries of these terms.
    fn with_log(term: u64, terms: &[u64]) -> RaftCore {
        let mut core = follower();
        core.term = Term(term);
        for (at, term) in terms.iter().enumerate() {
            let (index, term) = (LogIndex(at as u64 + 1), Term(*term));
            core.log.push(Entry { index, term, kind: EntryKind::Empty, payload: Bytes::new() });
        }
        core
    }

    fn panic_text(a: &RaftCore, b: &RaftCore) -> String {
        let hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(|_| {}));
        let result = catch_unwind(AssertUnwindSafe(|| validate_group(&[a, b])));
        std::panic::set_hook(hook);
        match result {
            Ok(()) => "nothing".to_owned(),
            Err(panic) => panic.downcast_ref::<String>().cloned().unwrap_or_default(),
        }
    }

    #[test]
    fn two_leaders_in_a_term_are_caught() {
        assert!(panic_text(&leader(), &leader()).contains("RAFT-1:"));
        let mut later = leader();
        later.term = Term(2);
        assert_eq!(
            panic_text(&leader(), &later),
            "nothing",
            "a deposed leader may not know it yet"
        );
    }

    #[test]
    fn diverged_prefix_is_caught() {
        let whole = with_log(4, &[1, 1, 2, 4, 4]);
        for (other, expected) in [
            (&[1, 1, 2, 4][..], "nothing"),
            (&[1, 1, 3, 3, 3, 3], "nothing"),
            (&[], "nothing"),
            (&[1, 2, 2, 4], "RAFT-3:"),
            (&[1, 1, 3, 4], "RAFT-3:"),
        ] {
            let reported = panic_text(&whole, &with_log(4, other));
            assert!(reported.contains(expected), "{other:?}: {reported}");
        }
        let mut compacted = with_log(4, &[1, 1, 3, 4]);
        compacted.log.compact(LogIndex(4));
        assert!(
            panic_text(&whole, &compacted).contains("RAFT-3:"),
            "the entry before the first counts"
        );
    }

    #[test]
    fn leader_without_committed_entry_is_caught() {
        // It leads in term 1 with one entry.
        let mut other = with_log(1, &[1, 1]);
        other.commit = LogIndex(2);
        assert!(panic_text(&leader(), &other).contains("RAFT-4:"));
        other.term = Term(2);
        assert_eq!(panic_text(&leader(), &other), "nothing", "of a later term");
        let mut other = with_log(1, &[0, 0]);
        other.commit = LogIndex(1);
        assert!(panic_text(&other, &leader()).contains("RAFT-4:"));
    }
}
