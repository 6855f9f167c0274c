//! Word count and sort of a gigabyte of text with `atoll job local`, beside DuckDB.

use std::fs::{self, File};
use std::hash::{DefaultHasher, Hasher};
use std::io::{BufRead, BufReader, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::{Result, ensure};
use atoll_base::Rng;
use tempfile::TempDir;

use crate::comparison::{Comparison, Figures};
use crate::process;
use crate::ycsb::Zipf;

const FILES: usize = 10;
const FILE_MEGABYTES: usize = 100;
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
pub(crate) struct Text(TempDir);

impl Text {
    pub(crate) fn generate(folder: &Path) -> Result<Self> {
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

    pub(crate) fn input(&self) -> PathBuf {
        self.0.path().join("input")
    }
}

/// The rates are megabytes of input per second, until the output is synced.
pub(crate) fn measure(
    binary: Option<&Path>,
    duckdb: &Path,
    text: &Text,
) -> Result<Vec<Comparison>> {
    let timed = |work: &dyn Fn() -> Result<()>| {
        let began = Instant::now();
        work()?;
        let per_second = (FILES * FILE_MEGABYTES) as f64 / began.elapsed().as_secs_f64();
        anyhow::Ok(Figures { per_second, ..Figures::default() })
    };
    let compare = |(job, query)| {
        let folder = tempfile::tempdir_in(text.0.path())?;
        let [our_output, their_output] = ["atoll", "duckdb"].map(|it| folder.path().join(it));
        let ours = timed(&|| {
            let mut command = Command::new(crate::atoll::binary(binary)?);
            command.args(["job", "local", job, "--input"]).arg(text.input());
            process::run(command.arg("--output").arg(&our_output))
        })?;
        let (input, output) = (text.input(), their_output.display());
        let input = input.display();
        let script = format!(
            "CREATE VIEW lines AS FROM read_csv('{input}/*', columns = {{'line': 'VARCHAR'}}, \
             delim = '\t', header = false, quote = '', auto_detect = false); \
             COPY ({query}) TO '{output}' (FORMAT csv, HEADER false, DELIMITER '\t')"
        );
        let theirs = timed(&|| {
            process::run(Command::new(duckdb).args(["-c", &script]))?;
            Ok(File::open(&their_output)?.sync_all()?)
        })?;
        let parts = (0..).map(|it| our_output.join(format!("part-{it:05}")));
        let is_same = digest(parts.take_while(|it| it.exists()))? == digest([their_output])?;
        ensure!(is_same, "{job}: the outputs differ");
        Ok(Comparison { load: format!("{job}, MB"), peer: "DuckDB", ours, theirs })
    };
    JOBS.into_iter().map(compare).collect()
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
