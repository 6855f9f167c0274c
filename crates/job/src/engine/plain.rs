//! The sequential reference implementation of jobs: all pairs in memory, sorted by key.
//!
//! It shares no code with the tasks but the opening of files, arithmetic and
//! the running of programs, so that tests can compare the two.

use std::fs;
use std::io::Read;
use std::path::Path;

use super::decimal::Decimal;
use super::function::{Functions, Map, Program, Reduce, encode_pair};
use super::input::{Content, InputFile, Split};
use super::options::InputOptions;
use super::progress::Progress;
use crate::JobError;
use crate::job::Job;
use crate::split::PartSummary;

type Pair = (Vec<u8>, Option<Vec<u8>>);

/// Runs a job and writes its output to one part.
pub(crate) fn run(
    (job, input): (&Job, &InputOptions),
    splits: &[Split],
    part: &Path,
    progress: &Progress,
) -> Result<PartSummary, JobError> {
    let Functions { map, reduce, .. } = job.functions()?;
    let mut files: Vec<_> =
        splits.iter().flat_map(|s| &s.ranges).map(|range| &range.file).collect();
    files.dedup();
    let (mut pairs, mut output) = (Vec::new(), Vec::new());
    for file in files {
        progress.check()?;
        let path = file.path(&job.folder);
        let mut text = Vec::new();
        let opened = Content::open(&job.folder, file, input)?.into_reader(file.len);
        let read = opened.and_then(|mut content| content.read_to_end(&mut text));
        read.map_err(JobError::io("read", &path))?;
        if !text.is_empty() && !text.ends_with(b"\n") {
            text.push(b'\n');
        }
        if matches!((&map, input.is_raw()), (Map::Lines, _) | (Map::Program(_), false)) {
            let is_kept = |at: &usize| !text[*at..].starts_with(b"\r\n");
            text = (0..text.len()).filter(is_kept).map(|at| text[at]).collect();
        }
        if let Map::Wasm(module) = &map {
            let mut sink = |key: &[u8], value: &[u8]| {
                pairs.push((key.to_vec(), Some(value.to_vec())));
                if reduce.is_none() { write_pair(key, value, &mut output) } else { Ok(()) }
            };
            let mut lines = text.split_inclusive(|byte| *byte == b'\n');
            module.run(progress, &mut sink, |call| lines.try_for_each(call))?;
            continue;
        }
        if let Map::Program(program) = &map {
            text = pipe(program, &text, progress)?;
        }
        let mut lines: Vec<&[u8]> = text.split(|byte| *byte == b'\n').collect();
        if lines.last().is_some_and(|line| line.is_empty()) {
            lines.pop();
        }
        for line in lines {
            match (&map, &reduce) {
                (Map::Program(_), None) => output.extend_from_slice(&[line, b"\n"].concat()),
                (Map::Grep(regex), _) => {
                    if regex.is_match(line.trim_suffix(b"\r")) {
                        output.extend_from_slice(&[line, b"\n"].concat());
                    }
                }
                _ => map_line(&map, &reduce, line, file, job.key_fields, &mut pairs),
            }
        }
    }
    pairs.sort_by(|a, b| a.0.cmp(&b.0));
    if let Some(reduce) = &reduce {
        output = reduce_all(reduce, &pairs, progress)?;
    }
    fs::write(part, &output).map_err(JobError::io("write", part))?;
    let lines = output.iter().filter(|byte| **byte == b'\n').count();
    Ok(PartSummary { bytes: output.len() as u64, lines: lines as u64 })
}

fn reduce_all(reduce: &Reduce, pairs: &[Pair], progress: &Progress) -> Result<Vec<u8>, JobError> {
    let mut output = Vec::new();
    match reduce {
        Reduce::Program(program) => {
            let line = |(key, value): &Pair| match value {
                Some(value) => [&key[..], b"\t", &value[..], b"\n"].concat(),
                None if program.options.always_tab => [&key[..], b"\t\n"].concat(),
                None => [&key[..], b"\n"].concat(),
            };
            output = pipe(program, &pairs.iter().flat_map(line).collect::<Vec<u8>>(), progress)?;
        }
        Reduce::Wasm(module) => {
            module.run(
                progress,
                &mut |key, value| write_pair(key, value, &mut output),
                |call| {
                    pairs.iter().try_for_each(|(key, value)| {
                        let mut pair = Vec::new();
                        encode_pair(key, value.as_deref().unwrap_or_default(), &mut pair);
                        call(&pair)
                    })
                },
            )?;
        }
        _ => reduce_pairs(reduce, pairs, &mut output)?,
    }
    Ok(output)
}

fn write_pair(key: &[u8], value: &[u8], output: &mut Vec<u8>) -> Result<(), JobError> {
    let tab: &[u8] = if value.is_empty() { b"" } else { b"\t" };
    output.extend([key, tab, value, b"\n"].concat());
    Ok(())
}

/// The output of a command for an input.
fn pipe(program: &Program, input: &[u8], progress: &Progress) -> Result<Vec<u8>, JobError> {
    let mut output = Vec::new();
    program.run(
        &[],
        progress,
        |feed| feed.write(input).map(|_| ()),
        |mut stdout| {
            let read = stdout.read_to_end(&mut output);
            read.map(|_| ()).map_err(JobError::io("read", Path::new(&program.command)))
        },
    )?;
    Ok(output)
}

fn map_line(
    map: &Map,
    reduce: &Option<Reduce>,
    line: &[u8],
    file: &InputFile,
    key_fields: u32,
    pairs: &mut Vec<Pair>,
) {
    let value = |one: &[u8]| match reduce {
        Some(Reduce::Files) => Some(file.name.as_bytes().to_vec()),
        _ => Some(one.to_vec()),
    };
    if matches!(reduce, Some(Reduce::Sum | Reduce::Join)) && line.trim_ascii().is_empty() {
        return;
    }
    match map {
        Map::Words => {
            let is_space = |byte: &u8| *byte == 0x0b || byte.is_ascii_whitespace();
            let words = line.split(is_space).filter(|word| !word.is_empty());
            pairs.extend(words.map(|word| (word.to_vec(), value(b"1"))));
        }
        Map::ExactLines | Map::Lines => pairs.push((line.to_vec(), None)),
        _ => {
            let line = line.trim_suffix(b"\r");
            let mut fields = line.splitn(key_fields as usize + 1, |byte| *byte == b'\t');
            let key = fields.by_ref().take(key_fields as usize).collect::<Vec<_>>().join(&b'\t');
            let mut value = fields.next().map(<[u8]>::to_vec);
            if let Map::Tagged = map {
                value = Some([&[file.input as u8][..], &value.unwrap_or_default()].concat());
            }
            pairs.push((key, value));
        }
    }
}

fn reduce_pairs(reduce: &Reduce, pairs: &[Pair], output: &mut Vec<u8>) -> Result<(), JobError> {
    let mut totals = Vec::new();
    for group in pairs.chunk_by(|a, b| a.0 == b.0) {
        let key = &group[0].0;
        let values = || group.iter().map(|(_, value)| value.as_deref().unwrap_or_default());
        let mut line = |fields: &[&[u8]]| {
            output.extend_from_slice(&fields.join(&b'\t'));
            output.push(b'\n');
        };
        match reduce {
            Reduce::Sum => {
                let mut total = Decimal::default();
                for value in values() {
                    let sum = total.checked_add(Decimal::parse(value).map_err(JobError::Function)?);
                    total = sum.ok_or_else(|| JobError::Function("a sum is too large".into()))?;
                }
                line(&[key, total.to_string().as_bytes()]);
            }
            Reduce::Count => line(&[key, group.len().to_string().as_bytes()]),
            Reduce::Distinct => line(&[key]),
            Reduce::Top(_) => totals.push((group.len(), key)),
            Reduce::Keys => group.iter().for_each(|_| line(&[key])),
            Reduce::Files => {
                let mut files: Vec<&[u8]> = values().collect();
                files.dedup();
                line(&[key, &files.join(&b',')]);
            }
            Reduce::Join => {
                let (left, right): (Vec<&[u8]>, Vec<&[u8]>) = values().partition(|v| v[0] == 0);
                for second in right {
                    left.iter().for_each(|first| line(&[key, &first[1..], &second[1..]]));
                }
            }
            Reduce::Program(_) | Reduce::Wasm(_) | Reduce::Custom(_) => {
                return Err(JobError::Refused("custom functions have no sequential form".into()));
            }
        }
    }
    if let Reduce::Top(size) = reduce {
        totals.sort_by(|a, b| b.0.cmp(&a.0).then(a.1.cmp(b.1)));
        for (total, key) in totals.into_iter().take(*size) {
            output.extend_from_slice(
                &[&key[..], b"\t", total.to_string().as_bytes(), b"\n"].concat(),
            );
        }
    }
    Ok(())
}
