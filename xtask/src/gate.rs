//! The gate: named steps, each printed with its time; the first failure stops it.
//!
//! The tests with real processes mostly wait, so the steps that mostly compile run beside them, at
//! the lowest priority.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context, Result};

use crate::cargo::{command, is_on_path};
use crate::python;
use crate::releases;
use crate::tidy;
use crate::torture;
use crate::tree::Tree;

/// One step of the gate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Step {
    /// `cargo fmt --check`.
    Format,
    /// Rules on the whole tree.
    Tidy,
    /// Ruff on all Python files, and mypy on those that are not tests.
    Python,
    /// Clippy on every target, warnings denied.
    Clippy,
    /// Clippy on the code behind features.
    ClippyFeatures,
    /// The client without its default features: what it depends on, and clippy.
    MinimalClient,
    /// Compiles the tests, and the binary `atoll` that they run.
    BuildTests,
    /// Unit and integration tests.
    Test,
    /// Doc tests, which nextest does not run.
    DocTest,
    /// Rustdoc, warnings denied.
    Doc,
    /// One minute of the consensus core's random walk.
    Walk,
    /// One simulator seed, twice.
    Simulate,
    /// The tests that prove the checkers with injected bugs.
    InjectedBugs,
    /// Jobs with WebAssembly functions.
    Wasm,
    /// Builds the releases from the repository's history.
    BuildReleases,
    /// Rolling upgrades from the releases.
    Upgrade,
    /// Lints the Python package, builds its wheel and installs that.
    BuildWheel,
    /// The tests of the installed wheel.
    TestWheel,
    /// The wheel's data source in a Spark cluster; needs Java.
    Spark,
    /// Two minutes of real processes under faults.
    Torture,
}

const FIRST: &[Step] = &[Step::Format, Step::Tidy, Step::Python, Step::Clippy, Step::BuildTests];
const FOREGROUND: &[Step] = &[Step::Test, Step::DocTest, Step::Simulate, Step::Walk, Step::Torture];
/// Starts with steps in other build folders, since the test runner first locks that of the tests.
pub(crate) const BACKGROUND: &[Step] = &[
    Step::InjectedBugs,
    Step::BuildReleases,
    Step::BuildWheel,
    Step::ClippyFeatures,
    Step::MinimalClient,
    Step::Doc,
    Step::Wasm,
];
/// These need what the background has built.
const LAST: &[Step] = &[Step::TestWheel, Step::Upgrade];

/// How long the random walk takes.
const WALK_SECONDS: &str = "60";
/// The step limit of the random walk.
const WALK_STEPS: &str = "80000000";

const CLIPPY_FEATURES: &str = "clippy --locked --all-targets --all-features \
    -p atoll-base -p atoll-raft -p atoll-state-machine -p atoll-job -p atoll-sim -- -D warnings";
/// Names every test file that uses the feature.
const INJECTED_BUGS: &str = "test --locked --no-fail-fast --profile sim --features injected-bugs \
    -p atoll-raft -p atoll-state-machine -p atoll-sim \
    --test raft --test state_machine --test sim";
/// Of the whole workspace, so that the dependencies keep their features and are not built again.
const WASM: &str = "test --locked --workspace --features atoll-job/wasm --test job";
/// The tests that first build or install another program.
const IGNORED_PROCESS_TESTS: &str =
    "test --locked --workspace --test processes -- --ignored --nocapture --test-threads=1";

/// How a step ended.
enum Outcome {
    Passed,
    Failed(String),
}

impl Step {
    fn name(self) -> &'static str {
        match self {
            Self::Format => "format",
            Self::Tidy => "tidy",
            Self::Python => "Python",
            Self::Clippy => "clippy",
            Self::MinimalClient => "client without default features",
            Self::BuildTests => "build of the tests",
            Self::BuildReleases => "build of the releases",
            Self::BuildWheel => "build of the Python package",
            Self::TestWheel => "tests of the Python package",
            Self::Spark => "Spark",
            Self::Test => "test",
            Self::DocTest => "doc tests",
            Self::Doc => "docs",
            Self::Walk => "random walk of the consensus core",
            Self::Simulate => "simulator smoke run",
            Self::Torture => "torture of real processes",
            Self::InjectedBugs => "injected bugs",
            Self::Wasm => "WebAssembly jobs",
            Self::Upgrade => "rolling upgrades",
            Self::ClippyFeatures => "clippy with optional features",
        }
    }

    fn run(self, root: &Path) -> Result<Outcome> {
        match self {
            Self::Format => cargo(root, &["fmt", "--all", "--check"]),
            Self::Tidy => check_tidy(root),
            Self::Python => check_python(root),
            Self::Clippy => cargo(
                root,
                &["clippy", "--workspace", "--all-targets", "--locked", "--", "-D", "warnings"],
            ),
            Self::BuildTests => cargo_line(root, "test --workspace --locked --no-run --quiet"),
            Self::BuildReleases => releases::build(root).map(|()| Outcome::Passed),
            Self::BuildWheel | Self::TestWheel if !python::is_possible() => {
                println!("NOT CHECKED: it needs python3, 3.11 or later, with venv");
                Ok(Outcome::Passed)
            }
            Self::BuildWheel => python::build(root).map(|()| Outcome::Passed),
            Self::TestWheel => {
                python::test(root, "--ignore=test_spark.py").map(|()| Outcome::Passed)
            }
            Self::Spark => python::test(root, "test_spark.py").map(|()| Outcome::Passed),
            Self::Test if has_nextest(root) => {
                cargo(root, &["nextest", "run", "--workspace", "--locked", "--no-fail-fast"])
            }
            Self::Test => {
                cargo(root, &["test", "--workspace", "--locked", "--all-targets", "--no-fail-fast"])
            }
            Self::DocTest => cargo(root, &["test", "--workspace", "--locked", "--doc", "--quiet"]),
            Self::Doc => {
                let mut doc = command(root, &["doc", "--workspace", "--locked", "--no-deps"]);
                status(doc.env("RUSTDOCFLAGS", "-D warnings"))
            }
            Self::Walk => walk(root),
            Self::Simulate => simulate(root),
            Self::ClippyFeatures => cargo_line(root, CLIPPY_FEATURES),
            Self::MinimalClient => minimal_client(root),
            Self::InjectedBugs => cargo_line(root, INJECTED_BUGS),
            Self::Wasm => cargo_line(root, WASM),
            Self::Upgrade => cargo_line(root, &format!("{IGNORED_PROCESS_TESTS} upgrade::")),
            Self::Torture => Ok(match torture::run(root, torture::Options::default())? {
                true => Outcome::Passed,
                false => Outcome::Failed("see above".into()),
            }),
        }
    }
}

/// Runs all steps; `false` when one of them failed, after naming it.
pub(crate) fn check(root: &Path) -> Result<bool> {
    let (begin, xtask) = (Instant::now(), std::env::current_exe()?);
    if !run(root, FIRST)? {
        return Ok(false);
    }
    let path = xtask.with_file_name("background.log");
    let log = File::create(&path)?;
    let mut background = Command::new("nice");
    background.args(["-n", "19"]).arg(xtask).arg("background").stdin(Stdio::null());
    let mut background =
        background.stdout(log.try_clone()?).stderr(log).spawn().context("cannot start nice")?;
    let foreground = run(root, FOREGROUND);
    println!("== waiting for the steps that write to {}", path.display());
    let background = background.wait()?;
    print!("{}", String::from_utf8_lossy(&std::fs::read(path)?));
    let has_passed = foreground? && background.success() && run(root, LAST)?;
    let seconds = begin.elapsed().as_secs_f64();
    println!("== {} in {seconds:.1} s", if has_passed { "all steps passed" } else { "FAILED" });
    Ok(has_passed)
}

/// Runs some steps; `false` when one of them failed, after naming it.
pub(crate) fn run(root: &Path, steps: &[Step]) -> Result<bool> {
    for step in steps {
        let name = step.name();
        println!("== {name}");
        let start = Instant::now();
        let outcome = step.run(root).with_context(|| format!("step `{name}` failed"))?;
        let seconds = start.elapsed().as_secs_f64();
        match outcome {
            Outcome::Passed => println!("== {name}: ok in {seconds:.1} s\n"),
            Outcome::Failed(why) => {
                println!("== {name}: FAILED after {seconds:.1} s: {why}");
                return Ok(false);
            }
        }
    }
    let is_tested = steps.contains(&Step::Test);
    for program in PEERS.iter().filter(|program| is_tested && !is_on_path(program)) {
        println!("== NOT CHECKED against {program}, which is not on the path");
    }
    Ok(true)
}

/// External programs that tests use if they are installed.
const PEERS: &[&str] = &[
    "etcd",
    "etcdctl",
    "nats-server",
    "chromedriver",
    "dpkg-deb",
    "fakeroot",
    "systemd-analyze",
    "promtool",
    "curl",
    "grpcurl",
    "weed",
    "kubernetes-validate",
];

fn check_tidy(root: &Path) -> Result<Outcome> {
    let tree = Tree::load(root)?;
    let findings = tidy::check(&tree, &Tree::sources_at(root, tidy::RELEASE)?)?;
    for finding in &findings {
        println!("{finding}");
    }
    Ok(match findings.len() {
        0 => Outcome::Passed,
        1 => Outcome::Failed("1 finding".into()),
        n => Outcome::Failed(format!("{n} findings")),
    })
}

fn check_python(root: &Path) -> Result<Outcome> {
    for (program, args) in [
        ("ruff", "format --check --no-cache"),
        ("ruff", "check --no-cache"),
        ("mypy", "--strict --cache-dir=target/mypy examples python/atoll"),
    ] {
        if !is_on_path(program) && std::env::var_os("CI").is_none() {
            println!("NOT CHECKED with {program}, which is not on the path");
        } else if let failed @ Outcome::Failed(_) =
            status(Command::new(program).args(args.split(' ')).current_dir(root))?
        {
            return Ok(failed);
        }
    }
    Ok(Outcome::Passed)
}

fn minimal_client(root: &Path) -> Result<Outcome> {
    const CLIENT: &str = "--locked -p atoll-client --no-default-features";
    const PACKAGES_MAX: usize = 140;
    const LEFT_OUT: [&str; 4] = ["fjall ", "atoll-raft ", "atoll-state-machine ", "ruzstd "];
    let tree = format!("tree {CLIENT} --edges no-dev --prefix none");
    let tree = command(root, &tree.split(' ').collect::<Vec<_>>()).output()?;
    let tree = String::from_utf8_lossy(&tree.stdout);
    let packages: BTreeSet<_> = tree.lines().map(|it| it.trim_end_matches(" (*)")).collect();
    let unwanted = packages.iter().find(|it| LEFT_OUT.iter().any(|name| it.starts_with(name)));
    Ok(match (unwanted, packages.len()) {
        (Some(package), _) => Outcome::Failed(format!("it depends on {package}")),
        (None, 1..=PACKAGES_MAX) => cargo_line(root, &format!("clippy {CLIENT} -- -D warnings"))?,
        (None, count) => Outcome::Failed(format!("{count} packages, limit {PACKAGES_MAX}")),
    })
}

/// Walks for a minute or [`WALK_STEPS`], the same seeds each time: a gate must not fail by chance.
/// New seeds are walked by hand. What fails is printed as a script, with the command that repeats
/// it.
fn walk(root: &Path) -> Result<Outcome> {
    let run = ["run", "--quiet", "--locked", "--profile", "sim", "-p", "atoll-raft"];
    let walk = ["--example", "walk", "--", "--seconds", WALK_SECONDS, "--steps", WALK_STEPS];
    cargo(root, &[run.as_slice(), &walk].concat())
}

/// Runs one seed twice. What `atoll sim` prints on its standard output is a function of the seed
/// and the build, so the two outputs are equal byte for byte; anything timed belongs on standard
/// error.
fn simulate(root: &Path) -> Result<Outcome> {
    // The binary of the tests: `cargo run` would compile most crates again, with other features.
    let build = cargo_line(root, "test --workspace --locked --no-run --quiet --test processes")?;
    if matches!(build, Outcome::Failed(_)) {
        return Ok(build);
    }
    let binary = std::env::current_exe()?.with_file_name("atoll");
    let atoll = |args: &[&str]| {
        let mut run = Command::new(&binary);
        run.args(args).stderr(Stdio::inherit()).output().context("cannot start atoll")
    };
    let (first, second) = (atoll(&["sim", "--seed", "1"])?, atoll(&["sim", "--seed", "1"])?);
    print!("{}", String::from_utf8_lossy(&first.stdout));
    Ok(if !first.status.success() {
        Outcome::Failed(format!("`atoll sim --seed 1` ended with {}", first.status))
    } else if first.stdout != second.stdout {
        Outcome::Failed("two runs of seed 1 printed different traces".into())
    } else {
        Outcome::Passed
    })
}

fn has_nextest(root: &Path) -> bool {
    let mut probe = command(root, &["nextest", "--version"]);
    probe.stdout(Stdio::null()).stderr(Stdio::null());
    probe.status().is_ok_and(|status| status.success())
}

fn cargo(root: &Path, args: &[&str]) -> Result<Outcome> {
    status(&mut command(root, args))
}

fn cargo_line(root: &Path, line: &str) -> Result<Outcome> {
    cargo(root, &line.split_whitespace().collect::<Vec<_>>())
}

fn status(command: &mut Command) -> Result<Outcome> {
    let status = command.status().with_context(|| format!("cannot start {command:?}"))?;
    Ok(if status.success() {
        Outcome::Passed
    } else {
        let args: Vec<_> = command.get_args().map(|a| a.to_string_lossy()).collect();
        let program = Path::new(command.get_program()).file_name().unwrap_or_default().display();
        Outcome::Failed(format!("`{program} {}` ended with {status}", args.join(" ")))
    })
}
