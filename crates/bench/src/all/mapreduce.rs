//! Word count and sort of a generated text with `atoll job local`, beside DuckDB.

use std::fs::{self, File};
use std::hash::{DefaultHasher, Hasher};
use std::io::{BufRead, BufReader, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::{Result, ensure};
use atoll_base::Rng;
use tempfile::TempDir;

use super::programs::{self, Programs};
use super::sample::Sample;
use super::table::Table;
use crate::arguments::PlanArgs;
use crate::ycsb::Zipf;
use crate::{atoll, process};

const FILES: usize = 10;
const FILE_MEGABYTES: usize = 20;
const WORDS: u64 = 1_000_000;
const WORDS_PER_LINE: usize = 12;

/// Each job with its query, over a table `lines`.
const JOBS: [(&str, &str); 2] = [
    (
        "wordcount",
        "SELECT word, count(*) FROM (SELECT unnest(string_split(line, ' ')) AS word FROM lines) \
         GROUP BY word ORDER BY word",
    ),
    ("sort", "SELECT line FROM lines ORDER BY line"),
];

/// Files of words in a Zipf distribution. They are removed when this is dropped.
struct Text(TempDir);

impl Text {
    fn generate(folder: &Path) -> Result<Self> {
        let text = Self(tempfile::tempdir_in(std::path::absolute(folder)?)?);
        let (ranks, mut rng) = (Zipf::new(WORDS), Rng::new(1));
        fs::create_dir(text.input())?;
        for number in 0..FILES {
            let mut out = BufWriter::new(File::create(text.input().join(number.to_string()))?);
            let (mut bytes, mut line) = (0, Vec::new());
            while bytes < FILE_MEGABYTES * 1_000_000 {
                line.clear();
                for _ in 0..WORDS_PER_LINE {
                    let mut letters = Rng::new(ranks.draw(&mut rng));
                    let length = 4 + letters.below(7);
                    line.extend((0..length).map(|_| b'a' + letters.below(26) as u8));
                    line.push(b' ');
                }
                line.pop();
                line.push(b'\n');
                out.write_all(&line)?;
                bytes += line.len();
            }
            out.into_inner()?.sync_all()?;
        }
        Ok(text)
    }

    fn input(&self) -> PathBuf {
        self.0.path().join("input")
    }
}

/// The rates are megabytes of input per second, until the output is synced.
pub(super) async fn measure(programs: &Programs, plan: &PlanArgs) -> Result<Table> {
    let megabytes = FILES * FILE_MEGABYTES;
    let duckdb = programs::version(&programs.duckdb)?;
    let caption =
        format!("Megabytes per second for {megabytes} MB of text, beside DuckDB {duckdb}");
    let mut table = Table::new(&["Atoll", "DuckDB"], caption, plan).with_ratio_of("Atoll");
    let text = Text::generate(&plan.folder)?;
    for (job, query) in JOBS {
        let mut first_digest = None;
        let run = async |column, _| {
            let folder = tempfile::tempdir_in(text.0.path())?;
            let output = folder.path().join("output");
            let began = Instant::now();
            let files = match column {
                0 => run_atoll(programs, job, &text.input(), &output)?,
                _ => run_duckdb(programs, query, &text.input(), &output)?,
            };
            let per_second = megabytes as f64 / began.elapsed().as_secs_f64();
            let digest = digest(files)?;
            ensure!(digest == *first_digest.get_or_insert(digest), "the outputs differ");
            Ok(Some(Sample { per_second, cpu: None }))
        };
        table.measure(job, run).await;
    }
    Ok(table)
}

/// Returns the files of the output.
fn run_atoll(programs: &Programs, job: &str, input: &Path, output: &Path) -> Result<Vec<PathBuf>> {
    let mut command = Command::new(atoll::binary(programs.binary.as_deref())?);
    command.args(["job", "local", job, "--input"]).arg(input).arg("--output").arg(output);
    process::run(&mut command)?;
    let parts = (0..).map(|number| output.join(format!("part-{number:05}")));
    Ok(parts.take_while(|part| part.exists()).collect())
}

/// Returns the files of the output.
fn run_duckdb(
    programs: &Programs,
    query: &str,
    input: &Path,
    output: &Path,
) -> Result<Vec<PathBuf>> {
    let script = format!(
        "CREATE VIEW lines AS FROM read_csv('{}/*', columns = {{'line': 'VARCHAR'}}, \
         delim = '\t', header = false, quote = '', auto_detect = false); \
         COPY ({query}) TO '{}' (FORMAT csv, HEADER false, DELIMITER '\t')",
        input.display(),
        output.display(),
    );
    process::run(Command::new(&programs.duckdb).args(["-c", &script]))?;
    File::open(output)?.sync_all()?;
    Ok(vec![output.to_owned()])
}

/// A hash of the files' bytes, one file after the other.
fn digest(files: impl IntoIterator<Item = PathBuf>) -> Result<u64> {
    let mut hasher = DefaultHasher::new();
    for path in files {
        let mut file = BufReader::with_capacity(1 << 20, File::open(path)?);
        while let bytes @ [_, ..] = file.fill_buf()? {
            hasher.write(bytes);
            let count = bytes.len();
            file.consume(count);
        }
    }
    Ok(hasher.finish())
}
