//! Compares the decisions with `table.txt`. After a change, regenerate that file with
//! `ATOLL_GOLDEN=write cargo test -p atoll-node --lib start_case`, and review each changed row.

use std::collections::BTreeSet;
use std::path::Path;

use super::*;

const HEADER: &str = "\
How a replica starts. The tests of `lane::start_case` generate this file.

A row holds for every possible combination of facts that it matches, and every possible combination
matches a row. Rows overlap only if their results are equal. `is_possible` in the tests says which
combinations contradict themselves. The columns are the fields of `Stored` and `Facts`:

engine        what the engine holds; `partial` is a part of a snapshot
behind        the engine ends before the log begins
damaged       records of the shard are, or may be, missing from the log
complete      an initial member's log has all that it ever logged
hard_state    the log's hard state is missing, records no loss, or records one
tombstone     the node was removed from the shard earlier
log           the log begins at the first entry, at the split that created the shard, or later
ahead         the engine has an entry that the log has lost
usable        the engine can be read, and an undamaged log continues it
vote_damaged  the lost records may include the latest term and vote
base          the initial configuration or an applied one is known
members       the Raft group has found members
";

const FLAG: &[&str] = &["no", "yes"];

/// The name and the values of each fact, in the order in which [`facts`] reads them.
const COLUMNS: [(&str, &[&str]); 12] = [
    ("engine", &["empty", "present", "partial", "unreadable"]),
    ("behind", FLAG),
    ("damaged", FLAG),
    ("complete", FLAG),
    ("hard_state", &["missing", "clean", "loss"]),
    ("tombstone", FLAG),
    ("log", &["first", "split", "later"]),
    ("ahead", FLAG),
    ("usable", FLAG),
    ("vote_damaged", FLAG),
    ("base", FLAG),
    ("members", FLAG),
];

/// For each column, the position of one of its values.
type Combination = [usize; COLUMNS.len()];

/// A combination in which `None` stands for any value.
type Pattern = [Option<usize>; COLUMNS.len()];

fn facts(combination: Combination) -> Facts {
    use EngineState::{Empty, PartialSnapshot, Present, Unreadable};
    use HardStateRecord::{Clean, Loss, Missing};
    let is_set = |column: usize| combination[column] == 1;
    Facts {
        stored: Stored {
            engine: [Empty, Present, PartialSnapshot, Unreadable][combination[0]],
            is_engine_behind_log: is_set(1),
            is_log_damaged: is_set(2),
            has_complete_log: is_set(3),
            hard_state: [Missing, Clean, Loss][combination[4]],
            has_tombstone: is_set(5),
        },
        before_log: [LogIndex::ZERO, CHILD_START, CHILD_START.next()][combination[6]],
        is_engine_ahead_of_log: is_set(7),
        is_state_usable: is_set(8),
        is_vote_damaged: is_set(9),
        has_base_configuration: is_set(10),
        knows_members: is_set(11),
    }
}

fn combinations() -> Vec<Combination> {
    let mut all = vec![Combination::default()];
    for (column, (_, values)) in COLUMNS.iter().enumerate() {
        let with_each_value = |mut combination: Combination| {
            (0..values.len()).map(move |value| {
                combination[column] = value;
                combination
            })
        };
        all = all.into_iter().flat_map(with_each_value).collect();
    }
    all
}

/// Whether the facts agree with their own definitions. Not all that do can occur on a disk.
fn is_possible(facts: &Facts) -> bool {
    let stored = facts.stored;
    let implies = |condition: bool, consequence: bool| !condition || consequence;
    let is_readable = matches!(stored.engine, EngineState::Empty | EngineState::Present);
    let is_compacted = facts.before_log > LogIndex::ZERO;
    let has_gap = stored.is_engine_behind_log || facts.is_engine_ahead_of_log;
    implies(stored.is_engine_behind_log, is_readable && is_compacted)
        && implies(stored.engine == EngineState::Empty, stored.is_engine_behind_log == is_compacted)
        && implies(facts.is_engine_ahead_of_log, stored.engine == EngineState::Present)
        && implies(facts.is_engine_ahead_of_log, !stored.is_engine_behind_log)
        && implies(stored.has_complete_log, !stored.is_log_damaged && !stored.has_tombstone)
        && implies(stored.has_complete_log, stored.hard_state != HardStateRecord::Loss)
        && implies(facts.is_vote_damaged, stored.is_log_damaged)
        && facts.is_state_usable == (is_readable && !has_gap && !stored.is_log_damaged)
}

fn possible_combinations() -> impl Iterator<Item = Combination> {
    combinations().into_iter().filter(|combination| is_possible(&facts(*combination)))
}

fn matches(pattern: &Pattern, combination: &Combination) -> bool {
    pattern.iter().zip(combination).all(|(wanted, value)| wanted.is_none_or(|it| it == *value))
}

/// Returns patterns that together match all of `inside`, and none of `outside`.
fn cover(inside: &[Combination], outside: &[Combination]) -> Vec<Pattern> {
    let is_exact = |pattern: &Pattern| !outside.iter().any(|other| matches(pattern, other));
    // The order in which columns become "any" decides how wide a pattern gets, so try several.
    let mut candidates = BTreeSet::new();
    for (number, combination) in inside.iter().enumerate() {
        let mut pattern = combination.map(Some);
        for column in (0..COLUMNS.len()).map(|step| (number + step) % COLUMNS.len()) {
            pattern[column] = None;
            if !is_exact(&pattern) {
                pattern[column] = Some(combination[column]);
            }
        }
        candidates.insert(pattern);
    }
    let mut uncovered = inside.to_vec();
    let mut chosen = Vec::new();
    while !uncovered.is_empty() {
        let merit = |pattern: &&Pattern| {
            let covered = uncovered.iter().filter(|it| matches(pattern, it)).count();
            (covered, pattern.iter().filter(|it| it.is_none()).count())
        };
        let best = *candidates.iter().max_by_key(merit).unwrap();
        uncovered.retain(|combination| !matches(&best, combination));
        chosen.push(best);
    }
    // Later patterns may together cover all that an earlier one was chosen for.
    for candidate in chosen.clone() {
        let others: Vec<Pattern> = chosen.iter().copied().filter(|it| *it != candidate).collect();
        if inside.iter().all(|it| others.iter().any(|other| matches(other, it))) {
            chosen = others;
        }
    }
    chosen.sort_unstable();
    chosen
}

/// Prints the rows of each result of `decide`, without the columns that no row depends on.
fn table(title: &str, decide: impl Fn(&Facts) -> String) -> String {
    let decided: Vec<_> = possible_combinations().map(|it| (it, decide(&facts(it)))).collect();
    let results: BTreeSet<&String> = decided.iter().map(|(_, result)| result).collect();
    let mut rows = Vec::new();
    for result in results {
        let select = |is_equal: bool| -> Vec<Combination> {
            let selected = decided.iter().filter(|(_, other)| (other == result) == is_equal);
            selected.map(|(combination, _)| *combination).collect()
        };
        rows.extend(cover(&select(true), &select(false)).into_iter().map(|it| (it, result)));
    }
    let mut lines = vec![String::new(); rows.len() + 1];
    for (column, (name, values)) in COLUMNS.iter().enumerate() {
        if rows.iter().all(|(pattern, _)| pattern[column].is_none()) {
            continue;
        }
        let width = values.iter().map(|it| it.len()).fold(name.len(), usize::max) + 1;
        let cells = rows.iter().map(|(pattern, _)| pattern[column].map_or("any", |it| values[it]));
        for (line, cell) in lines.iter_mut().zip(std::iter::once(*name).chain(cells)) {
            *line += &format!("{cell:width$}");
        }
    }
    let results = std::iter::once("result").chain(rows.iter().map(|(_, result)| result.as_str()));
    let lines = lines.iter().zip(results).map(|(cells, result)| format!("{cells}| {result}\n"));
    format!("\n# {title}\n\n{}", lines.collect::<String>())
}

#[test]
#[allow(clippy::disallowed_methods, reason = "a test reads its own golden file")]
fn decisions_match_the_golden_table() {
    let yes_or_no = |flag: bool| FLAG[usize::from(flag)].to_owned();
    let text = [
        HEADER.to_owned(),
        table("The case, and the first input of the Raft core", |facts| {
            format!("{:?}: {:?}", facts.case(), facts.case().first_input())
        }),
        table("Is the replica uninitialized?", |facts| yes_or_no(facts.is_uninitialized())),
        table("The reason that replaces the one from comparing engine and log", |facts| {
            facts.rebuild_reason().unwrap_or("none").to_owned()
        }),
        table("Has it missed its start?", |facts| yes_or_no(facts.stored.missed_start())),
        table("Does it resume a snapshot?", |facts| yes_or_no(facts.stored.can_resume_snapshot())),
        table("The start of its log, which selects its configuration", |facts| {
            format!("{:?}", facts.stored.log_start(facts.before_log))
        }),
    ]
    .concat();
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/lane/start_case/table.txt");
    if std::env::var("ATOLL_GOLDEN").is_ok_and(|value| value == "write") {
        std::fs::write(&path, &text).unwrap();
    }
    let golden = std::fs::read_to_string(&path).unwrap();
    assert!(text == golden, "the decisions differ from {}, and are now:\n{text}", path.display());
}

/// Holds whatever the golden table is regenerated to.
#[test]
fn replica_with_lost_log_records_never_counts_as_having_its_log() {
    for facts in possible_combinations().map(facts) {
        if facts.stored.is_log_damaged || facts.is_engine_ahead_of_log {
            assert!(matches!(facts.case().first_input(), Input::Damaged(_)), "{facts:?}");
        }
        if facts.is_vote_damaged || facts.is_engine_ahead_of_log {
            let input = facts.case().first_input();
            assert!(matches!(input, Input::Damaged(LogLoss::Votes)), "{facts:?}");
        }
    }
}
