//! Runs a test again in a new process, which can have other variables or namespaces.

use std::process::Command;

const VARIABLE: &str = "ATOLL_TEST_SECOND_RUN";

/// Whether [`run_again`] has started this process.
pub(crate) fn is_second_run() -> bool {
    std::env::var_os(VARIABLE).is_some()
}

/// Appends the test's own command to `wrapper`, runs that, and fails if the test does.
pub(crate) fn run_again(mut wrapper: Command, test: &str) {
    wrapper.arg(std::env::current_exe().expect("the test's program")).args(["--exact", test]);
    let output = wrapper.env(VARIABLE, "1").output().expect("it starts");
    let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success() && said.contains(" 1 passed"), "{said}");
}
