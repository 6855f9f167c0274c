//! What a batch of runs has missed, from the counts of `llvm-cov export --format=lcov`.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use regex::Regex;

const CORES: [&str; 4] = ["raft", "state-machine", "node", "cluster"];
/// Other seeds reach other rare branches. So a file may miss this many lines beyond the record, and
/// a tenth of its lines.
const SLACK_LINES: usize = 15;
/// The percentage of each core's lines that a batch must execute. The slack of all files adds up to
/// far more, and `--record` does not lower these.
const FLOORS: [(&str, f64); 4] =
    [("raft", 92.0), ("state-machine", 91.0), ("node", 88.0), ("cluster", 85.0)];

/// The coverage of each file of the cores, by its path from the root.
pub(super) struct Report(BTreeMap<String, File>);

#[derive(Default)]
struct File {
    /// The number of lines with code.
    lines: usize,
    missed_lines: Vec<usize>,
    missed_functions: Vec<String>,
}

impl Report {
    /// `source` reads a file, in which the report looks up the names of functions.
    pub(super) fn read(
        lcov: &str,
        root: &Path,
        source: impl Fn(&Path) -> Option<String>,
    ) -> Result<Self> {
        let mut files = BTreeMap::new();
        for record in lcov.split("end_of_record") {
            let Some(path) = values(record, "SF:").next().map(Path::new) else { continue };
            let name = path.strip_prefix(root).unwrap_or(path).display().to_string();
            if CORES.iter().any(|core| is_in(core, &name)) {
                let source = source(path).with_context(|| format!("cannot read {name}"))?;
                files.insert(name, File::read(record, &source)?);
            }
        }
        ensure!(!files.is_empty(), "the counts name no file of the cores in {}", root.display());
        Ok(Self(files))
    }

    /// A line for each core, and one for all.
    pub(super) fn totals(&self) -> String {
        let total = |title: &str, cores: &[&str]| {
            let (executed, lines) = self.executed_lines(cores);
            let percent = percent(executed, lines);
            format!("{title:<14}{executed:>6} of {lines:>6} lines ran, {percent:.1} %")
        };
        let mut lines = CORES.map(|core| total(core, &[core])).to_vec();
        lines.push(total("together", &CORES));
        lines.join("\n")
    }

    /// The functions and lines that never ran. The file that misses the most comes first.
    pub(super) fn missed(&self) -> String {
        let mut files: Vec<_> = self.incomplete_files().collect();
        files.sort_by_key(|(_, file)| std::cmp::Reverse(file.missed_lines.len()));
        let describe = |(name, file): (&String, &File)| {
            let spans = file.missed_lines.chunk_by(|a, b| a + 1 == *b).map(|span| match span {
                [first, .., last] => format!("{first}-{last}"),
                _ => span[0].to_string(),
            });
            format!(
                "{name}: {} of {} lines\n  functions: {}\n  lines: {}\n",
                file.missed_lines.len(),
                file.lines,
                file.missed_functions.join(" "),
                spans.collect::<Vec<_>>().join(" "),
            )
        };
        files.into_iter().map(describe).collect()
    }

    /// The text that [`Self::files_behind`] compares with.
    pub(super) fn record(&self) -> String {
        let head = "# The lines that no simulated run executed. `cargo x coverage --record` writes this file.\n";
        let line = |(name, file): (&String, &File)| format!("{name} {}\n", file.missed_lines.len());
        [head.to_owned()].into_iter().chain(self.incomplete_files().map(line)).collect()
    }

    /// Describes each file that misses clearly more lines than in `record`.
    pub(super) fn files_behind(&self, record: &str) -> Vec<String> {
        let describe = |(name, file): (&String, &File)| {
            let prefix = format!("{name} ");
            let before = values(record, &prefix).find_map(|it| it.parse().ok()).unwrap_or(0);
            let (missed, limit) = (file.missed_lines.len(), before + SLACK_LINES + file.lines / 10);
            (missed > limit).then(|| {
                format!("{name}: {missed} lines never ran, recorded {before}, limit {limit}")
            })
        };
        self.0.iter().filter_map(describe).collect()
    }

    /// Describes each core of which fewer lines ran than its floor requires.
    pub(super) fn cores_below_floor(&self) -> Vec<String> {
        let describe = |(core, floor): (&str, f64)| {
            let (executed, lines) = self.executed_lines(&[core]);
            let percent = percent(executed, lines);
            (percent < floor)
                .then(|| format!("{core}: {percent:.1} % of the lines ran, floor {floor} %"))
        };
        FLOORS.into_iter().filter_map(describe).collect()
    }

    /// The lines of these cores that ran, and all their lines.
    fn executed_lines(&self, cores: &[&str]) -> (usize, usize) {
        let files = self.0.iter().filter(|(name, _)| cores.iter().any(|it| is_in(it, name)));
        let lines: usize = files.clone().map(|(_, file)| file.lines).sum();
        let missed: usize = files.map(|(_, file)| file.missed_lines.len()).sum();
        (lines - missed, lines)
    }

    fn incomplete_files(&self) -> impl Iterator<Item = (&String, &File)> {
        self.0.iter().filter(|(_, file)| !file.missed_lines.is_empty())
    }
}

impl File {
    /// A function has not run if its first line hasn't. That line counts all generic instances.
    fn read(record: &str, source: &str) -> Result<Self> {
        let function = Regex::new(r"\bfn (\w+)").expect("the pattern is valid");
        let source: Vec<&str> = source.lines().collect();
        let mut file = Self::default();
        for value in values(record, "DA:") {
            let (line, count) = value.split_once(',').context("a line has no count")?;
            file.lines += 1;
            if count == "0" {
                let line: usize = line.parse()?;
                file.missed_lines.push(line);
                let name = source.get(line - 1).and_then(|text| function.captures(text));
                file.missed_functions.extend(name.map(|it| it[1].to_owned()));
            }
        }
        Ok(file)
    }
}

fn percent(executed: usize, lines: usize) -> f64 {
    100.0 * executed as f64 / lines.max(1) as f64
}

fn is_in(core: &str, path: &str) -> bool {
    path.starts_with(&format!("crates/{core}/src/"))
}

/// What follows `prefix` in the lines that begin with it.
fn values<'a>(text: &'a str, prefix: &'a str) -> impl Iterator<Item = &'a str> {
    text.lines().filter_map(move |line| line.strip_prefix(prefix))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A file of 100 lines, whose second function has `missed` lines and never ran.
    fn report(missed: usize) -> Report {
        let count = |line: usize| format!("DA:{line},{}\n", usize::from(line <= 100 - missed));
        let counts: String = (1..=100).map(count).collect();
        let record = |name| format!("SF:/atoll/crates/{name}/src/a.rs\n{counts}end_of_record\n");
        let source = format!("fn used() {{{}pub fn unused() {{", "\n".repeat(100 - missed));
        let lcov = record("node") + &record("sim");
        Report::read(&lcov, Path::new("/atoll"), |_| Some(source.clone())).unwrap()
    }

    #[test]
    fn missed_functions_and_lines_of_the_cores_are_listed() {
        let expected =
            "crates/node/src/a.rs: 3 of 100 lines\n  functions: unused\n  lines: 98-100\n";
        assert_eq!(report(3).missed(), expected);
        assert!(report(3).totals().ends_with("97 of    100 lines ran, 97.0 %"));
    }

    #[test]
    fn core_must_reach_its_floor() {
        let expected = "node: 87.0 % of the lines ran, floor 88 %".to_owned();
        assert!(report(13).cores_below_floor().contains(&expected));
        let below = report(12).cores_below_floor();
        assert!(below.iter().all(|it| !it.starts_with("node")));
        assert_eq!(below.len(), 3, "the other cores have no counts");
        assert_eq!(FLOORS.map(|(core, _)| core), CORES);
    }

    #[test]
    fn file_falls_behind_only_beyond_the_slack() {
        let record = report(10).record();
        assert!(report(35).files_behind(&record).is_empty());
        let expected = "crates/node/src/a.rs: 36 lines never ran, recorded 10, limit 35";
        assert_eq!(report(36).files_behind(&record), [expected]);
        assert_eq!(report(26).files_behind("").len(), 1, "a new file has no record");
    }
}
