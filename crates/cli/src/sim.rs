//! `atoll sim`: runs whole clusters under the deterministic simulator.
//!
//! Standard output is deterministic: one line per run in seed order, then a summary. Rates and
//! progress depend on the host and go to standard error.

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use atoll_sim::{FaultKind, Options, Outcome, Script, ShellBug};
use clap::Args;
use indicatif::ProgressBar;

use super::exit::{Ended, Problem};
use super::output::{note, show};

/// No new run starts after this many failures.
const FAILURES_MAX: usize = 10;
/// Minimum number of runs for which unreached coverage marks are reported.
const COVERAGE_RUNS_MIN: u64 = 50;
/// Trace lines in a failure report.
const REPORT_LINES: usize = 40;

/// Run deterministic cluster simulations with fault injection
#[derive(Args)]
pub struct SimArgs {
    /// Seed to run
    #[arg(long, default_value_t = 1, conflicts_with = "seeds")]
    seed: u64,
    /// Range of seeds to run; B is exclusive
    #[arg(long, value_name = "A..B", value_parser = parse_seeds)]
    seeds: Option<std::ops::RangeInclusive<u64>>,
    /// Simulate only this component
    #[arg(long, value_enum, conflicts_with_all = [
        "nodes", "faults", "script", "steps", "jobs", "bug", "lines", "trace"
    ])]
    only: Option<Component>,
    /// Number of nodes, 1 to 7 [default: derived from the seed]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=7))]
    nodes: Option<u64>,
    /// Comma-separated fault kinds, or none [default: all]
    #[arg(long, value_name = "KINDS", value_parser = parse_faults)]
    faults: Option<Faults>,
    /// Script that defines the cluster and its faults
    #[arg(long, value_name = "FILE", conflicts_with_all = ["nodes", "faults"])]
    script: Option<PathBuf>,
    /// Maximum number of events of a run
    #[arg(long, value_name = "STEP", visible_alias = "until", default_value_t = 20_000_000)]
    steps: u64,
    /// Number of parallel runs
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=256))]
    jobs: u64,
    /// Inject a known bug to verify that the checkers detect it
    #[arg(long = "inject-bug", value_parser = parse_injected_bug)]
    bug: Option<ShellBug>,
    /// Trace lines to print before a failure [default: 40]
    #[arg(long)]
    lines: Option<usize>,
    /// Print each event of every run, or draw one run as a timeline in FILE.html
    ///
    /// The file shows nodes, terms, messages and faults, and a browser opens it without a network.
    /// With --seeds the command stops at the first seed that fails, and draws it. If all pass, it
    /// draws the first seed.
    #[arg(long, value_name = "FILE.html", num_args = 0..=1, value_parser = parse_html_file)]
    trace: Option<Option<PathBuf>>,
    /// Run one Raft group step by step, and print its terms and logs
    #[arg(long, value_name = "STEPS", long_help = raft_help(), conflicts_with_all = [
        "seed", "seeds", "only", "nodes", "faults", "script", "steps", "jobs", "bug", "lines",
        "trace"
    ])]
    raft: Option<String>,
}

/// A leaderless shard with little else on its nodes, or one of the models.
#[derive(Clone, Copy, clap::ValueEnum)]
enum Component {
    Leaderless,
    Cache,
    Catalog,
    Jobs,
    Quotas,
    Subjects,
    Transactions,
}

impl Component {
    fn run(self, seeds: std::ops::RangeInclusive<u64>) -> Ended {
        let fails = |seed: &u64| {
            let violation = match self {
                Self::Leaderless => atoll_sim::leaderless::run_leaderless(*seed, None).err(),
                Self::Cache => atoll_sim::cache::run_cache(*seed, None).err(),
                Self::Catalog => atoll_sim::catalog::run_catalog(*seed, None).err(),
                Self::Jobs => atoll_sim::mapreduce::run_job(*seed, None).err(),
                Self::Quotas => atoll_sim::quotas::run_quotas(*seed, None).err(),
                Self::Subjects => atoll_sim::subjects::run_subjects(*seed, None).err(),
                Self::Transactions => atoll_sim::transactions::run_transactions(*seed, None).err(),
            };
            show!("seed {seed}: {}", violation.as_ref().map_or("ok".into(), ToString::to_string));
            violation.is_some()
        };
        let failures = seeds.filter(fails).take(FAILURES_MAX).count();
        if failures == 0 { Ended::Success } else { Ended::BugFound }
    }
}

/// Kinds of faults as one argument.
#[derive(Clone)]
struct Faults(Vec<FaultKind>);

fn parse_seeds(text: &str) -> Result<std::ops::RangeInclusive<u64>, String> {
    let (from, to) = text.split_once("..").ok_or("expected A..B, for example 0..1000")?;
    let number = |text: &str| text.parse::<u64>().map_err(|error| format!("`{text}`: {error}"));
    let seeds = number(from)?..number(to)?;
    if seeds.is_empty() {
        Err(format!("range {text} is empty"))
    } else {
        Ok(seeds.start..=seeds.end - 1)
    }
}

fn parse_faults(text: &str) -> Result<Faults, String> {
    if text == "none" {
        return Ok(Faults(Vec::new()));
    }
    let kinds = text.split(',').map(|name| {
        FaultKind::from_name(name).ok_or_else(|| {
            let known: Vec<&str> = FaultKind::ALL.iter().map(|kind| kind.name()).collect();
            format!("`{name}` is not a fault kind; known: {}", known.join(", "))
        })
    });
    kinds.collect::<Result<_, _>>().map(Faults)
}

/// The suffix is required, so that a slip can't overwrite a script.
fn parse_html_file(text: &str) -> Result<PathBuf, String> {
    match text.ends_with(".html") {
        true => Ok(text.into()),
        false => Err("the name of the timeline's file must end with .html".to_owned()),
    }
}

fn raft_help() -> String {
    let example = "atoll sim --raft 'elect 1; put 1 x=1; send 1 to 2'";
    let steps = atoll_sim::raft_steps::HELP;
    format!("Run one Raft group step by step, and print its terms and logs\n\n{steps}\n\n{example}")
}

fn parse_injected_bug(text: &str) -> Result<ShellBug, String> {
    ShellBug::from_name(text).ok_or_else(|| {
        let known: Vec<&str> = ShellBug::ALL.iter().map(|bug| bug.name()).collect();
        format!("`{text}` is not a known bug; known: {}", known.join(", "))
    })
}

impl SimArgs {
    pub(crate) fn run(self) -> Result<Ended, Problem> {
        if let Some(steps) = &self.raft {
            for line in atoll_sim::raft_steps::run(steps).map_err(Problem::usage)? {
                show!("{line}");
            }
            return Ok(Ended::Success);
        }
        let seeds = self.seeds.clone().unwrap_or(self.seed..=self.seed);
        if let Some(component) = self.only {
            return Ok(component.run(seeds));
        }
        if self.prints_events() && self.lines.is_some() {
            return Err(Problem::usage("--lines can't be used with --trace without a file"));
        }
        let options = self.options()?;
        let failures_max = if matches!(self.trace, Some(Some(_))) { 1 } else { FAILURES_MAX };
        let begun = Instant::now();
        let outcomes = run_all(&options, &seeds, self.jobs, failures_max);
        let took = begun.elapsed();
        let mut failures = 0;
        for outcome in outcomes.values() {
            show!("{outcome}, trace {:016x}", outcome.trace);
            if !outcome.is_ok() {
                failures += 1;
            }
            if self.prints_events() || !outcome.is_ok() {
                self.report(outcome, &options);
            }
        }
        summarize(outcomes.values());
        report_speed(outcomes.values(), took);
        let drawn = outcomes.values().find(|it| !it.is_ok()).or(outcomes.values().next());
        if let (Some(Some(path)), Some(outcome)) = (&self.trace, drawn) {
            let until = format!(" --until {}", outcome.steps);
            let command = self.command(outcome) + if outcome.is_unfinished { &until } else { "" };
            let (page, _) = atoll_sim::draw(&options, outcome, &command);
            std::fs::write(path, page).map_err(Problem::file("writing", path))?;
            show!("timeline of seed {}: {}", outcome.seed, path.display());
        }
        Ok(if failures == 0 { Ended::Success } else { Ended::BugFound })
    }

    /// Whether `--trace` has no file.
    fn prints_events(&self) -> bool {
        self.trace == Some(None)
    }

    /// The options shared by all runs.
    fn options(&self) -> Result<Options, Problem> {
        let mut options = Options::new(self.seed);
        options.nodes = self.nodes.map(|nodes| nodes as usize);
        if let Some(Faults(kinds)) = &self.faults {
            options.faults.clone_from(kinds);
        }
        options.steps_max = self.steps;
        options.shell_bug = self.bug;
        if let Some(path) = &self.script {
            let shown = path.display();
            let text = atoll_text::read_file(path).map_err(Problem::file("reading", path))?;
            let script =
                Script::read(&text).map_err(|error| Problem::usage(format!("{shown}, {error}")))?;
            options.script = Some(Arc::new(script));
        }
        Ok(options)
    }

    /// Reruns a seed to print its trace and the command that replays it.
    fn report(&self, outcome: &Outcome, options: &Options) {
        let mut options = Options { seed: outcome.seed, ..options.clone() };
        options.lines_max =
            if self.prints_events() { usize::MAX } else { self.lines.unwrap_or(REPORT_LINES) };
        if options.lines_max > 0 {
            for line in atoll_sim::run(&options).lines {
                show!("  {line}");
            }
        }
        show!("replay: {} --trace --until {}", self.command(outcome), outcome.steps);
    }

    /// The command that runs only this seed.
    fn command(&self, outcome: &Outcome) -> String {
        let mut again = format!("atoll sim --seed {}", outcome.seed);
        if let Some(nodes) = self.nodes {
            again.push_str(&format!(" --nodes {nodes}"));
        }
        if let Some(Faults(kinds)) = &self.faults {
            let names: Vec<&str> = kinds.iter().map(|kind| kind.name()).collect();
            let names = if names.is_empty() { "none".to_owned() } else { names.join(",") };
            again.push_str(&format!(" --faults {names}"));
        }
        if let Some(path) = &self.script {
            again.push_str(&format!(" --script {}", path.display()));
        }
        if let Some(bug) = self.bug {
            again.push_str(&format!(" --inject-bug {}", bug.name()));
        }
        again
    }
}

/// Runs the seeds on `jobs` threads. Stops early after `failures_max` failures.
fn run_all(
    options: &Options,
    seeds: &std::ops::RangeInclusive<u64>,
    jobs: u64,
    failures_max: usize,
) -> BTreeMap<u64, Outcome> {
    let (next, failures) = (AtomicU64::new(0), AtomicUsize::new(0));
    let (sender, receiver) = mpsc::sync_channel::<Outcome>(1024);
    let total = seeds.end() - seeds.start() + 1;
    let progress = ProgressBar::new(total);
    std::thread::scope(|scope| {
        for _ in 0..jobs {
            let (next, failures, sender) = (&next, &failures, sender.clone());
            scope.spawn(move || {
                let advance = |index| (index < total).then(|| index + 1);
                while let Ok(index) = next.try_update(Ordering::Relaxed, Ordering::Relaxed, advance)
                {
                    let options = Options { seed: seeds.start() + index, ..options.clone() };
                    let outcome = atoll_sim::run(&options);
                    if !outcome.is_ok()
                        && failures.fetch_add(1, Ordering::Relaxed) + 1 >= failures_max
                    {
                        next.store(total, Ordering::Relaxed);
                    }
                    if sender.send(outcome).is_err() {
                        return;
                    }
                }
            });
        }
        drop(sender);
        let mut outcomes = BTreeMap::new();
        for outcome in receiver {
            progress.inc(1);
            outcomes.insert(outcome.seed, outcome);
        }
        progress.finish_and_clear();
        outcomes
    })
}

fn summarize<'a>(outcomes: impl Iterator<Item = &'a Outcome> + Clone) {
    let (mut faults, mut marks) = (BTreeMap::new(), BTreeMap::new());
    let mut checkers: BTreeMap<&str, u64> = BTreeMap::new();
    let (mut operations, mut answered, mut crashes, mut undecided) = (0, 0, 0, 0);
    let mut runs = 0_u64;
    for outcome in outcomes {
        runs += 1;
        operations += outcome.counts.operations;
        answered += outcome.counts.answered;
        crashes += outcome.counts.crashes;
        undecided += outcome.counts.undecided;
        for (kind, count) in &outcome.faults {
            *faults.entry(kind.name()).or_insert(0) += count;
        }
        for (mark, count) in &outcome.marks {
            *marks.entry(*mark).or_insert(0_u64) += count;
        }
        if let Some(violation) = &outcome.violation {
            *checkers.entry(violation.checker).or_default() += 1;
        }
    }
    show!("runs {runs}, calls {operations}, answered {answered}, power losses {crashes}");
    show!("faults: {}", list(&faults));
    show!("rare branches: {}", list(&marks));
    if runs >= COVERAGE_RUNS_MIN {
        let never: Vec<&str> =
            atoll_sim::marks::ALL.iter().copied().filter(|m| !marks.contains_key(m)).collect();
        let (missed, all) = (never.len(), atoll_sim::marks::ALL.len());
        show!("never reached, {missed} of {all}: {}", or_none(&never));
    }
    if undecided > 0 {
        show!("linearizability undecided for {undecided} keys");
    }
    if !checkers.is_empty() {
        show!("violations: {}", list(&checkers));
    }
}

fn or_none(items: &[impl Borrow<str>]) -> String {
    if items.is_empty() { "none".to_owned() } else { items.join(", ") }
}

fn list(counts: &BTreeMap<&str, u64>) -> String {
    let items: Vec<String> = counts.iter().map(|(name, count)| format!("{name} {count}")).collect();
    or_none(&items)
}

fn report_speed<'a>(outcomes: impl Iterator<Item = &'a Outcome>, took: Duration) {
    let (mut runs, mut simulated, mut operations) = (0_u64, Duration::ZERO, 0_u64);
    for outcome in outcomes {
        runs += 1;
        simulated += outcome.simulated;
        operations += outcome.counts.operations;
    }
    let seconds = took.as_secs_f64().max(1e-9);
    note!(
        "{:.1} runs/s, {:.0} operations/min, {:.0} simulated seconds in {seconds:.1} s: {:.0} \
         times real time",
        runs as f64 / seconds,
        60.0 * operations as f64 / seconds,
        simulated.as_secs_f64(),
        simulated.as_secs_f64() / seconds
    );
}
