//! Runs the commands of each page in `docs/concepts/` on a new `atoll dev` and compares the output.
//!
//! In a `console` block, `$ ` starts a command and `> ` continues it. In the output `...` matches
//! any text within a line, or any lines if it stands alone, and `~1.5` matches any number. A
//! command with the comment [`REPEAT`] is repeated until its output matches.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::harness::{DevCluster, ProcessGroup, eventually};

const REPEAT: &str = "# may need a second try";
const END: &str = "end of command: ";
const TIMEOUT: Duration = Duration::from_secs(60);

macro_rules! tours {
    ($($page:ident)*) => {
        const PAGES: &[&str] = &[$(stringify!($page)),*];
        $(#[tokio::test]
        async fn $page() {
            run_page(stringify!($page)).await;
        })*
    };
}

tours! {
    remote_calls message_passing publish_subscribe locks semaphores transactions consistency raft
    primary_backup quorums conflicts sample_store partitioning regions caching mapreduce speed_up
}

#[tokio::test]
async fn grpc_manual() {
    match Command::new("grpcurl").arg("-version").output() {
        Ok(_) => run_page("../grpc").await,
        Err(_) => crate::harness::not_checked("docs/grpc.md needs the program grpcurl"),
    }
}

#[test]
fn every_page_is_run_and_listed() {
    let index = fs::read_to_string(folder().join("README.md")).unwrap();
    assert_eq!(fs::read_dir(folder()).unwrap().count(), PAGES.len() + 1);
    for page in PAGES {
        assert!(index.contains(&format!("({})", file_name(page))), "{page}");
    }
}

#[test]
fn output_matches_except_for_wildcards() {
    assert!(line_matches("in ~0.5 s", "in 12.25 s") && !line_matches("in ~0.5 s", "in  s"));
    assert!(lines_match(&["a ... c", "...", "z"], &["a b c", "x", "y", "z"]));
    assert!(!lines_match(&["a ... c"], &["a b d"]));
    assert!(!lines_match(&["a..."], &["a", "b"]));
    assert!(!lines_match(&["...", "z"], &["y"]));
}

fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/concepts")
}

fn file_name(page: &str) -> String {
    format!("{}.md", page.replace('_', "-"))
}

async fn run_page(page: &str) {
    let mut text = fs::read_to_string(folder().join(file_name(page))).expect("the page exists");
    let mut dev = DevCluster::with(&flags_of_dev(&text)).await;
    for (port, address) in [7400, 7403, 7406, 7410].iter().zip(&dev.endpoints) {
        text = text.replace(&format!("127.0.0.1:{port}"), address);
    }
    let steps = parse(&text);
    assert!(steps.len() >= 3, "{page} has {} commands", steps.len());
    let mut shell = Shell::start(&dev);
    for (command, expected) in steps {
        let deadline = if command.contains(REPEAT) { TIMEOUT } else { Duration::ZERO };
        eventually(&command, deadline, async || {
            let (output, code) = shell.run(&command).await;
            let mut lines: Vec<_> = output.lines().map(str::trim_end).collect();
            let failed = format!("[exit code {code}]");
            lines.extend((code != 0).then_some(failed.as_str()));
            let is_code_shown = code == 0 || expected.last() == lines.last();
            if is_code_shown && lines_match(&expected, &lines) {
                return Ok(());
            }
            Err(format!("expected\n{}\nbut got\n{}", expected.join("\n"), lines.join("\n")))
        })
        .await;
    }
    dev.process.check_sound();
}

/// The flags with which a page tells its reader to start `atoll dev`.
fn flags_of_dev(text: &str) -> Vec<&str> {
    let command =
        text.split_once("cluster with `atoll dev ").and_then(|(_, it)| it.split_once('`'));
    command.map_or(Vec::new(), |(flags, _)| flags.split(' ').collect())
}

/// The commands of a page, each with its expected lines.
fn parse(text: &str) -> Vec<(String, Vec<&str>)> {
    let blocks = text.split("```console\n").skip(1).filter_map(|rest| rest.split("```").next());
    let mut steps: Vec<(String, Vec<&str>)> = Vec::new();
    for line in blocks.flat_map(str::lines) {
        match (line.split_at_checked(2), steps.last_mut()) {
            (Some(("$ ", command)), _) => steps.push((command.to_owned(), Vec::new())),
            (Some(("> ", more)), Some((command, _))) => command.extend(["\n", more]),
            (_, step) => step.expect("a block starts with a command").1.push(line),
        }
    }
    steps
}

fn lines_match(patterns: &[&str], lines: &[&str]) -> bool {
    match (patterns, lines) {
        (["...", rest @ ..], _) => (0..=lines.len()).any(|at| lines_match(rest, &lines[at..])),
        ([pattern, patterns @ ..], [line, lines @ ..]) => {
            line_matches(pattern, line) && lines_match(patterns, lines)
        }
        _ => patterns.is_empty() && lines.is_empty(),
    }
}

fn line_matches(pattern: &str, line: &str) -> bool {
    if let Some(rest) = pattern.strip_prefix("...") {
        return (0..=line.len())
            .filter_map(|at| line.get(at..))
            .any(|tail| line_matches(rest, tail));
    }
    let is_numeric = |c: char| c.is_ascii_digit() || c == '.';
    if let Some(rest) = pattern.strip_prefix('~') {
        let [rest, tail] = [rest, line].map(|text| text.trim_start_matches(is_numeric));
        return tail != line && line_matches(rest, tail);
    }
    let (mut pattern, mut line) = (pattern.chars(), line.chars());
    let first = pattern.next();
    first == line.next() && (first.is_none() || line_matches(pattern.as_str(), line.as_str()))
}

/// One shell for a whole page, so that variables and background jobs last.
struct Shell {
    process: ProcessGroup,
    log: PathBuf,
    read_bytes: usize,
}

impl Shell {
    fn start(dev: &DevCluster) -> Self {
        let folder = dev.folder.path();
        let log = folder.join("shell.log");
        let file = File::create(&log).expect("a log file");
        let binaries = Path::new(env!("CARGO_BIN_EXE_atoll")).parent().expect("a folder");
        let path = std::env::var("PATH").unwrap_or_default();
        let mut bash = Command::new("bash");
        bash.current_dir(folder)
            .env_clear()
            .envs([("HOME", folder), ("TMPDIR", folder)])
            .env("PATH", format!("{}:{path}", binaries.display()))
            .env("ATOLL_ENDPOINTS", &dev.endpoints[0])
            .env("ATOLL_DEV_CONSOLE", &dev.console)
            .stdin(Stdio::piped())
            .stdout(file.try_clone().expect("a second handle"))
            .stderr(file);
        Self { process: ProcessGroup::start(&mut bash), log, read_bytes: 0 }
    }

    /// Returns the output and the exit code.
    async fn run(&mut self, command: &str) -> (String, u8) {
        let input = self.process.0.stdin.as_mut().expect("a pipe");
        writeln!(input, "{{ {command}\n}} </dev/null; echo \"{END}$?\"").expect("the shell runs");
        eventually(command, TIMEOUT, async || {
            let log = fs::read(&self.log).expect("the log file");
            let new = String::from_utf8_lossy(&log[self.read_bytes..]);
            let ended = new.strip_suffix('\n').and_then(|new| new.split_once(END));
            let (output, code) = ended.ok_or_else(|| new.to_string())?;
            self.read_bytes = log.len();
            println!("$ {command}\n{}", output.trim_end());
            Ok((output.to_owned(), code.parse().expect("an exit code")))
        })
        .await
    }
}
