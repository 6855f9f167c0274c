//! The steps of all checks, and their order in the three gates. A failure skips the steps after it.
//!
//! Tests with real processes leave CPU time unused while they wait, and so do the lints that use
//! one core. So builds and simulations run beside them, at the lowest priority.

use std::fs::File;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context, Result, ensure};

use crate::{
    clients, coverage, dist, image, lint, long_tests, proxies, python, quick_tests, releases,
    report, scenarios, typescript, website,
};

/// The name of a step, and the function that runs it in the workspace's root.
pub(crate) type Step = (&'static str, fn(&Path) -> Result<()>);

pub(crate) const FORMAT: Step = ("format", lint::format);
pub(crate) const TIDY: Step = ("tidy", lint::tidy);
pub(crate) const BUILD_QUICK_TESTS: Step = ("build of the quick tests", quick_tests::build);
pub(crate) const QUICK_TESTS: Step = ("unit and integration tests", quick_tests::run);
pub(crate) const DOC_TESTS: Step = ("doc tests", quick_tests::run_doc_tests);
pub(crate) const QUICK_PROCESS_TESTS: Step =
    ("quick tests with real processes", quick_tests::run_process_tests);

pub(crate) const PYTHON_LINTS: Step = ("ruff and mypy", lint::python);
pub(crate) const WORKFLOWS: Step = ("workflow files", lint::workflows);
pub(crate) const DEPENDENCIES: Step = ("licenses and sources of dependencies", lint::dependencies);
pub(crate) const TEST_FEATURES: Step = ("features of the test build", lint::test_features);
pub(crate) const CLIPPY: Step = ("clippy", lint::clippy);
pub(crate) const MINIMAL_CLIENT: Step = ("client without default features", lint::minimal_client);
pub(crate) const DOC: Step = ("rustdoc", lint::doc);
pub(crate) const BUILD_LONG_TESTS: Step = ("build of the long tests", long_tests::build);
pub(crate) const BUILD_RELEASE: Step = ("build of the last release", releases::build_last);
pub(crate) const BUILD_WHEEL: Step = ("build of the Python package", python::build);
pub(crate) const PYTHON_PACKAGE_LINTS: Step = ("lints of the Python package", python::lint);
pub(crate) const BUILD_TYPESCRIPT: Step = ("build of the TypeScript package", typescript::build);
pub(crate) const TYPESCRIPT_LINTS: Step = ("lints of TypeScript and JavaScript", typescript::lint);
pub(crate) const PROCESS_TESTS: Step =
    ("long tests with real processes", long_tests::run_processes);
pub(crate) const SIMULATIONS: Step = ("simulations", long_tests::run_simulations);
pub(crate) const WALK: Step = ("random walk of the consensus core", long_tests::walk_fixed_seeds);
pub(crate) const TEST_WHEEL: Step = ("tests of the Python package", python::test);
pub(crate) const TEST_TYPESCRIPT: Step = ("tests of the TypeScript package", typescript::test);
pub(crate) const SCENARIOS: Step = ("scenarios of the client libraries", scenarios::test);
pub(crate) const PACKAGES: Step = ("tarball, Debian package and wheel", dist::test);
pub(crate) const UPGRADE: Step =
    ("rolling upgrade from the last release", releases::upgrade_from_last);

pub(crate) const INSTALL_CLIENTS: Step = ("installation of applications", clients::install);
pub(crate) const CLIENTS: Step = ("applications of etcd and NATS", clients::test);
pub(crate) const INSTALL_PROXIES: Step = ("installation of the proxies", proxies::install);
pub(crate) const PROXIES: Step = ("clients behind nginx and HAProxy", proxies::test);
pub(crate) const INSTALL_WEBSITE: Step = ("installation of the site's tools", website::install);
pub(crate) const WEBSITE: Step = ("site with its references and search", website::test);
pub(crate) const INSTALL_IMAGE: Step = ("installation of buildah", image::install);
pub(crate) const IMAGE: Step = ("three nodes from the container image", image::test);
pub(crate) const SPARK: Step = ("Spark", python::test_spark);
pub(crate) const DEFAULT_BUILD: Step = ("a node with default features", python::test_default_build);
pub(crate) const EXEMPTIONS: Step = ("exemptions of the checks", long_tests::reach_exemptions);
pub(crate) const RARE_BUGS: Step = ("past bugs that few seeds catch", long_tests::catch_rare_bugs);
pub(crate) const BUILD_COVERAGE: Step = ("build of the instrumented simulator", coverage::build);
pub(crate) const COVERAGE: Step = ("code that no simulated run executes", coverage::check);
pub(crate) const LIMITS: Step = ("limits that need much data", long_tests::reach_large_limits);
pub(crate) const AGING: Step = ("an engine after 100,000 flushes", long_tests::age_engine);
pub(crate) const BUILD_BENCHMARK: Step = ("build of the benchmark", long_tests::build_benchmark);
pub(crate) const SIZE: Step = ("bulk work beside a light client", long_tests::bulk_work);

/// Steps that run at the same time.
struct Stage {
    gate: Gate,
    foreground: &'static [Step],
    /// These steps must not depend on time, because they may have to wait long for the CPU.
    background: &'static [Step],
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Gate {
    /// `cargo x lint`: all that runs no test.
    Lint,
    /// `cargo x check`. It needs no git history, and no lint that a later Rust could make stricter.
    Check,
    /// `cargo x ci`: all other tests.
    Ci,
}

const STAGES: &[Stage] = &[
    // These steps take seconds, so they report a mistake at once.
    Stage {
        gate: Gate::Lint,
        foreground: &[FORMAT, TIDY, WORKFLOWS, TEST_FEATURES],
        background: &[],
    },
    Stage {
        gate: Gate::Lint,
        foreground: &[
            DEPENDENCIES,
            PYTHON_LINTS,
            BUILD_TYPESCRIPT,
            TYPESCRIPT_LINTS,
            PYTHON_PACKAGE_LINTS,
        ],
        background: &[CLIPPY, MINIMAL_CLIENT, DOC],
    },
    Stage {
        gate: Gate::Check,
        foreground: &[TIDY, BUILD_QUICK_TESTS, QUICK_TESTS, DOC_TESTS, QUICK_PROCESS_TESTS],
        background: &[],
    },
    Stage { gate: Gate::Ci, foreground: &[BUILD_LONG_TESTS], background: &[BUILD_TYPESCRIPT] },
    // The release is built in the folder of the tests, and locks it. So it comes after the wheel,
    // when the tests have started.
    Stage {
        gate: Gate::Ci,
        foreground: &[PROCESS_TESTS],
        background: &[BUILD_WHEEL, BUILD_RELEASE],
    },
    Stage {
        gate: Gate::Ci,
        foreground: &[TEST_WHEEL, TEST_TYPESCRIPT, SCENARIOS, PACKAGES, UPGRADE],
        background: &[SIMULATIONS, WALK],
    },
];

/// The steps of all gates, each once and after those that it needs.
pub(crate) fn all_steps() -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    for step in STAGES.iter().flat_map(|stage| [stage.foreground, stage.background]).flatten() {
        if steps.iter().all(|(name, _)| *name != step.0) {
            steps.push(*step);
        }
    }
    steps
}

impl Gate {
    pub(crate) fn run(self, root: &Path) -> Result<()> {
        for (number, stage) in STAGES.iter().enumerate().filter(|(_, it)| it.gate == self) {
            match stage.background {
                [] => run(root, stage.foreground)?,
                _ => run_with_background(root, number)?,
            }
        }
        Ok(())
    }
}

/// `cargo x background --stage N`, which a gate starts with a low priority.
pub(crate) fn run_background(root: &Path, stage: u64) -> Result<()> {
    let steps = STAGES.get(stage as usize).with_context(|| format!("there is no stage {stage}"))?;
    for (name, step) in steps.background {
        run_step(&format!("{name} (in the background)"), || step(root))?;
    }
    Ok(())
}

/// Prints the output of the background after that of the foreground.
fn run_with_background(root: &Path, stage: usize) -> Result<()> {
    let xtask = std::env::current_exe()?;
    let path = xtask.with_file_name("background.log");
    let log = File::create(&path)?;
    let mut nice = Command::new("nice");
    nice.args(["-n", "19"]).arg(xtask).args(["background", "--stage", &stage.to_string()]);
    nice.env(report::VARIABLE, report::folder()?);
    nice.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
    let mut background = nice.spawn().context("cannot start nice")?;
    let foreground = run(root, STAGES[stage].foreground);
    if let Err(error) = &foreground {
        println!("== {error:#}");
    }
    let background = run_step("wait for the background", || {
        println!("its steps write to {}", path.display());
        let status = background.wait()?;
        print!("{}", String::from_utf8_lossy(&std::fs::read(path)?));
        ensure!(status.success(), "a step in the background failed; see above");
        Ok(())
    });
    foreground.and(background)
}

pub(crate) fn run(root: &Path, steps: &[Step]) -> Result<()> {
    steps.iter().try_for_each(|(name, step)| run_step(name, || step(root)))
}

/// Runs one step, and adds its time to the report.
pub(crate) fn run_step(name: &str, step: impl FnOnce() -> Result<()>) -> Result<()> {
    println!("== {name}");
    let start = Instant::now();
    let outcome = step();
    let time = start.elapsed();
    let suffix = if outcome.is_ok() { "" } else { ": FAILED" };
    report::add_step(&format!("{name}{suffix}"), time)?;
    outcome.with_context(|| format!("step `{name}` FAILED after {time:.1?}"))?;
    println!("== {name}: ok in {:.1} s\n", time.as_secs_f64());
    Ok(())
}
