//! One run: from a seed to an outcome.

use std::collections::BTreeMap;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use atoll_base::Time;

use crate::check::Violation;
use crate::errors;
use crate::faults::FaultKind;
use crate::history;
use crate::knobs;
use crate::mix::Focus;
use crate::network::NetworkCounts;
use crate::options::Options;
use crate::timeline::{Interest, Timeline};
use crate::world::World;

/// The result of a run.
#[derive(Clone, Debug, Default)]
pub struct Outcome {
    /// The seed.
    pub seed: u64,
    /// The first violation, if there was one.
    pub violation: Option<Violation>,
    /// The run reached its limit of events before its end.
    pub is_unfinished: bool,
    /// The hash of all events.
    pub trace: u64,
    /// How many events there were.
    pub events: u64,
    /// The number of steps, as counted by the step limit.
    pub steps: u64,
    /// Virtual time that passed.
    pub simulated: Duration,
    /// What was counted.
    pub counts: Counts,
    /// The knobs that were tiny, each as `name=value`.
    pub knobs: Vec<String>,
    /// Injected faults, by kind.
    pub faults: BTreeMap<FaultKind, u64>,
    /// Rare branches that were taken.
    pub marks: BTreeMap<&'static str, u64>,
    /// The last lines of the trace, when they were asked for.
    pub lines: Vec<String>,
}

/// What a run counted.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    /// Nodes.
    pub nodes: u64,
    /// Turns of lanes.
    pub turns: u64,
    /// Calls that the history holds.
    pub operations: u64,
    /// Those answered.
    pub answered: u64,
    /// Whole scans.
    pub scans: u64,
    /// Terms that had a leader.
    pub terms: u64,
    /// Power losses.
    pub crashes: u64,
    /// Comparisons of replicas' states.
    pub states_compared: u64,
    /// Keys whose linearizability was left undecided.
    pub undecided: u64,
    /// The network.
    pub network: NetworkCounts,
}

impl Outcome {
    /// Neither a violation nor an unfinished run.
    #[must_use]
    pub fn is_ok(&self) -> bool {
        self.violation.is_none() && !self.is_unfinished
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.violation {
            Some(violation) => write!(f, "seed {}: VIOLATION {violation}", self.seed),
            None if self.is_unfinished => {
                write!(f, "seed {}: unfinished after {} events", self.seed, self.events)
            }
            None => write!(f, "seed {}: ok", self.seed),
        }
    }
}

/// Runs a seed to its end. Panics of the code under test are violations too.
#[must_use]
pub fn run(options: &Options) -> Outcome {
    run_with(options, Focus::Any).0
}

/// Repeats the run that ended with `outcome`, and draws it as a self-contained HTML page. The page
/// shows `command` as the way to get it again. Also returns the outcome of the repeated run.
///
/// Of a long run the page keeps the part around the violation. Without a violation it keeps the
/// start, or the end if the run is unfinished.
#[must_use]
pub fn draw(options: &Options, outcome: &Outcome, command: &str) -> (String, Outcome) {
    let interest = match outcome.violation.as_ref().and_then(Violation::call) {
        Some(stamp) => Interest::Call(stamp),
        None if outcome.is_ok() => Interest::Start,
        None => Interest::End,
    };
    let options = Options { seed: outcome.seed, lines_max: 0, ..options.clone() };
    let mut timeline = Some(Box::new(Timeline::new(interest)));
    let (again, _) = run_recorded(&options, Focus::Any, &mut timeline);
    let timeline = timeline.expect("the run gives the timeline back");
    let summary = format!("{again}, trace {:016x}", again.trace);
    (timeline.page(command, &summary, again.violation.as_ref()), again)
}

/// Also returns the event counts of the leaderless shard.
pub(crate) fn run_with(options: &Options, focus: Focus) -> (Outcome, BTreeMap<&'static str, u64>) {
    run_recorded(options, focus, &mut None)
}

fn run_recorded(
    options: &Options,
    focus: Focus,
    timeline: &mut Option<Box<Timeline>>,
) -> (Outcome, BTreeMap<&'static str, u64>) {
    atoll_base::injected_bug::inject(options.injected_bug);
    atoll_base::cov_mark::start();
    let knobs = knobs::shrink(options);
    let mut world = None;
    let mut go = || {
        let world = world.insert(World::new(options, focus));
        world.fabric.timeline = timeline.take();
        let mut steps = 0;
        while world.step() {
            steps += 1;
            if steps >= options.steps_max {
                return false;
            }
        }
        true
    };
    let finished = catch_unwind(AssertUnwindSafe(|| errors::kept_during(&mut go)));
    let marks = atoll_base::cov_mark::take();
    knobs::reset();
    let mut outcome = Outcome { seed: options.seed, knobs, marks, ..Outcome::default() };
    let mut counts = BTreeMap::new();
    if let Some(mut world) = world {
        counts = std::mem::take(&mut world.observer.leaderless.counts);
        counts.insert("crashes", world.crashes);
        *timeline = world.fabric.timeline.take();
        describe(world, &mut outcome);
    }
    match finished {
        Ok(finished) => outcome.is_unfinished = !finished && outcome.violation.is_none(),
        Err(panic) => {
            let text = panic.downcast_ref::<String>().map(String::as_str);
            let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
            let what = text.unwrap_or("unknown panic").to_owned();
            outcome.violation = Some(Violation::new("assertions", what));
        }
    }
    (outcome, counts)
}

fn describe(world: World, outcome: &mut Outcome) {
    outcome.violation = world.record.violation.clone();
    outcome.trace = world.fabric.trace.hash();
    outcome.events = world.fabric.trace.events();
    outcome.steps = world.fabric.trace.steps();
    outcome.simulated = world.fabric.now().since(Time::ZERO);
    outcome.faults = world.schedule.counts();
    let operations = world.record.history.operations();
    let is_done = |op: &&history::Operation| matches!(op.outcome, history::Outcome::Done { .. });
    let (others, others_answered) = world.record.others;
    outcome.counts = Counts {
        nodes: world.nodes.len() as u64,
        turns: world.nodes.iter().map(|node| node.turns).sum(),
        operations: operations.len() as u64 + others,
        answered: operations.iter().filter(is_done).count() as u64 + others_answered,
        scans: world.record.scans,
        terms: world.observer.elections.terms_led() as u64,
        crashes: world.crashes,
        states_compared: world.observer.machines.compared(),
        undecided: world.undecided,
        network: world.fabric.network.counts(),
    };
    outcome.lines = world.fabric.trace.into_lines();
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Script, ShellBug};

    fn scripted(faults: &str) -> Options {
        let settings = "set nodes 3\nset replicas 3\nset shards 1\nset duration-ms 1500\n\
                        set election-ms 150\nnetwork calm\n";
        let script = Script::read(&format!("{settings}{faults}")).unwrap();
        Options { script: Some(script.into()), ..Options::new(1) }
    }

    #[test]
    fn drawing_changes_nothing_and_gives_the_same_page_again() {
        let faults = "at 300ms crash node 2 for 200ms\nat 600ms isolate node 3 for 400ms";
        let options = Options { steps_max: 4_000, ..scripted(faults) };
        let outcome = run(&options);
        let (page, again) = draw(&options, &outcome, "atoll sim");
        assert_eq!(format!("{again:?}"), format!("{outcome:?}"));
        assert!(page == draw(&options, &outcome, "atoll sim").0, "the pages differ");
        for record in [
            r#",500000,"node 2: power loss","#,
            r#",0,2,"down","#,
            r#",0,3,"link cut to node 1, 2","#,
            r#","leader",1,"#,
            r#","node 3","cut","#,
            r#","Election","Vote: "#,
            r#""checker":null"#,
        ] {
            assert!(page.contains(record), "{record}");
        }
    }

    #[test]
    fn page_of_a_wrong_history_points_at_the_call_that_a_node_served() {
        let options = scripted("at 300ms isolate leader of shard 2 for 1s");
        let options = Options { shell_bug: Some(ShellBug::StaleReads), ..options };
        let mut outcomes = (1..40).map(|seed| run(&Options { seed, ..options.clone() }));
        let names_call = |it: &Outcome| it.violation.as_ref().and_then(Violation::call).is_some();
        let outcome = outcomes.find(names_call).expect("a checker of histories finds the bug");
        let (page, again) = draw(&options, &outcome, "atoll sim");
        assert_eq!((again.trace, &again.violation), (outcome.trace, &outcome.violation));
        let (_, rest) = page.split_once(r#""served":""#).expect("a node has served the call");
        let call = format!(r#""Client","{}"#, rest.split_once('"').unwrap().0);
        let messages: Vec<_> = page.lines().filter(|line| line.contains(&call)).collect();
        let [request, response] = messages[..] else { panic!("{outcome}: {messages:?}") };
        assert!(request.contains(r#"","node "#) && response.contains(r#"","client "#));
        // The response has arrived at the time that the page marks.
        let (_, rest) = page.split_once(r#""call":"#).unwrap();
        let arrival = format!(r#"",{},"Client""#, rest.split_once(',').unwrap().0);
        assert!(response.contains(&arrival), "{response} is not at {arrival}");
    }

    #[test]
    fn calls_of_clients_are_drawn_as_words() {
        for seed in 1..4 {
            let options = Options { steps_max: 6_000, ..Options::new(seed) };
            let (page, _) = draw(&options, &run(&options), "atoll sim");
            let calls = page.lines().filter_map(|line| line.split_once(r#""Client","call "#));
            let texts: Vec<_> = calls.map(|(_, text)| text.split("\"]").next().unwrap()).collect();
            assert!(!texts.is_empty(), "seed {seed}");
            for text in texts {
                assert!(!text.contains(" { ") && !text.contains("Some("), "{text}");
            }
        }
    }
}
