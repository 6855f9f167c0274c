//! The flags that define a job, and its printed summary.

use std::collections::BTreeMap;
use std::time::Instant;

use atoll_job::{Functions, InputWarnings, Job, JobError, KEYSPACE_INPUT, PartSummary, part_name};
use clap::Args;
use clap::builder::NonEmptyStringValueParser as NonEmpty;
use indicatif::HumanBytes;

use crate::exit::Problem;
use crate::output::note;

/// Functions, inputs and output of a job.
#[derive(Args, Clone, Debug)]
pub(super) struct WorkArgs {
    /// Built-in job: wordcount, index, grep:REGEX, sort, sum, count, distinct, top:N or join
    #[arg(value_name = "NAME", required_unless_present = "map", conflicts_with = "map")]
    name: Option<String>,
    /// Mapper: a command that reads lines and prints `key TAB value`, or one of FILE.wasm, words,
    /// lines, pairs
    #[arg(long, value_name = "COMMAND", value_parser = NonEmpty::new())]
    map: Option<String>,
    /// Reducer: a command that reads the map output sorted by key, or one of FILE.wasm, sum, count,
    /// distinct, top:N [default: none, map only]
    #[arg(long, value_name = "COMMAND", value_parser = NonEmpty::new(), requires = "map")]
    reduce: Option<String>,
    /// Combiner: a command that reads the sorted pairs of one map task and prints fewer pairs
    #[arg(long, value_name = "COMMAND", value_parser = NonEmpty::new(), requires = "reduce")]
    combine: Option<String>,
    /// File or folder that the commands need and do not name, such as a module; may be repeated
    #[arg(long = "file", value_name = "PATH", requires = "map")]
    files: Vec<String>,
    /// Variable for the commands; NAME alone passes its value here; may be repeated
    #[arg(long, value_name = "NAME=VALUE", requires = "map")]
    env: Vec<String>,
    /// Let commands inherit only PATH, HOME, LANG, LC_*, TZ and TMPDIR
    #[arg(long, requires = "map")]
    clean_env: bool,
    /// Give reducer and combiner a tab also after a key without a value, as Hadoop does
    #[arg(long, requires = "reduce")]
    reduce_tab: bool,
    /// Number of tab-separated fields that make up the key
    #[arg(long, value_name = "N", default_value_t = 1)]
    key_fields: u32,
    /// Partition by the first N key fields only (secondary sort)
    #[arg(long, value_name = "N")]
    part_fields: Option<u32>,
    /// Input file, folder, glob pattern, the same at s3://BUCKET/, or keyspace:NAME; may be repeated
    #[arg(long = "input", value_name = "PATH", required = true, num_args = 1.., value_parser = NonEmpty::new())]
    inputs: Vec<String>,
    #[command(flatten)]
    records: RecordArgs,
    /// New or empty output folder, s3://BUCKET/FOLDER, or keyspace:NAME for a new keyspace
    /// [default: standard output]
    #[arg(long, value_name = "PATH")]
    output: Option<String>,
    /// Store \t, \n, \r and \\ in an output keyspace as the bytes that they stand for, also if the
    /// input is plain files
    #[arg(long)]
    escapes: bool,
    /// Keep the last of several lines of one key in an output keyspace, instead of failing
    #[arg(long, requires = "output")]
    last_wins: bool,
    /// Go on with input that seems to be misread, such as a table read as lines, or null keys in a join
    #[arg(long)]
    as_is: bool,
    /// Maximum number of output files of a reduce function [default: based on the data size]
    #[arg(long, value_name = "N")]
    parts: Option<u32>,
    /// Run one map task per input file
    #[arg(long)]
    whole: bool,
    /// Maximum number of failing records that a map task may skip; they are listed in _SUCCESS in
    /// the output folder
    #[arg(long, value_name = "N", default_value_t = 0)]
    skip_bad: u32,
}

/// How input files are read.
#[derive(Args, Clone, Debug)]
struct RecordArgs {
    /// Read CSV, TSV or JSON, with the key in this column or field; once, or once for each input
    #[arg(long, value_name = "NAME")]
    key: Vec<String>,
    /// Column or field with the value; once, or once for each input [default: value for sum and
    /// join, otherwise none]
    #[arg(long, value_name = "NAME")]
    value: Vec<String>,
    /// Read records in this format [default with --key or --value: detect]
    #[arg(long, value_parser = ["jsonl", "json", "csv", "tsv"])]
    format: Option<String>,
    /// Character encoding, for example windows-1252; bytes reads files unchanged, unless they are
    /// named .gz or .zst [default: UTF-8, or as a byte order mark says]
    #[arg(long, value_name = "NAME")]
    encoding: Option<String>,
    /// Handling of quotes in CSV and TSV values [default: detect]
    #[arg(long, value_parser = ["csv", "text", "backslash", "database"])]
    quotes: Option<String>,
    /// Handling of spaces around CSV and TSV values [default: keep in values, reject in keys]
    #[arg(long, value_parser = ["keep", "trim"])]
    spaces: Option<String>,
    /// Sign before the decimals of values; the other one, a space or an apostrophe may separate
    /// thousands
    #[arg(long, value_parser = ["point", "comma"])]
    decimal: Option<String>,
}

impl RecordArgs {
    fn add_to(&self, mut job: Job) -> Job {
        for (name, values) in [
            ("key", &self.key[..]),
            ("value", &self.value[..]),
            ("format", self.format.as_slice()),
            ("encoding", self.encoding.as_slice()),
            ("quotes", self.quotes.as_slice()),
            ("spaces", self.spaces.as_slice()),
            ("decimal", self.decimal.as_slice()),
        ] {
            job = values.iter().fold(job, |job, value| job.option(name, value));
        }
        job
    }
}

impl WorkArgs {
    /// The job, with paths relative to the current folder, and the warnings that were printed.
    pub(super) fn job(self) -> Result<(Job, Vec<String>), Problem> {
        let folder = std::env::current_dir()
            .map_err(|error| Problem::local("look-up of the current folder", &error))?;
        let mut job = match (&self.name, &self.map) {
            (Some(name), _) => Job::new(name),
            (None, Some(map)) => Job::programs(map, self.reduce.as_deref()),
            (None, None) => return Err(Problem::usage("a job needs a name or --map")),
        };
        job = self.records.add_to(job.folder(folder));
        job.combine = self.combine;
        // A conflict with the name makes clap overlook that --map is required.
        let has_lists = !self.files.is_empty() || !self.env.is_empty();
        if self.name.is_some() && (has_lists || self.clean_env || self.reduce_tab) {
            return Err(Problem::usage("--file, --env, --clean-env and --reduce-tab need --map"));
        }
        job.inputs = self.inputs;
        job.output = self.output;
        job.parts = self.parts;
        job.whole_files = self.whole;
        job.skip_bad = self.skip_bad;
        job.key_fields = self.key_fields;
        job.part_fields = self.part_fields;
        for variable in self.env {
            let pair = match std::env::var(&variable) {
                _ if variable.contains('=') => variable,
                Ok(value) => format!("{variable}={value}"),
                Err(error) => return Err(Problem::usage(format!("--env {variable}: {error}"))),
            };
            job = job.option("env", &pair);
        }
        for (name, is_on) in [
            ("clean-env", self.clean_env),
            ("reduce-tab", self.reduce_tab),
            ("escapes", self.escapes),
            ("last-wins", self.last_wins),
            ("as-is", self.as_is),
        ] {
            job = if is_on { job.option(name, "") } else { job };
        }
        let job =
            self.files.iter().try_fold(job, |job, path| job.with_file(path)).map_err(problem)?;
        let job = job.with_named_files().map_err(problem)?;
        if job.parts.is_some() && job.functions().is_ok_and(|functions| functions.is_map_only()) {
            note!("--parts has no effect without a reduce function: each map task writes a part");
        }
        // The job itself reports what is wrong with its functions.
        let functions = functions(&job).ok();
        functions.iter().try_for_each(|it| it.check_input(&job)).map_err(problem)?;
        let warnings = functions.map(|it| it.warnings(&job)).unwrap_or_default();
        warnings.iter().for_each(|warning| note!("warning: {warning}"));
        Ok((job, warnings))
    }
}

/// Prints the warnings in the logs of tasks, except those that are `printed` already.
pub(super) fn print_warnings<'a>(log: impl Iterator<Item = &'a str>, printed: &[String]) {
    for (_, text) in InputWarnings::of_log(log).iter() {
        if !printed.iter().any(|it| it == text) {
            note!("warning: {text}");
        }
    }
}

/// Prints the other lines of a log: what commands wrote to standard error.
pub(super) fn print_log<'a>(log: impl Iterator<Item = &'a str>) {
    let is_warning = |line: &str| InputWarnings::of_log([line]).iter().next().is_some();
    log.filter(|line| !is_warning(line)).for_each(|line| note!("{line}"));
}

/// The functions of a job, with access to `s3://`.
pub(super) fn functions(job: &Job) -> Result<Functions, JobError> {
    Ok(job.functions()?.with_object_store(atoll_s3::store()))
}

/// Converts a job error, which decides the exit code.
pub(super) fn problem(error: JobError) -> Problem {
    match error {
        JobError::Refused(_) => Problem::Usage(error.to_string()),
        _ => Problem::Local(error.to_string()),
    }
}

/// Statistics of a finished job.
pub(super) struct Summary {
    pub(super) maps: usize,
    pub(super) reduces: usize,
    pub(super) input_bytes: u64,
    pub(super) output: Option<String>,
    pub(super) parts: Vec<PartSummary>,
    /// Bad records that were skipped.
    pub(super) skipped: Vec<String>,
    /// Totals of programs' counters.
    pub(super) counters: BTreeMap<String, i64>,
}

impl Summary {
    /// Prints the summary to standard error.
    pub(super) fn print(&self, since: Instant) {
        let Self { maps, reduces, .. } = self;
        // The size of keyspaces is not known.
        let input = match self.input_bytes {
            0 => "done".to_owned(),
            bytes => HumanBytes(bytes).to_string(),
        };
        let took = since.elapsed().as_secs_f64();
        let lines: u64 = self.parts.iter().map(|part| part.lines).sum();
        let output = match (&self.output, &self.parts[..]) {
            (None, _) => format!("{lines} lines"),
            (Some(name), _) if name.starts_with(KEYSPACE_INPUT) => format!("{name}: {lines} lines"),
            (Some(folder), [_]) => {
                format!("{}/{}: {lines} lines", folder.trim_end_matches('/'), part_name(0))
            }
            (Some(folder), parts) => format!("{folder}: {} parts, {lines} lines", parts.len()),
        };
        note!("map {maps}/{maps}  reduce {reduces}/{reduces}  {input} in {took:.1} s  {output}");
        for record in &self.skipped {
            note!("skipped a {record}");
        }
        for (name, total) in &self.counters {
            note!("{name}\t{total}");
        }
    }
}
