//! The options of a job, see [`Job::option`](crate::Job::option).
//!
//! An option is an entry of the job's files: `/NAME` and its value. So the fields of `Job` and its
//! records stay as they are, and a build that does not know an option refuses the job.

use std::path::Path;
use std::sync::Arc;

use atoll_fs::objects::ObjectStore;
use atoll_text::Charset;
use atoll_text::record::{FileFormat, Quotes, Spaces};
use bytes::Bytes;

use crate::JobError;
use crate::job::PREFIX;

/// The variables that commands inherit with `clean-env`.
const BASIC_VARIABLES: [&str; 6] = ["PATH", "HOME", "LANG", "LC_*", "TZ", "TMPDIR"];

/// The parsed options of a job.
#[derive(Clone, Default, Debug)]
pub(crate) struct Options {
    pub(crate) input: InputOptions,
    pub(crate) commands: CommandOptions,
}

/// How files are read.
#[derive(Clone, Default, Debug)]
pub(crate) struct InputOptions {
    pub(crate) charset: Charset,
    pub(crate) format: Option<FileFormat>,
    /// Names of fields: none, one for all inputs, or one for each.
    pub(crate) keys: Vec<String>,
    pub(crate) values: Vec<String>,
    pub(crate) quotes: Option<Quotes>,
    pub(crate) spaces: Option<Spaces>,
    /// The sign before the decimals of values, and the one between their thousands.
    pub(crate) decimal: Option<[u8; 2]>,
    /// Whether the functions are of no use with keys alone.
    pub(crate) needs_values: bool,
    /// Whether the values are added up, so that a missing one counts as 0.
    pub(crate) is_summed: bool,
    /// What backslashes mean in the lines of the job.
    pub(crate) backslashes: Backslashes,
    /// Whether the job goes on with input that it seems to misread.
    pub(crate) is_taken_as_is: bool,
    /// Whether several lines of an output keyspace may have one key.
    pub(crate) last_wins: bool,
    /// Serves `s3://`.
    pub(crate) store: Option<Arc<dyn ObjectStore>>,
}

/// What backslashes mean in the lines that become an output keyspace.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) enum Backslashes {
    /// They stand for themselves.
    Plain,
    /// They begin escapes, in all inputs. Builds before cluster format 7 know only this.
    #[default]
    Escapes,
    /// They begin escapes, so those of the plain files among the inputs are doubled.
    DoubledInFiles,
}

/// How commands run.
#[derive(Clone, Default, Debug)]
pub(crate) struct CommandOptions {
    /// Variables to set.
    pub(crate) variables: Vec<(String, String)>,
    /// A variable of this process is inherited if each list has its name.
    pub(crate) inherited: Vec<Vec<String>>,
    /// Whether a tab follows a key without a value.
    pub(crate) always_tab: bool,
}

impl Options {
    pub(crate) fn of(files: &[(String, Bytes)]) -> Result<Self, JobError> {
        let mut options = Self::default();
        for (name, value) in files {
            let Some(name) = name.strip_prefix(PREFIX) else { continue };
            let value = String::from_utf8_lossy(value);
            let refuse = |why| JobError::Refused(format!("option {name} {value:.60?}: {why}"));
            if !options.set(name, &value).map_err(refuse)? {
                return Err(JobError::Refused(format!(
                    "the file /{name} is not below the job's folder, and there is no option {name}"
                )));
            }
        }
        Ok(options)
    }

    /// False if there is no such option.
    fn set(&mut self, name: &str, value: &str) -> Result<bool, String> {
        let Self { input, commands } = self;
        match name {
            "key" => input.keys.push(value.to_owned()),
            "value" => input.values.push(value.to_owned()),
            "decimal" => {
                input.decimal = Some(either(value, [("point", *b".,"), ("comma", *b",.")])?)
            }
            "encoding" => input.charset = value.parse()?,
            "format" => {
                let format = FileFormat::of(Path::new(&format!("input.{value}")));
                input.format = Some(format.ok_or("expected jsonl, csv or tsv")?);
            }
            "quotes" => {
                let choices = [
                    ("csv", Quotes::Csv),
                    ("text", Quotes::Text),
                    ("backslash", Quotes::Backslash),
                    ("database", Quotes::Database),
                ];
                input.quotes = Some(either(value, choices)?)
            }
            "spaces" => {
                input.spaces =
                    Some(either(value, [("keep", Spaces::Keep), ("trim", Spaces::Trim)])?)
            }
            "env" => {
                let pair =
                    value.split_once('=').filter(|it| !it.0.is_empty() && !value.contains('\0'));
                let (name, value) = pair.ok_or("expected NAME=VALUE")?;
                commands.variables.push((name.to_owned(), value.to_owned()));
            }
            "clean-env" | "reduce-tab" | "escapes" | "plain" | "as-is" | "last-wins"
                if !value.is_empty() =>
            {
                return Err("it takes no value".into());
            }
            "clean-env" => commands.inherited.push(BASIC_VARIABLES.map(str::to_owned).into()),
            "reduce-tab" => commands.always_tab = true,
            "as-is" => input.is_taken_as_is = true,
            "last-wins" => input.last_wins = true,
            // The client that submits a job sets `plain`, unless the job has `escapes`.
            "escapes" => {}
            "plain" => input.backslashes = Backslashes::Plain,
            _ => return Ok(false),
        }
        Ok(true)
    }
}

fn either<T: Copy, const N: usize>(value: &str, choices: [(&str, T); N]) -> Result<T, String> {
    let found = choices.iter().find(|(name, _)| *name == value).map(|(_, choice)| *choice);
    found.ok_or_else(|| format!("expected {}", choices.map(|(name, _)| name).join(" or ")))
}

impl InputOptions {
    /// The store that has `url`.
    pub(crate) fn store(&self, url: &str) -> Result<&dyn ObjectStore, JobError> {
        let missing = || JobError::Refused(format!("{url} needs Functions::with_object_store"));
        self.store.as_deref().ok_or_else(missing)
    }

    /// True if files are read as records, not as lines.
    pub(crate) fn has_records(&self) -> bool {
        self.format.is_some() || !self.keys.is_empty() || !self.values.is_empty()
    }

    /// True if the functions get the bytes of files, unless these are named `.gz` or `.zst`.
    pub(crate) fn is_raw(&self) -> bool {
        self.charset == Charset::Bytes && !self.has_records()
    }

    /// Checks the options against the job's number of inputs.
    pub(crate) fn check(&self, inputs: usize) -> Result<(), String> {
        let is_for_records =
            self.quotes.is_some() || self.spaces.is_some() || self.decimal.is_some();
        if is_for_records && !self.has_records() {
            return Err(
                "--quotes, --spaces and --decimal need --key, --value or --format".to_owned()
            );
        }
        let counts = [("key", self.keys.len()), ("value", self.values.len())];
        match counts.into_iter().find(|(_, count)| *count > 1 && *count != inputs) {
            Some((name, count)) => Err(format!(
                "--{name} is given {count} times for {inputs} inputs: give one, or one for each"
            )),
            None => Ok(()),
        }
    }
}

impl CommandOptions {
    /// A final `*` in a list stands for any end of a name.
    pub(crate) fn inherits(&self, variable: &str) -> bool {
        let matches = |name: &String| match name.strip_suffix('*') {
            Some(start) => variable.starts_with(start),
            None => variable == name,
        };
        self.inherited.iter().all(|names| names.iter().any(matches))
    }
}
