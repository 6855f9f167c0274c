//! Checks a job, and finds and splits its input.

use super::function::Functions;
use super::input::{Content, SplitSize, expand_with, split_with};
use super::options::{Backslashes, InputOptions, Options};
use super::shipped::is_below;
use crate::JobError;
use crate::job::{Job, PREFIX, TASKS_MAX, Work};
use crate::split::{InputFile, Split};

impl Job {
    /// Checks the job and prepares its functions.
    ///
    /// # Errors
    /// [`JobError::Refused`] if the job is invalid.
    pub fn functions(&self) -> Result<Functions, JobError> {
        for place in self.inputs.iter().chain(&self.output) {
            atoll_base::secret::check(place).map_err(|it| JobError::Refused(it.message))?;
        }
        let functions = match &self.work {
            Work::BuiltIn(name) => Functions::built_in(name)?,
            Work::Programs { map, reduce } => {
                Functions::programs(map, reduce.as_deref(), &self.files)?
            }
        };
        let functions = functions.with(self.key_fields, self.combine.as_deref(), &self.files)?;
        let mut functions = functions.with_options(Options::of(&self.files)?);
        functions.input.backslashes = self.backslashes(&functions.input);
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
        let mut names = names.filter(|name| !name.starts_with(PREFIX));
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

    /// Keyspaces and records are read as escaped lines, and with the option `plain` files as they are.
    fn backslashes(&self, input: &InputOptions) -> Backslashes {
        if input.backslashes == Backslashes::Escapes || input.has_records() {
            return Backslashes::Escapes;
        }
        match self.keyspace_inputs().next() {
            Some(_) => Backslashes::DoubledInFiles,
            None => Backslashes::Plain,
        }
    }

    /// The files that the inputs name.
    ///
    /// # Errors
    /// [`JobError::Refused`] if there is no input, or one names no file.
    pub fn input_files(&self) -> Result<Vec<InputFile>, JobError> {
        self.find_files(&InputOptions::default())
    }

    fn find_files(&self, options: &InputOptions) -> Result<Vec<InputFile>, JobError> {
        if self.inputs.is_empty() {
            return Err(JobError::Refused("no input is given".into()));
        }
        expand_with(&self.folder, &self.inputs, options)
    }

    /// Returns the split size for this number of slots.
    #[must_use]
    pub fn split_size(&self, slots: u32) -> SplitSize {
        if self.whole_files { SplitSize::File } else { SplitSize::Slots(slots) }
    }

    /// Cuts the input files into splits. A file that has to be converted stays whole.
    #[must_use]
    pub fn splits(&self, files: &[InputFile], size: SplitSize) -> Vec<Split> {
        self.split_files(files, size, &Options::of(&self.files).unwrap_or_default().input)
    }

    fn split_files(
        &self,
        files: &[InputFile],
        size: SplitSize,
        options: &InputOptions,
    ) -> Vec<Split> {
        split_with(files, size, |file| {
            options.has_records() || Content::is_whole(&self.folder, file, options)
        })
    }
}

impl Functions {
    /// As [`Job::input_files`], with the objects of [`Functions::with_object_store`].
    ///
    /// # Errors
    /// As [`Job::input_files`]; [`JobError::Io`] if objects can't be listed.
    pub fn input_files(&self, job: &Job) -> Result<Vec<InputFile>, JobError> {
        job.find_files(&self.input)
    }

    /// As [`Job::splits`], also for objects.
    #[must_use]
    pub fn splits(&self, job: &Job, files: &[InputFile], size: SplitSize) -> Vec<Split> {
        job.split_files(files, size, &self.input)
    }
}
