//! The page that `atoll sim --trace FILE.html` writes.

use super::browser::{Browser, ENTER};
use crate::cli::Shell;

const FAILING: &[&str] = &["sim", "--nodes=3", "--inject-bug=ack-before-sync"];

#[test]
fn trace_prints_events_without_a_file_and_refuses_other_files() {
    let folder = tempfile::tempdir().unwrap();
    let sh = Shell { folder: folder.path(), endpoint: String::new() };
    let printed = sh.run(&["sim", "--trace", "--until", "10"]).out;
    assert!(String::from_utf8(printed).unwrap().contains("n1 boots"));
    sh.fails(&["sim", "--trace", "script.txt"], 2, &["must end with .html"]);
    sh.fails(&["sim", "--until=10", "--trace", "missing/run.html"], 6, &["missing/run.html"]);
    assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 0);
}

#[tokio::test]
async fn page_of_a_failed_seed_opens_at_the_violation() {
    let folder = tempfile::tempdir().unwrap();
    let sh = Shell { folder: folder.path(), endpoint: String::new() };
    let drawn = sh.run(&[FAILING, &["--seeds=1..50", "--trace", "run.html", "--lines=5"]].concat());
    let report = String::from_utf8_lossy(&drawn.out);
    assert!(report.contains(" in term 1, ") && !report.contains(" { "), "{report}");
    // The command stops at the first seed that fails.
    assert_eq!(report.matches("replay: ").count(), 1, "{report}");
    let runs = report.lines().filter(|line| line.starts_with("seed ")).count();
    let seeds = format!("--seeds=1..{}", runs + 1);
    let plain = sh.run(&[FAILING, &[&seeds, "--lines=5"]].concat());
    assert_eq!((plain.code, drawn.code), (7, 7));
    let added = drawn.out.strip_prefix(&plain.out[..]).expect("the same report");
    assert!(added.starts_with(b"timeline of seed ") && added.ends_with(b": run.html\n"));

    let Some(browser) = Browser::start().await else { return };
    browser.open(&format!("file://{}", folder.path().join("run.html").display()));
    browser.shows("#summary", "VIOLATION").await;
    browser.shows("tr.violation.selected", "VIOLATION").await;
    browser.press_on("#whole", ENTER).await;
    browser.shows("#rows", "leader, term 1").await;
    browser.shows("#rows", "VoteReply: Granted").await;
}

#[tokio::test]
async fn overlapping_faults_of_links_end_together() {
    let folder = tempfile::tempdir().unwrap();
    let sh = Shell { folder: folder.path(), endpoint: String::new() };
    let script = "set nodes 3\nset shards 1\nset duration-ms 1000\n\
                  at 100ms isolate node 1 for 200ms\nat 200ms isolate node 2 for 700ms\n";
    std::fs::write(folder.path().join("script.txt"), script).unwrap();
    let ran = sh.run(&["sim", "--script=script.txt", "--trace", "run.html"]);
    assert_eq!(ran.code, 0, "{}", ran.err);
    let Some(browser) = Browser::start().await else { return };
    browser.open(&format!("file://{}", folder.path().join("run.html").display()));
    let ends = browser.script("return faults.map((fault) => fault.until)");
    assert_eq!(ends, serde_json::json!([300_000, 300_000]));
}
