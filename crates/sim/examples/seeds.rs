//! Runs seeds without building the server: `cargo run --profile sim -p atoll-sim --example seeds --
//! 0..100 [nodes=3] [script=FILE] [bug=ack-before-sync] [lines=200] [faults=crash,pause]
//! [only=leaderless] [mark=exempt] [with=knobs] [knobs=bulk_bytes]`. With `mark`, each run lists its
//! marks that begin with that word. `with` names all optional parts of the runs, and `knobs` the
//! tiny knobs of runs that have this part. `bug` also takes the name of an `InjectedBug`, in a build with the feature
//! `injected-bugs`.

use atoll_base::injected_bug::InjectedBug;
use atoll_sim::check::Violation;
use atoll_sim::{Extra, FaultKind, Options, Outcome, Script, ShellBug, run};
use atoll_sim::{cache, catalog, mapreduce, quotas, subjects, transactions};

/// The server's allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() {
    let mut seeds = 0..20;
    let mut options = Options::new(0);
    let mut stop = true;
    let mut mark_prefix = None;
    let mut run: fn(&Options) -> Outcome = run;
    for arg in std::env::args().skip(1) {
        let default = if arg == "go" { ("go", "") } else { ("seeds", arg.as_str()) };
        let (name, value) = arg.split_once("=").unwrap_or(default);
        match name {
            "seeds" => {
                let (from, to) = value.split_once("..").unwrap_or((value, ""));
                let from = from.parse().expect("seeds are numbers");
                seeds = from..to.parse().unwrap_or(from + 1);
            }
            "nodes" => options.nodes = value.parse().ok(),
            "lines" => options.lines_max = value.parse().expect("a number of lines"),
            "steps" => options.steps_max = value.parse().expect("a number of events"),
            "bug" => {
                let mut bugs = InjectedBug::ALL.iter().copied();
                options.injected_bug = bugs.find(|bug| format!("{bug:?}") == value);
                options.shell_bug = ShellBug::from_name(value);
                assert!(
                    options.injected_bug.is_some() || options.shell_bug.is_some(),
                    "no such bug"
                );
            }
            "with" => {
                let names = value.split(',').filter(|name| !name.is_empty());
                let extras = names.map(|name| Extra::from_name(name).expect("a known part"));
                options.extras = Some(extras.collect());
            }
            "knobs" => options.knobs = Some(value.split(',').map(str::to_owned).collect()),
            "script" => {
                let text = std::fs::read_to_string(value).expect("a script can be read");
                options.script = Some(Script::read(&text).expect("a script").into());
            }
            "only" if value == "leaderless" => run = atoll_sim::leaderless::run,
            "only" => run = model(value),
            "mark" => mark_prefix = Some(value.to_owned()),
            "go" => stop = false,
            "faults" => {
                let kinds = value.split(',').filter(|name| !name.is_empty());
                options.faults =
                    kinds.map(|name| FaultKind::from_name(name).expect("a known fault")).collect();
            }
            other => panic!("unknown argument {other}"),
        }
    }
    let (mut failed, mut simulated, mut events) = (0, 0.0, 0);
    let mut marks = std::collections::BTreeMap::new();
    for seed in seeds.clone() {
        options.seed = seed;
        let outcome = run(&options);
        simulated += outcome.simulated.as_secs_f64();
        events += outcome.events;
        for (mark, n) in &outcome.marks {
            *marks.entry(*mark).or_insert(0) += n;
            if mark_prefix.as_ref().is_some_and(|prefix| mark.starts_with(prefix)) {
                println!("seed {seed} reached: {mark}");
            }
        }
        for line in &outcome.lines {
            println!("{line}");
        }
        let (trace, time, counts) = (outcome.trace, outcome.simulated, outcome.counts);
        println!("{outcome} trace {trace:016x} {time:?} {counts:?}");
        if !outcome.is_ok() {
            println!("tiny knobs: {}", outcome.knobs.join(" "));
            failed += 1;
            if stop {
                break;
            }
        }
    }
    println!("{failed} failed, {simulated:.0} s simulated, {events} events, marks {marks:?}");
    std::process::exit(i32::from(failed > 0));
}

/// Runs one of the models, which take at most the seed and the injected bug from the options.
fn model(name: &str) -> fn(&Options) -> Outcome {
    fn outcome(options: &Options, violation: Option<Violation>) -> Outcome {
        Outcome { seed: options.seed, violation, ..Outcome::default() }
    }
    match name {
        "cache" => |it| outcome(it, cache::run_cache(it.seed, None).err()),
        "catalog" => |it| outcome(it, catalog::run_catalog(it.seed, it.injected_bug).err()),
        "jobs" => |it| outcome(it, mapreduce::run_job(it.seed, None).err()),
        "quotas" => |it| outcome(it, quotas::run_quotas(it.seed, it.injected_bug).err()),
        "subjects" => |it| outcome(it, subjects::run_subjects(it.seed, None).err()),
        "transactions" => |it| outcome(it, transactions::run_transactions(it.seed, None).err()),
        other => panic!("unknown model {other}"),
    }
}
