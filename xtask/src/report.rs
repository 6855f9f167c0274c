//! The table that ends a gate: the time of each step, and the slowest tests.
//!
//! `.ci/run` calls `cargo x` several times, and steps in the background are processes of their own.
//! So each step writes its time into a folder, where test runners also leave their JUnit reports.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;

use crate::cargo::target_folder;

/// Names the folder of a report that the caller of `cargo x` prints.
pub(crate) const VARIABLE: &str = "ATOLL_TEST_REPORT";
const STEPS_FILE: &str = "steps.txt";
const NOTICES_FILE: &str = "notices.txt";
const SLOWEST_SHOWN: usize = 20;

/// Runs `steps`, and prints their report unless the caller of `cargo x` does.
pub(crate) fn print_after(steps: impl FnOnce() -> Result<()>) -> Result<()> {
    let folder = folder()?;
    let is_own = std::env::var_os(VARIABLE).is_none();
    if is_own && folder.exists() {
        fs::remove_dir_all(&folder)?;
    }
    let outcome = steps();
    if is_own {
        print()?;
    }
    outcome
}

pub(crate) fn folder() -> Result<PathBuf> {
    match std::env::var_os(VARIABLE) {
        Some(folder) => Ok(folder.into()),
        None => Ok(target_folder()?.join("report")),
    }
}

/// Adds a row to the table of steps.
pub(crate) fn add_step(text: &str, time: Duration) -> Result<()> {
    append(STEPS_FILE, &row(time.as_secs_f64(), text))
}

/// Adds a line to the end of the report.
pub(crate) fn add_notice(text: &str) -> Result<()> {
    append(NOTICES_FILE, &format!("== {text}\n"))
}

/// Appends with one write, so that the lines of two processes don't mix.
fn append(name: &str, line: &str) -> Result<()> {
    let mut file = File::options().create(true).append(true).open(file(name)?)?;
    Ok(file.write_all(line.as_bytes())?)
}

/// The file into which a test runner writes its JUnit report. `suite` labels its tests.
pub(crate) fn junit_file(suite: &str) -> Result<PathBuf> {
    file(&format!("{suite}.xml"))
}

fn file(name: &str) -> Result<PathBuf> {
    let folder = folder()?;
    fs::create_dir_all(&folder)?;
    Ok(folder.join(name))
}

/// `cargo x report`.
pub(crate) fn print() -> Result<()> {
    if let Ok(steps) = fs::read_to_string(file(STEPS_FILE)?) {
        print!("== the steps\n{steps}");
    }
    let mut tests = Vec::new();
    for entry in fs::read_dir(folder()?)? {
        let path = entry?.path();
        if path.extension().is_some_and(|it| it == "xml") {
            tests.extend(read_junit(&path)?);
        }
    }
    tests.sort_by(|a, b| b.seconds.total_cmp(&a.seconds));
    if !tests.is_empty() {
        println!("== the slowest of {} tests", tests.len());
    }
    for test in tests.iter().take(SLOWEST_SHOWN) {
        print!("{}", row(test.seconds, &test.name));
    }
    print!("{}", fs::read_to_string(file(NOTICES_FILE)?).unwrap_or_default());
    Ok(())
}

fn row(seconds: f64, text: &str) -> String {
    format!("{seconds:7.1} s  {text}\n")
}

#[derive(PartialEq, Debug)]
struct Test {
    name: String,
    seconds: f64,
}

fn read_junit(path: &Path) -> Result<Vec<Test>> {
    let suite = path.file_stem().unwrap_or_default().to_string_lossy();
    Ok(parse_junit(&suite, &fs::read_to_string(path)?))
}

fn parse_junit(suite: &str, report: &str) -> Vec<Test> {
    let parse = |case: &str| {
        let attribute = |name| case.split_once(name)?.1.split('"').nth(1);
        let name = format!("{suite}: {}", attribute(" name=")?);
        Some(Test { name, seconds: attribute(" time=")?.parse().ok()? })
    };
    report.split("<testcase").skip(1).filter_map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_of_nextest_and_pytest_are_read() {
        let report = r#"<testsuite name="all" time="11.0">
            <testcase name="a::quick" classname="x" timestamp="2000-01-01" time="1.5"/>
            <testcase classname="test_keys" name="test_put" time="9.5" />"#;
        let test = |name: &str, seconds| Test { name: name.to_owned(), seconds };
        let expected = [test("long: a::quick", 1.5), test("long: test_put", 9.5)];
        assert_eq!(parse_junit("long", report), expected);
    }
}
