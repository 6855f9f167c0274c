//! The two gates: named steps, each printed with its time. The first failure stops a gate.
//!
//! Steps run one after another. A compiler beside the tests with real processes would take the
//! CPU from their nodes, and so cause elections and timeouts that the tests don't expect.

use std::path::Path;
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
pub(crate) const UPGRADE: Step =
    ("rolling upgrade from the last release", releases::upgrade_from_last);

pub(crate) const BUILD_OLDER_RELEASES: Step =
    ("build of the older releases", releases::build_older);
pub(crate) const UPGRADE_OLDER: Step =
    ("rolling upgrades from the older releases", releases::upgrade_from_older);
pub(crate) const INSTALL_CLIENTS: Step = ("installation of applications", clients::install);
pub(crate) const CLIENTS: Step = ("applications of etcd and NATS", clients::test);
pub(crate) const SPARK: Step = ("Spark", python::test_spark);
pub(crate) const DIST: Step = ("distribution build", |root| {
    ensure!(dist::run(root)?, "a build or the training failed");
    Ok(())
});

/// `cargo x check`. It makes one build, and needs only cargo, tar and a shallow clone.
pub(crate) const CHECK: &[Step] =
    &[FORMAT, TIDY, BUILD_QUICK_TESTS, QUICK_TESTS, DOC_TESTS, QUICK_PROCESS_TESTS];

/// `cargo x ci`: all checks that [`CHECK`] leaves out.
pub(crate) const CI: &[Step] = &[
    RELEASED_API,
    PYTHON_LINTS,
    WORKFLOWS,
    DEPENDENCIES,
    CLIPPY,
    MINIMAL_CLIENT,
    DOC,
    BUILD_WHEEL,
    BUILD_LONG_TESTS,
    LONG_TESTS,
    SIMULATE,
    WALK,
    TORTURE,
    TEST_WHEEL,
    BUILD_RELEASE,
    UPGRADE,
];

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
    println!("== all steps passed in {:.1} s", times.iter().map(|it| it.0).sum::<f64>());
    Ok(())
}
