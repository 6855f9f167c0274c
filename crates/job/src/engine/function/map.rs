//! Runs the map functions.

use super::custom::{Emit, Record};
use super::program::{Feed, Program};
use super::wasm::{Module, Sink};
use super::{Map, split_pair};
use crate::JobError;
use crate::engine::collector::{Collector, Combine, number};
use crate::engine::input::{LineReader, Lines, without_return};
use crate::engine::merge::Merge;
use crate::engine::output::Output;
use crate::engine::progress::Progress;
use crate::engine::words::for_each_word;

/// A file of a split, as a map function sees it.
pub(crate) struct Source<'a> {
    pub(crate) name: &'a str,
    /// The number of the input that the file belongs to.
    pub(crate) input: u32,
    /// Environment variables that describe the task to programs.
    pub(crate) environment: Vec<(&'static str, String)>,
    pub(crate) key_fields: u32,
    /// Whether commands get carriage returns too.
    pub(crate) is_raw: bool,
    pub(crate) progress: &'a Progress,
}

impl Source<'_> {
    /// Feeds the lines to a program and reads what it prints.
    fn pipe(
        &self,
        program: &Program,
        reader: &mut LineReader<'_>,
        output: impl FnOnce(LineReader<'_>) -> Result<(), JobError>,
    ) -> Result<(), JobError> {
        let feed = |feed: &mut Feed<'_>| {
            while let Some(lines) = reader.next()? {
                let text = &if self.is_raw { lines.text().into() } else { lines.without_returns() };
                if !feed.write(text)? || !text.ends_with(b"\n") && !feed.write(b"\n")? {
                    break;
                }
            }
            Ok(())
        };
        self.run(program, feed, output).map_err(|error| error.with_input(self.name))
    }

    /// Feeds sorted pairs to a program and collects those that it prints.
    pub(crate) fn combine(
        &self,
        program: &Program,
        pairs: &mut Merge<'_>,
        out: &mut Collector,
    ) -> Result<(), JobError> {
        self.run(
            program,
            |feed| feed.pairs(pairs),
            |mut lines| Map::Pairs.run(self, &mut lines, out),
        )
    }

    fn run(
        &self,
        program: &Program,
        feed: impl FnOnce(&mut Feed<'_>) -> Result<(), JobError> + Send,
        output: impl FnOnce(LineReader<'_>) -> Result<(), JobError>,
    ) -> Result<(), JobError> {
        let printed = Progress::default();
        let name = format!("the output of {} for {}", program.command, self.name);
        program.run(&self.environment, self.progress, feed, |stdout| {
            output(LineReader::new(Box::new(stdout), &name, 0..u64::MAX, &printed))
        })
    }

    fn wasm(
        &self,
        module: &Module,
        reader: &mut LineReader<'_>,
        sink: &mut Sink<'_>,
    ) -> Result<(), JobError> {
        module.map(reader, self.progress, sink).map_err(|error| error.with_input(self.name))
    }
}

impl Map {
    /// Passes the pairs of all lines to the collector.
    pub(crate) fn run(
        &self,
        source: &Source<'_>,
        reader: &mut LineReader<'_>,
        out: &mut Collector,
    ) -> Result<(), JobError> {
        if let Self::Wasm(module) = self {
            return source.wasm(module, reader, &mut |key, value| out.pair(key, Some(value)));
        }
        if let Self::Program(program) = self {
            source.pipe(program, reader, |mut output| {
                // The program's output is always parsed as pairs.
                while let Some(lines) = output.next()? {
                    Self::Pairs.block(source, &lines, out)?;
                }
                Ok(())
            })?;
            return out.end_file(source.name.as_bytes());
        }
        while let Some(lines) = reader.next()? {
            self.block(source, &lines, out)?;
        }
        out.end_file(source.name.as_bytes())
    }

    fn block(
        &self,
        source: &Source<'_>,
        lines: &Lines<'_>,
        out: &mut Collector,
    ) -> Result<(), JobError> {
        match (self, out.combine()) {
            (Self::Words, Combine::Nothing) => words(lines, out),
            (Self::Words, _) => tally_words(lines, out),
            (Self::ExactLines | Self::Lines | Self::Pairs, Combine::Nothing) => {
                self.pairs(lines, source.key_fields, out)
            }
            (Self::ExactLines | Self::Lines | Self::Pairs, combine) => {
                self.tally_pairs(lines, source.key_fields, combine, out)
            }
            (Self::Tagged, _) => tagged_pairs(lines, source, out),
            (Self::Custom(function), _) => {
                for range in lines.ranges() {
                    let (at, line) = (range.start, &lines.text()[range]);
                    let offset = lines.offset + at as u64;
                    let record = Record { line, file: source.name, offset };
                    function(&record, &mut Emit { out }).map_err(|error| match error {
                        JobError::Function(cause) => lines.bad_record(at, cause),
                        other => other,
                    })?;
                }
                Ok(())
            }
            (Self::Grep(_) | Self::Program(_) | Self::Wasm(_), _) => {
                Err(JobError::Refused("the map function emits no pairs".into()))
            }
        }
    }

    /// Runs a program and discards its output, to see whether it fails.
    pub(crate) fn probe(
        &self,
        source: &Source<'_>,
        reader: &mut LineReader<'_>,
    ) -> Result<(), JobError> {
        if let Self::Wasm(module) = self {
            return source.wasm(module, reader, &mut |_, _| Ok(()));
        }
        let Self::Program(program) = self else { return Ok(()) };
        source.pipe(program, reader, |mut output| {
            while output.next()?.is_some() {}
            Ok(())
        })
    }

    /// Writes the output of a job without a reduce function.
    pub(crate) fn run_only(
        &self,
        source: &Source<'_>,
        reader: &mut LineReader<'_>,
        out: &mut Output,
    ) -> Result<(), JobError> {
        if let Self::Program(program) = self {
            return source.pipe(program, reader, |mut output| {
                while let Some(lines) = output.next()? {
                    out.text(lines.text())?;
                }
                Ok(())
            });
        }
        if let Self::Wasm(module) = self {
            return source.wasm(module, reader, &mut |key, value| out.pair(key, value));
        }
        let Self::Grep(regex) = self else {
            return Err(JobError::Refused("the map function needs a reduce function".into()));
        };
        while let Some(lines) = reader.next()? {
            for range in lines.ranges() {
                let line = &lines.text()[range];
                // `$` matches before a carriage return.
                if regex.is_match(without_return(line)) {
                    out.line(&[line])?;
                }
            }
        }
        Ok(())
    }

    fn pair<'l>(&self, line: &'l [u8], key_fields: u32) -> (&'l [u8], Option<&'l [u8]>) {
        match self {
            Self::ExactLines => (line, None),
            Self::Lines => (without_return(line), None),
            _ => split_pair(line, key_fields),
        }
    }

    fn pairs(
        &self,
        lines: &Lines<'_>,
        key_fields: u32,
        out: &mut Collector,
    ) -> Result<(), JobError> {
        let text = lines.text();
        lines.ranges().try_for_each(|range| {
            let (key, value) = self.pair(&text[range], key_fields);
            out.push(key, value)
        })
    }

    fn tally_pairs(
        &self,
        lines: &Lines<'_>,
        key_fields: u32,
        combine: Combine,
        out: &mut Collector,
    ) -> Result<(), JobError> {
        let mut tally = out.tally(lines);
        for range in lines.ranges() {
            let line = &lines.text()[range.clone()];
            let (key, value) = self.pair(line, key_fields);
            let key = range.start..range.start + key.len();
            if combine != Combine::Sum {
                tally.add(key, 1)?;
            } else if !line.trim_ascii().is_empty() {
                tally.sum(key, number(value).map_err(|why| lines.bad_record(range.start, why))?)?;
            }
        }
        tally.finish()
    }
}

fn words(lines: &Lines<'_>, out: &mut Collector) -> Result<(), JobError> {
    let text = lines.text();
    for_each_word(lines.padded(), text.len(), |from, to| out.push(&text[from..to], Some(b"1")))
}

fn tally_words(lines: &Lines<'_>, out: &mut Collector) -> Result<(), JobError> {
    let mut tally = out.tally(lines);
    for_each_word(lines.padded(), lines.text().len(), |from, to| tally.add(from..to, 1))?;
    tally.finish()
}

fn tagged_pairs(
    lines: &Lines<'_>,
    source: &Source<'_>,
    out: &mut Collector,
) -> Result<(), JobError> {
    let mut tagged = Vec::new();
    for range in lines.ranges().filter(|it| !lines.text()[it.clone()].trim_ascii().is_empty()) {
        let (key, value) = split_pair(&lines.text()[range], source.key_fields);
        tagged.clear();
        tagged.push(source.input as u8);
        tagged.extend_from_slice(value.unwrap_or_default());
        out.push(key, Some(&tagged))?;
    }
    Ok(())
}
