//! Notices input that is probably not read as its user expects.
//!
//! The first files are looked at before the job is submitted. Map tasks do the same for all files,
//! and report through [`Progress`](super::Progress).

use std::io::Read as _;

use super::decimal::Decimal;
use super::function::{Functions, Map};
use super::input::{Content, InputFile};
use super::input_warnings::InputWarnings;
use super::options::InputOptions;
use crate::{Job, JobError};

/// Files of each input, and bytes and lines of each file, that are looked at.
const FILES: usize = 4;
const BYTES: u64 = 64 << 10;
const LINES: usize = 20;

impl Job {
    /// What the user should know before the job runs. If a table would be read as plain lines, the
    /// job fails unless it has the option `as-is`. Looks at the start of the first files of each
    /// input; running reports any errors.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        self.functions().map(|functions| functions.warnings(self)).unwrap_or_default()
    }
}

impl Functions {
    /// As [`Job::warnings`], also for objects.
    #[must_use]
    pub fn warnings(&self, job: &Job) -> Vec<String> {
        self.first_warnings(job).into_iter().map(|(_, text)| text).collect()
    }

    /// Fails as the tasks would for the first files, but before the job is submitted.
    ///
    /// # Errors
    /// [`JobError::Refused`] if the job seems to misread its input, and lacks the option `as-is`.
    pub fn check_input(&self, job: &Job) -> Result<(), JobError> {
        let first = self.first_warnings(job).into_iter().find(|(is_misread, _)| *is_misread);
        first.map_or(Ok(()), |(_, text)| {
            self.input.allow_misreading(&text).map_err(JobError::Refused)
        })
    }

    /// Each text comes with whether the file seems to be misread.
    fn first_warnings(&self, job: &Job) -> Vec<(bool, String)> {
        let Ok(files) = self.input_files(job) else { return Vec::new() };
        let warnings = |file: &InputFile| {
            let mut all = InputWarnings::default();
            let content = Content::open(&job.folder, file, &self.input).ok()?;
            let mut is_misread = false;
            if let Content::Records(mut records) = content {
                // Reading adds the notes on the first records.
                let _ = std::io::copy(&mut records.by_ref().take(BYTES), &mut std::io::sink());
                records.add_warnings(&mut all);
            } else {
                let mut start = Vec::new();
                content.into_reader(file.len).ok()?.take(BYTES).read_to_end(&mut start).ok()?;
                let (topic, text) = self.misreading(file, &start)?;
                all.add(topic, &text);
                is_misread = true;
            }
            let texts = Vec::from_iter(all.iter().map(|(_, text)| (is_misread, text.to_owned())));
            Some(texts).filter(|texts| !texts.is_empty())
        };
        let inputs = files.chunk_by(|a, b| a.input == b.input).take(FILES);
        inputs.filter_map(|files| files.iter().take(FILES).find_map(warnings)).flatten().collect()
    }

    /// Checks a file that is read as lines and begins with these bytes.
    pub(super) fn check_lines(&self, file: &InputFile, start: &[u8]) -> Result<(), JobError> {
        let Some((_, text)) = self.misreading(file, start) else { return Ok(()) };
        self.input.allow_misreading(&text).map_err(JobError::Function)
    }

    fn misreading(&self, file: &InputFile, start: &[u8]) -> Option<(&'static str, String)> {
        let (topic, text) = about(start.get(..BYTES as usize).unwrap_or(start), self)?;
        Some((topic, format!("{} {text}", file.name)))
    }
}

impl InputOptions {
    /// Fails with this reason for doubt, unless the user has chosen to go on.
    pub(crate) fn allow_misreading(&self, why: &str) -> Result<(), String> {
        if self.is_taken_as_is { Ok(()) } else { Err(format!("{why}; --as-is goes on anyway")) }
    }
}

/// The topic and the text of a warning.
fn about(start: &[u8], functions: &Functions) -> Option<(&'static str, String)> {
    let is_utf8 = !std::str::from_utf8(start).is_err_and(|error| error.error_len().is_some());
    if !is_utf8 && start.contains(&0) && !functions.input.is_raw() {
        let remedy = "convert it to text, or give --encoding bytes if that is intended";
        return Some(("binary", format!("seems to be binary, and is read as lines: {remedy}")));
    }
    if !start.contains(&b'\n') && start.trim_ascii().contains(&b'\r') && !functions.input.is_raw() {
        let text = "ends its lines with CR alone, and is read as one line: use LF or CR LF";
        return Some(("line ends", text.to_owned()));
    }
    if !matches!(functions.map, Map::Pairs | Map::Tagged) {
        return None;
    }
    let text = String::from_utf8_lossy(start);
    let lines: Vec<&str> = text.lines().filter(|it| !it.trim().is_empty()).take(LINES).collect();
    let remedy = "--key and --value name the columns or fields to read";
    if text.contains('\t') {
        let numbers = |line: &str| {
            line.split('\t').filter(|it| Decimal::parse(it.as_bytes()).is_ok()).count()
        };
        let (first, rows) = lines.split_first()?;
        let has_header =
            numbers(first) == 0 && !rows.is_empty() && rows.iter().all(|row| numbers(row) > 0);
        return has_header.then(|| {
            ("header", format!("seems to have a header, which is read as data: {remedy}"))
        });
    }
    let in_most = |sign| 2 * lines.iter().filter(|line| line.contains(sign)).count() > lines.len();
    let kind = match lines.first()?.trim_start() {
        first if first.starts_with('{') || first.starts_with("[{") || first == "[" => "JSON".into(),
        _ => format!(
            "a table with the separator {}",
            [';', '|', ','].into_iter().find(|it| in_most(*it))?
        ),
    };
    let text = format!("seems to be {kind}; it has no tabs, so each whole line is a key: {remedy}");
    Some(("no tabs", text))
}
