//! The specification of a job.

use std::fmt;
use std::path::PathBuf;

use bytes::Bytes;

use crate::JobError;
use crate::function::Functions;
use crate::input::{Content, InputFile, Split, SplitSize, expand, split_with};
use crate::options::{self, Options};
use crate::shipped::is_below;

/// The most parts that a job may have, and the most map tasks.
pub const TASKS_MAX: usize = 10_000;

/// The prefix that marks an input or output as a keyspace: `keyspace:orders`.
pub const KEYSPACE_INPUT: &str = "keyspace:";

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
    /// Files, folders and patterns.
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

    /// Sets the output: a folder, or `keyspace:NAME`.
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
    /// `value`, `format`, `encoding`, `quotes`, `spaces`, `decimal`, `env`; and `clean-env` and
    /// `reduce-tab`, whose value is empty. [`Job::functions`] checks them.
    #[must_use]
    pub fn option(mut self, name: &str, value: &str) -> Self {
        self.files.push((format!("{}{name}", options::PREFIX), value.to_owned().into()));
        self
    }

    /// True if it has options, which need cluster format 3.
    #[must_use]
    pub fn has_options(&self) -> bool {
        self.files.iter().any(|(name, _)| name.starts_with(options::PREFIX))
    }

    /// Checks the job and prepares its functions.
    ///
    /// # Errors
    /// [`JobError::Refused`] if the job is invalid.
    pub fn functions(&self) -> Result<Functions, JobError> {
        let functions = match &self.work {
            Work::BuiltIn(name) => Functions::built_in(name)?,
            Work::Programs { map, reduce } => {
                Functions::programs(map, reduce.as_deref(), &self.files)?
            }
        };
        let functions = functions.with(self.key_fields, self.combine.as_deref(), &self.files)?;
        let functions = functions.with_options(Options::of(&self.files)?);
        functions.input.check(self.inputs.len()).map_err(JobError::Refused)?;
        let has_files = self.keyspace_inputs().count() < self.inputs.len();
        if functions.input.has_records() && !has_files {
            return Err(JobError::Refused("--key, --value and --format need input files".into()));
        }
        let (key, part) = (self.key_fields, self.part_fields.unwrap_or(self.key_fields));
        if !(1..=key).contains(&part) {
            let refused = format!("{part} part fields; allowed are 1 to {key}, the key fields");
            return Err(JobError::Refused(refused));
        }
        let names = self.files.iter().map(|(name, _)| name);
        let mut names = names.filter(|name| !name.starts_with(options::PREFIX));
        if let Some(name) = names.find(|name| !is_below(name)) {
            return Err(JobError::Refused(format!(
                "the file {name} is not below the job's folder"
            )));
        }
        if let Some(needed) = functions.inputs().filter(|needed| *needed != self.inputs.len()) {
            let given = self.inputs.len();
            let refused = format!("the function needs {needed} inputs, {given} are given");
            return Err(JobError::Refused(refused));
        }
        if let Some(parts) = self.parts {
            let limit = if functions.needs_one_part() { 1 } else { TASKS_MAX };
            if parts == 0 || parts as usize > limit {
                return Err(JobError::Refused(format!("{parts} parts; allowed are 1 to {limit}")));
            }
        }
        Ok(functions)
    }

    /// The inputs that are keyspaces: number of the input, name of the keyspace.
    pub fn keyspace_inputs(&self) -> impl Iterator<Item = (u32, &str)> {
        let names = (0..).zip(&self.inputs);
        names.filter_map(|(number, input)| Some((number, input.strip_prefix(KEYSPACE_INPUT)?)))
    }

    /// The files that the inputs name.
    ///
    /// # Errors
    /// [`JobError::Refused`] if there is no input, or one names no file.
    pub fn input_files(&self) -> Result<Vec<InputFile>, JobError> {
        if self.inputs.is_empty() {
            return Err(JobError::Refused("no input is given".into()));
        }
        expand(&self.folder, &self.inputs)
    }

    /// Returns the split size for this number of slots.
    #[must_use]
    pub fn split_size(&self, slots: u32) -> SplitSize {
        if self.whole_files { SplitSize::File } else { SplitSize::Slots(slots) }
    }

    /// Cuts the input files into splits. A file that has to be converted stays whole.
    #[must_use]
    pub fn splits(&self, files: &[InputFile], size: SplitSize) -> Vec<Split> {
        let options = Options::of(&self.files).unwrap_or_default().input;
        split_with(files, size, |file| {
            options.has_records() || Content::is_whole(&self.folder, file, &options)
        })
    }

    /// The first file whose content must be converted although its name does not end with `.gz` or
    /// `.zst`. Builds before cluster format 3 would read it as plain text.
    #[must_use]
    pub fn converted_by_content<'f>(&self, files: &'f [InputFile]) -> Option<&'f InputFile> {
        let options = Options::of(&self.files).unwrap_or_default().input;
        let mut others = files.iter().filter(|file| !file.is_always_decompressed());
        others.find(|file| Content::is_whole(&self.folder, file, &options))
    }

    /// The output folder, if the output is one.
    #[must_use]
    pub fn output_path(&self) -> Option<PathBuf> {
        let output = self.output.as_ref().filter(|_| self.output_keyspace().is_none())?;
        Some(self.folder.join(output))
    }

    /// The name of the output keyspace, if the output is one.
    #[must_use]
    pub fn output_keyspace(&self) -> Option<&str> {
        self.output.as_ref()?.strip_prefix(KEYSPACE_INPUT)
    }
}
