//! One Raft group that a reader drives step by step, for `atoll sim --raft` and the Raft tour.
//!
//! The cores are the server's. Nothing happens between steps: no timer fires, and a message that
//! its step does not deliver is lost. So a few steps can build any of the paper's figures.
//! [`HELP`] lists the steps, and a [`Group`] drives the cores. The simulator's scenes use that
//! group directly.

mod group;
mod replica;
mod table;
pub mod text;

use std::collections::BTreeSet;

use atoll_base::{LogIndex, NodeId};

pub use group::{Group, Sent};
pub use replica::State;

/// The steps, for people.
pub const HELP: &str = "\
Steps are separated by semicolons or line breaks. The nodes are printed after the last step.
  nodes N           as the first step: a group of 1 to 7 nodes instead of 3
  elect N           node N times out, and requests the votes of the running nodes
  elect N,M         these nodes time out at the same moment, and the voters divide evenly
    ... by A,B      only these nodes get the requests
  put N KEY=VALUE   leader N appends a command to its own log
  send N            leader N replicates its log to the running nodes
    ... to A,B      only to these nodes
    ... until I     only the entries up to index I
  stop N, start N   node N loses power, or restarts from its disk
  compact N         node N replaces its applied entries with a snapshot
  show              print the nodes
  trace             from here on, print all messages except heartbeats";

const NODES_DEFAULT: u64 = 3;
const NODES_MAX: u64 = 7;

/// Runs the steps on a new group, and returns the lines that they print.
///
/// # Errors
/// The first step that is unknown or impossible, and the reason.
pub fn run(text: &str) -> Result<Vec<String>, String> {
    let mut group = Group::new(NODES_DEFAULT);
    let steps = text.split([';', '\n']).map(str::trim).filter(|step| !step.is_empty());
    for (at, step) in steps.enumerate() {
        let words: Vec<&str> = step.split_whitespace().collect();
        let done = match words[..] {
            ["nodes", count] if at == 0 => number(count, NODES_MAX).map(|n| group = Group::new(n)),
            _ => run_step(&mut group, &words),
        };
        let done = done.and(group.violation.take().map_or(Ok(()), Err));
        done.map_err(|reason| format!("step {}, `{step}`: {reason}", at + 1))?;
    }
    show(&mut group);
    Ok(group.lines)
}

/// Runs one step of [`HELP`], which is given as its words.
///
/// # Errors
/// Why the step is unknown or impossible.
pub fn run_step(group: &mut Group, words: &[&str]) -> Result<(), String> {
    let count = group.replicas.len() as u64;
    let node = |word: &str| number(word, count).map(NodeId);
    let nodes = |list: &str| {
        let ids = list.split(',').map(node).collect::<Result<BTreeSet<_>, _>>();
        ids.map(Vec::from_iter)
    };
    let all: Vec<_> = (1..=count).map(NodeId).collect();
    match *words {
        ["elect", ids] => group.elect(&nodes(ids)?, &all),
        ["elect", ids, "by", voters] => group.elect(&nodes(ids)?, &nodes(voters)?),
        ["put", id, command] if command.contains('=') => group.put(node(id)?, command),
        ["send", id, ref rest @ ..] => {
            let (to, rest) = match *rest {
                ["to", ids, ref rest @ ..] => (nodes(ids)?, rest),
                _ => (all, rest),
            };
            let until = match *rest {
                [] => u64::MAX,
                ["until", index] => number(index, u32::MAX.into())?,
                _ => return Err("expected `send N [to A,B] [until I]`".to_owned()),
            };
            group.send(node(id)?, &to, LogIndex(until))
        }
        ["stop", id] => group.stop(node(id)?),
        ["start", id] => group.start(node(id)?),
        ["compact", id] => group.compact(node(id)?),
        ["show"] => {
            show(group);
            group.lines.push(String::new());
            Ok(())
        }
        ["trace"] => {
            group.prints_messages = true;
            Ok(())
        }
        _ => Err(format!("unknown step\n{HELP}")),
    }
}

fn show(group: &mut Group) {
    group.lines.extend(table::lines(&group.replicas));
}

fn number(word: &str, max: u64) -> Result<u64, String> {
    let number = word.parse().ok().filter(|number| (1..=max).contains(number));
    number.ok_or_else(|| format!("`{word}` is not a number from 1 to {max}"))
}

#[cfg(test)]
mod tests {
    use atoll_base::Rng;

    use super::*;

    /// The paper's figure 8 up to (c).
    const FIGURE_8: &str = "nodes 5; elect 2; send 2; elect 1; send 1 to 2; stop 1; elect 5; \
                            stop 5; start 1; elect 1; send 1 to 2,3 until 2";

    /// The printed lines, with single spaces.
    fn lines(steps: &str) -> Vec<String> {
        let squeeze = |line: &String| line.split_whitespace().collect::<Vec<_>>().join(" ");
        run(steps).unwrap().iter().map(squeeze).collect()
    }

    #[test]
    fn new_leader_replaces_uncommitted_entries() {
        let before = "elect 1; send 1; put 1 x=1; stop 1; elect 2; put 2 x=2; start 1";
        assert_eq!(lines(before)[1], "1 follower 1 1 0 0 | t1 t1:x=1 |");
        assert_eq!(
            lines(&format!("{before}; send 2"))[1],
            "1 follower 2 - 3 3 | t1 t2 t2:x=2 | x=2"
        );
    }

    #[test]
    fn entry_of_an_earlier_term_on_a_majority_may_be_replaced() {
        let c = lines(FIGURE_8);
        assert_eq!(c[1], "1 leader 4 1 1 3 | t1 t2 t4 |");
        assert_eq!(c[2..4], ["2 follower 4 1 1 2 | t1 t2 |", "3 follower 4 1 1 2 | t1 t2 |"]);
        let d = lines(&format!("{FIGURE_8}; stop 1; start 5; elect 5; send 5"));
        assert!(d[2..].iter().all(|row| row.ends_with("3 3 | t1 t3 t5 |")), "{d:#?}");
    }

    #[test]
    fn entry_of_the_leaders_term_on_a_majority_decides_the_next_election() {
        let e = lines(&format!("{FIGURE_8}; send 1 to 2,3; stop 1; start 5; elect 5"));
        assert_eq!(e[0], "node 5 is not elected");
        assert_eq!(e[3], "2 follower 4 1 3 - | t1 t2 t4 |");
    }

    #[test]
    fn split_vote_elects_nobody_and_the_next_term_has_a_leader() {
        let split = lines("nodes 4; elect 1,2");
        assert_eq!(split[..2], ["node 1 is not elected", "node 2 is not elected"]);
        let rows = ["1 candidate 1 1", "2 candidate 1 2", "3 follower 1 1", "4 follower 1 2"];
        assert!(split[3..].iter().zip(rows).all(|(row, it)| row.starts_with(it)), "{split:#?}");
        let next = lines("nodes 4; elect 1,2; elect 1");
        assert!(next[3].starts_with("1 leader 2 1"), "{next:#?}");
    }

    #[test]
    fn only_the_named_voters_get_requests() {
        let won = lines("elect 1 by 3");
        assert!(won[1].starts_with("1 leader 1") && won[2].starts_with("2 follower 0"), "{won:#?}");
        assert_eq!(lines("nodes 5; elect 1 by 3")[0], "node 1 is not elected");
    }

    #[test]
    fn follower_behind_the_log_gets_a_snapshot() {
        let printed = lines("elect 1; put 1 x=1; send 1 to 2; compact 1; put 1 y=2; trace; send 1");
        assert!(
            printed.iter().any(|line| line.starts_with("1 -> 3 term 1 Snapshot")),
            "{printed:#?}"
        );
        assert_eq!(printed.last().unwrap(), "3 follower 1 1 3 3 | snap snap t1:y=2 | x=1 y=2");
    }

    #[test]
    fn sole_node_elects_itself() {
        assert_eq!(lines("nodes 1; elect 1; put 1 x=1")[1], "1 leader 1 1 2 2 | t1 t1:x=1 | x=1");
    }

    #[test]
    fn wrong_step_is_named() {
        for (steps, reason) in [
            ("nodes 8", "step 1, `nodes 8`: `8` is not a number from 1 to 7"),
            ("show; nodes 5", "step 2, `nodes 5`: unknown step"),
            ("elect 1; send 1 to 2,4", "`4` is not a number from 1 to 3"),
            ("elect 1; send 1 until", "expected `send N"),
            ("put 1 x=1", "node 1 is not a leader"),
            ("stop 2; elect 2", "node 2 is stopped"),
            ("start 2", "node 2 is running"),
        ] {
            let error = run(steps).unwrap_err();
            assert!(error.contains(reason), "{error}");
        }
    }

    #[test]
    fn a_long_value_is_printed() {
        let value = "v".repeat(66_000);
        let lines = run(&format!("elect 1; put 1 x={value}")).unwrap();
        assert!(lines.iter().any(|line| line.contains(&value)));
    }

    /// The group checks Raft's invariants after every input.
    #[test]
    fn any_order_of_steps_leaves_a_group_that_converges() {
        for seed in 0..40 {
            let (mut rng, mut group) = (Rng::new(seed), Group::new(3));
            for n in 0..80 {
                let (a, b, index) = (rng.range(1, 4), rng.range(1, 4), rng.range(1, 9));
                let step = match rng.below(10) {
                    0 => format!("elect {a}"),
                    1 => format!("stop {a}"),
                    2 | 3 => format!("start {a}"),
                    4 => format!("compact {a}"),
                    5 => format!("send {a} to {b}"),
                    6 => format!("send {a} until {index}"),
                    7 => format!("elect {a},{b} by {}", index % 3 + 1),
                    _ => format!("put {a} k{b}={n}"),
                };
                _ = run_step(&mut group, &step.split(' ').collect::<Vec<_>>());
            }
            let ids = [1, 2, 3].map(NodeId);
            for id in ids {
                _ = group.stop(id);
                group.start(id).unwrap();
            }
            let leads = |id| {
                group.elect(&[id], &ids).and_then(|()| group.send(id, &ids, LogIndex(u64::MAX)))
            };
            assert!(ids.into_iter().map(leads).any(|sent| sent.is_ok()), "seed {seed}");
            assert_eq!(group.violation, None, "seed {seed}");
            let states: Vec<_> =
                group.replicas.values().map(|it| (it.applied, &it.state)).collect();
            assert!(states.iter().all(|state| *state == states[0]), "seed {seed}: {states:?}");
        }
    }
}
