//! The two gates: named steps, each printed with its time. A failure skips the steps after it.
//!
//! The tests with real processes wait for about half of their time. So `cargo x ci` runs the steps
//! that only compile beside them, at the lowest priority, where they get only CPU time that the
//! nodes leave unused.

use std::fs::File;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context, Result, ensure};

use crate::{clients, dist, lint, long_tests, python, quick_tests, releases, torture};

/// The name of a step, and the function that runs it in the workspace's root.
pub(crate) type Step = (&'static str, fn(&Path) -> Result<()>);

pub(crate) const FORMAT: Step = ("format", lint::format);
pub(crate) const TIDY: Step = ("tidy", lint::tidy);
pub(crate) const BUILD_QUICK_TESTS: Step = ("build of the quick tests", quick_tests::build);
pub(crate) const QUICK_TESTS: Step = ("unit and integration tests", quick_tests::run);
pub(crate) const DOC_TESTS: Step = ("doc tests", quick_tests::run_doc_tests);
pub(crate) const QUICK_PROCESS_TESTS: Step =
    ("quick tests with real processes", quick_tests::run_process_tests);

pub(crate) const RELEASED_API: Step = ("released Rust API", lint::released_api);
pub(crate) const PYTHON_LINTS: Step = ("ruff and mypy", lint::python);
pub(crate) const WORKFLOWS: Step = ("workflow files", lint::workflows);
pub(crate) const DEPENDENCIES: Step = ("licenses and sources of dependencies", lint::dependencies);
pub(crate) const CLIPPY: Step = ("clippy", lint::clippy);
pub(crate) const MINIMAL_CLIENT: Step = ("client without default features", lint::minimal_client);
pub(crate) const DOC: Step = ("docs", lint::doc);
pub(crate) const BUILD_LONG_TESTS: Step = ("build of the long tests", long_tests::build);
pub(crate) const BUILD_RELEASE: Step = ("build of the last release", releases::build_last);
pub(crate) const BUILD_WHEEL: Step = ("build of the Python package", python::build);
pub(crate) const LONG_TESTS: Step = ("long tests", |root| long_tests::run(root, &[]));
pub(crate) const SIMULATE: Step = ("one simulator seed, twice", long_tests::simulate_twice);
pub(crate) const WALK: Step = ("random walk of the consensus core", long_tests::walk_fixed_seeds);
pub(crate) const TORTURE: Step =
    ("torture of real processes", |root| torture::run(root, torture::Options::default()));
pub(crate) const TEST_WHEEL: Step = ("tests of the Python package", python::test);
pub(crate) const PACKAGES: Step = ("tarball, Debian package and wheel", dist::test);
pub(crate) const UPGRADE: Step =
    ("rolling upgrade from the last release", releases::upgrade_from_last);

pub(crate) const BUILD_OLDER_RELEASES: Step =
    ("build of the older releases", releases::build_older);
pub(crate) const UPGRADE_OLDER: Step =
    ("rolling upgrades from the older releases", releases::upgrade_from_older);
pub(crate) const INSTALL_CLIENTS: Step = ("installation of applications", clients::install);
pub(crate) const CLIENTS: Step = ("applications of etcd and NATS", clients::test);
pub(crate) const SPARK: Step = ("Spark", python::test_spark);
pub(crate) const AGING: Step = ("an engine after 100,000 flushes", long_tests::age_engine);

/// `cargo x check`. It makes one build, and needs no git history.
pub(crate) const CHECK: &[Step] =
    &[FORMAT, TIDY, BUILD_QUICK_TESTS, QUICK_TESTS, DOC_TESTS, QUICK_PROCESS_TESTS];

/// These take seconds, so they report a mistake at once.
const CI_FIRST: &[Step] = &[PYTHON_LINTS, WORKFLOWS, DEPENDENCIES];
const CI_FOREGROUND: &[Step] = &[BUILD_LONG_TESTS, LONG_TESTS, SIMULATE, WALK, TORTURE];
/// None of these uses the build folder of the long tests, so none waits for its lock.
pub(crate) const CI_BACKGROUND: &[Step] =
    &[RELEASED_API, CLIPPY, MINIMAL_CLIENT, DOC, BUILD_WHEEL, BUILD_RELEASE];
/// These need what the background has built.
const CI_LAST: &[Step] = &[TEST_WHEEL, PACKAGES, UPGRADE];

/// `cargo x ci`: all checks that [`CHECK`] leaves out.
pub(crate) fn ci(root: &Path) -> Result<()> {
    let (begin, xtask) = (Instant::now(), std::env::current_exe()?);
    run(root, CI_FIRST)?;
    let path = xtask.with_file_name("background.log");
    let log = File::create(&path)?;
    let mut background = Command::new("nice");
    background.args(["-n", "19"]).arg(xtask).arg("background").stdin(Stdio::null());
    let mut background =
        background.stdout(log.try_clone()?).stderr(log).spawn().context("cannot start nice")?;
    let foreground = run(root, CI_FOREGROUND);
    if let Err(error) = &foreground {
        println!("== {error:#}");
    }
    println!("== waiting for the steps that write to {}", path.display());
    let background = background.wait()?;
    print!("{}", String::from_utf8_lossy(&std::fs::read(path)?));
    foreground?;
    ensure!(background.success(), "a step in the background FAILED; see above");
    run(root, CI_LAST)?;
    println!("== cargo x ci passed in {:.1} s", begin.elapsed().as_secs_f64());
    Ok(())
}

/// Runs the steps, and then prints the time of each.
pub(crate) fn run(root: &Path, steps: &[Step]) -> Result<()> {
    let mut times = Vec::new();
    for (name, step) in steps {
        println!("== {name}");
        let start = Instant::now();
        let outcome = step(root);
        let seconds = start.elapsed().as_secs_f64();
        outcome.with_context(|| format!("step `{name}` FAILED after {seconds:.1} s"))?;
        println!("== {name}: ok in {seconds:.1} s\n");
        times.push((seconds, name));
    }
    for (seconds, name) in &times {
        println!("{seconds:7.1} s  {name}");
    }
    println!("== these steps passed in {:.1} s", times.iter().map(|it| it.0).sum::<f64>());
    Ok(())
}
