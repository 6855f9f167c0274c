//! Compares the decisions with `table.txt`. After a change, regenerate that file with
//! `ATOLL_GOLDEN=write cargo test -p atoll-node --lib start_case`, and review each changed row.

use std::collections::BTreeSet;
use std::path::Path;

use super::*;

const HEADER: &str = "\
How a replica starts. The tests of `lane::start_case` generate this file.

The columns are the fields of `Stored` and `Facts`. A row holds for every possible combination that
it matches, and every possible combination matches a row. Rows overlap only if their results are
equal. `is_possible` in the tests says which combinations contradict themselves. The column `log`
says where the log begins: at the first entry, at the split that created the shard, or later.
";

const FLAG: &[&str] = &["no", "yes"];

/// The name and the values of each fact, in the order in which [`facts`] reads them.
const COLUMNS: [(&str, &[&str]); 12] = [
    ("engine", &["empty", "present", "partial", "unreadable"]),
    ("behind", FLAG),
    ("damaged", FLAG),
    ("complete", FLAG),
    ("clean", FLAG),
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
    let is_set = |column: usize| combination[column] == 1;
    Facts {
        stored: Stored {
            engine: [Empty, Present, PartialSnapshot, Unreadable][combination[0]],
            is_engine_behind_log: is_set(1),
            is_log_damaged: is_set(2),
            has_complete_log: is_set(3),
            has_clean_hard_state: is_set(4),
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

/// The expressions of `Lane::create`, on all combinations, including the impossible ones.
#[test]
fn decisions_equal_the_expressions_of_create() {
    use atoll_storage::StoredLogLoss;
    let mut compared = 0;
    for combination in combinations() {
        for forgot in [StoredLogLoss::None, StoredLogLoss::Entries, StoredLogLoss::Votes] {
            for bits in 0..16 {
                let [may_be_lost, is_recorded, has_initial, is_witness] =
                    [1, 2, 4, 8].map(|bit| bits & bit != 0);
                let new = facts(combination);
                // One value holds the engine's state, so it can't be a witness's and also empty.
                if new.is_vote_damaged != (forgot == StoredLogLoss::Votes || may_be_lost)
                    || new.has_base_configuration != (is_recorded || has_initial)
                    || is_witness && new.stored.engine != EngineState::Present
                {
                    continue;
                }
                compared += 1;
                let has_complete_log = new.stored.has_complete_log;
                let damage = new.stored.is_log_damaged.then_some(());
                let left = new.stored.has_tombstone.then_some(());
                let unfinished = new.stored.engine == EngineState::PartialSnapshot;
                let is_empty = new.stored.engine == EngineState::Empty;
                let is_behind = new.stored.is_engine_behind_log;
                let start_of_log = new.before_log;
                let is_serving = new.is_state_usable && !is_witness;

                let only_state_lost = unfinished && damage.is_none();
                let missed_start = has_complete_log && (is_empty || unfinished);
                let kept_votes = (is_empty || unfinished || is_behind)
                    && (damage.is_none() && left.is_none())
                    && new.stored.has_clean_hard_state;
                let start = match start_of_log {
                    CHILD_START if missed_start => LogStart::Split,
                    _ if is_behind => LogStart::AfterEngine,
                    LogIndex(1..) if unfinished => LogStart::Installing,
                    _ => LogStart::Covered,
                };
                let lacks_start =
                    is_empty && start_of_log == LogIndex::ZERO && !is_recorded && !has_initial;
                let is_uninitialized = lacks_start && left.is_none() || !new.knows_members;
                let is_deleted = lacks_start && !is_uninitialized && is_serving;
                let mut reason = None;
                if is_deleted {
                    reason = Some("its data was deleted after its removal");
                }
                let is_marked_new = is_uninitialized && (is_empty || !is_behind);
                if is_marked_new {
                    reason = Some("it is new and waits for a snapshot from the leader");
                }
                let forgot = match forgot {
                    StoredLogLoss::Votes => LogLoss::Votes,
                    _ if is_uninitialized || new.is_engine_ahead_of_log || may_be_lost => {
                        LogLoss::Votes
                    }
                    StoredLogLoss::None | StoredLogLoss::Entries => LogLoss::Entries,
                };
                let votes = missed_start
                    || kept_votes
                    || is_deleted
                    || only_state_lost && !is_uninitialized;
                let input = match !new.is_state_usable || reason.is_some() {
                    true if votes => Input::StateLost,
                    true => Input::Damaged(forgot),
                    false => Input::Tick,
                };

                assert_eq!(new.stored.can_resume_snapshot(), only_state_lost, "{new:?}");
                assert_eq!(new.stored.missed_start(), missed_start, "{new:?}");
                assert_eq!(new.stored.log_start(start_of_log), start, "{new:?}");
                assert_eq!(new.is_uninitialized(), is_uninitialized, "{new:?}");
                assert_eq!(new.is_new(), is_marked_new, "{new:?}");
                assert_eq!(new.rebuild_reason(), reason, "{new:?}");
                let new_input = new.case().first_input();
                assert_eq!(format!("{new_input:?}"), format!("{input:?}"), "{new:?}");
            }
        }
    }
    assert_eq!(compared, 92_160);
}
