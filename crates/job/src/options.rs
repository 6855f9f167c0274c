//! The options of a job, see [`Job::option`](crate::Job::option).
//!
//! An option is an entry of the job's files: `/NAME` and its value. So the fields of `Job` and its
//! records stay as they are, and a build that does not know an option refuses the job.

use bytes::Bytes;

use crate::JobError;

/// Begins the name of an option among the files.
pub(crate) const PREFIX: char = '/';
/// The variables that commands inherit with `clean-env`.
const BASIC_VARIABLES: [&str; 6] = ["PATH", "HOME", "LANG", "LC_*", "TZ", "TMPDIR"];

/// The parsed options of a job.
#[derive(Clone, Default, Debug)]
pub(crate) struct Options {
    pub(crate) commands: CommandOptions,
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
        let commands = &mut self.commands;
        match name {
            "env" => {
                let pair =
                    value.split_once('=').filter(|it| !it.0.is_empty() && !value.contains('\0'));
                let (name, value) = pair.ok_or("expected NAME=VALUE")?;
                commands.variables.push((name.to_owned(), value.to_owned()));
            }
            "clean-env" | "reduce-tab" if !value.is_empty() => {
                return Err("it takes no value".into());
            }
            "clean-env" => commands.inherited.push(BASIC_VARIABLES.map(str::to_owned).into()),
            "reduce-tab" => commands.always_tab = true,
            _ => return Ok(false),
        }
        Ok(true)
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
