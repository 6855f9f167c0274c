//! The specification of a job.

use std::fmt;
use std::path::PathBuf;

use bytes::Bytes;

/// The most parts that a job may have, and the most map tasks.
pub const TASKS_MAX: usize = 10_000;

/// The prefix that marks an input or output as a keyspace: `keyspace:orders`.
pub const KEYSPACE_INPUT: &str = "keyspace:";

/// The prefix of an input or output in an object store.
const URL_PREFIX: &str = "s3://";

/// The functions of a job by name.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Work {
    /// A built-in job, for example `wordcount`.
    BuiltIn(String),
    /// Commands, or names of built-in functions. Without a reduce function the map functions write
    /// the output.
    Programs {
        /// Reads lines, prints pairs.
        map: String,
        /// Reads pairs sorted by key, prints lines.
        reduce: Option<String>,
    },
}

/// A job: functions, input, output.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Job {
    /// The functions to run.
    pub work: Work,
    /// Files, folders and patterns, also at `s3://BUCKET/`.
    pub inputs: Vec<String>,
    /// The folder for the parts. It must be missing or empty. Or `keyspace:NAME`, a new one.
    pub output: Option<String>,
    /// The base of relative paths.
    pub folder: PathBuf,
    /// The number of parts; by default derived from the size of the data.
    pub parts: Option<u32>,
    /// One map task per file.
    pub whole_files: bool,
    /// Maximum number of failing records that a map task may skip.
    pub skip_bad: u32,
    /// A command that shrinks the sorted pairs of each map task: it reads and prints pairs.
    pub combine: Option<String>,
    /// How many tab-separated fields of a line are its key.
    pub key_fields: u32,
    /// Keys with this many equal leading fields go to the same part.
    pub part_fields: Option<u32>,
    /// Local files that the programs need, by their relative names; and the entries of
    /// [`Job::option`].
    pub files: Vec<(String, Bytes)>,
}

/// The functions, as on the command line.
impl fmt::Display for Job {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.work {
            Work::BuiltIn(name) => f.write_str(name),
            Work::Programs { map, reduce: None } => write!(f, "--map {map}"),
            Work::Programs { map, reduce: Some(reduce) } => {
                write!(f, "--map {map} --reduce {reduce}")
            }
        }
    }
}

impl Job {
    /// A built-in job. Relative paths start from the current folder of the process.
    #[must_use]
    pub fn new(name: &str) -> Self {
        Self::of(Work::BuiltIn(name.to_owned()))
    }

    /// A job that runs the given commands.
    #[must_use]
    pub fn programs(map: &str, reduce: Option<&str>) -> Self {
        Self::of(Work::Programs { map: map.to_owned(), reduce: reduce.map(str::to_owned) })
    }

    fn of(work: Work) -> Self {
        Self {
            work,
            inputs: Vec::new(),
            output: None,
            folder: PathBuf::new(),
            parts: None,
            whole_files: false,
            skip_bad: 0,
            combine: None,
            key_fields: 1,
            part_fields: None,
            files: Vec::new(),
        }
    }

    /// Adds an input: a file, a folder, or a pattern.
    #[must_use]
    pub fn input(mut self, input: impl Into<String>) -> Self {
        self.inputs.push(input.into());
        self
    }

    /// Sets the output: a folder, `s3://BUCKET/FOLDER`, or `keyspace:NAME`.
    #[must_use]
    pub fn output(mut self, output: impl Into<String>) -> Self {
        self.output = Some(output.into());
        self
    }

    /// Sets the folder that relative paths start from.
    #[must_use]
    pub fn folder(mut self, folder: impl Into<PathBuf>) -> Self {
        self.folder = folder.into();
        self
    }

    /// Sets the number of parts.
    #[must_use]
    pub fn parts(mut self, parts: u32) -> Self {
        self.parts = Some(parts);
        self
    }

    /// Gives every file a map task of its own, whatever its size.
    #[must_use]
    pub fn whole_files(mut self) -> Self {
        self.whole_files = true;
        self
    }

    /// Lets each map task skip up to `records` records on which its function fails.
    #[must_use]
    pub fn skip_bad(mut self, records: u32) -> Self {
        self.skip_bad = records;
        self
    }

    /// Adds an option. Names and values are those of the flags of `atoll job run`: `key`,
    /// `value`, `format`, `encoding`, `quotes`, `spaces`, `decimal`, `env`; and `clean-env`,
    /// `reduce-tab` and `escapes`, whose value is empty. `Job::functions` checks them.
    #[must_use]
    pub fn option(mut self, name: &str, value: &str) -> Self {
        self.files.push((format!("{}{name}", PREFIX), value.to_owned().into()));
        self
    }

    /// Removes the option `name`.
    #[doc(hidden)]
    #[must_use]
    pub fn without_option(mut self, name: &str) -> Self {
        self.files.retain(|(file, _)| file.strip_prefix(PREFIX) != Some(name));
        self
    }

    /// True if it has the option `name` with this value.
    #[must_use]
    pub fn has_option(&self, name: &str, value: &str) -> bool {
        let mut files = self.files.iter();
        files.any(|it| it.0.strip_prefix(PREFIX) == Some(name) && it.1 == value.as_bytes())
    }

    /// The inputs that are keyspaces: number of the input, name of the keyspace.
    pub fn keyspace_inputs(&self) -> impl Iterator<Item = (u32, &str)> {
        let names = (0..).zip(&self.inputs);
        names.filter_map(|(number, input)| Some((number, input.strip_prefix(KEYSPACE_INPUT)?)))
    }

    /// The output folder, if the output is one.
    #[must_use]
    pub fn output_path(&self) -> Option<PathBuf> {
        let is_folder = self.output_keyspace().or(self.output_url()).is_none();
        Some(self.folder.join(self.output.as_ref().filter(|_| is_folder)?))
    }

    /// The output, if it is in an object store.
    #[must_use]
    pub fn output_url(&self) -> Option<&str> {
        self.output.as_deref().filter(|output| output.starts_with(URL_PREFIX))
    }

    /// The inputs and the output that are in an object store.
    pub fn urls(&self) -> impl Iterator<Item = &str> {
        let all = self.inputs.iter().chain(&self.output).map(String::as_str);
        all.filter(|name| name.starts_with(URL_PREFIX))
    }

    /// The name of the output keyspace, if the output is one.
    #[must_use]
    pub fn output_keyspace(&self) -> Option<&str> {
        self.output.as_ref()?.strip_prefix(KEYSPACE_INPUT)
    }
}

/// Begins the name of an option among the files.
pub(crate) const PREFIX: char = '/';
