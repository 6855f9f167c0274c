//! Runs the reduce functions.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::io::Read;
use std::path::Path;

use super::Reduce;
use super::custom::Values;
use super::program::Feed;
use crate::JobError;
use crate::engine::decimal::{DIGITS_MAX, Decimal};
use crate::engine::merge::Merge;
use crate::engine::options::InputOptions;
use crate::engine::output::Output;
use crate::engine::progress::Progress;

/// Bytes of the first input's values for one key that `join` keeps.
const JOIN_BYTES_MAX: usize = 64 << 20;

impl Reduce {
    /// Reduces all pairs of a part.
    pub(crate) fn run(
        &self,
        pairs: &mut Merge<'_>,
        out: &mut Output,
        (environment, input): (&[(&'static str, String)], &InputOptions),
        progress: &Progress,
    ) -> Result<(), JobError> {
        match self {
            Self::Sum | Self::Count => {
                totals(pairs, |key, total| out.line(&[key, total.to_string().as_bytes()]))
            }
            Self::Distinct => totals(pairs, |key, _| out.line(&[key])),
            Self::Top(size) => top(*size, pairs, out),
            Self::Keys => {
                while let Some((key, _)) = pairs.next_pair()? {
                    out.line(&[key])?;
                }
                Ok(())
            }
            Self::Files => files(pairs, out),
            Self::Join => join(pairs, out, input),
            Self::Program(program) => {
                let feed = |feed: &mut Feed<'_>| feed.pairs(pairs);
                program.run(environment, progress, feed, |mut stdout| {
                    let mut block = vec![0; 64 << 10];
                    loop {
                        let read = stdout.read(&mut block);
                        match read.map_err(JobError::io("read", Path::new(&program.command)))? {
                            0 => return Ok(()),
                            len => out.text(&block[..len])?,
                        }
                    }
                })
            }
            Self::Wasm(module) => module.reduce(pairs, progress, out),
            Self::Custom(function) => {
                let mut values = Values::new(pairs);
                while values.next_key()? {
                    let key = values.key().to_vec();
                    function(&key, &mut values, out)?;
                }
                Ok(())
            }
        }
    }
}

/// Adds up the map tasks' totals for each key.
fn totals(
    pairs: &mut Merge<'_>,
    mut each: impl FnMut(&[u8], Decimal) -> Result<(), JobError>,
) -> Result<(), JobError> {
    let mut current: Option<Decimal> = None;
    let mut current_key = Vec::new();
    while let Some((key, value)) = pairs.next_pair()? {
        let total = value.and_then(Decimal::decode).ok_or_else(|| {
            JobError::Function("a map result holds no total where one is expected".into())
        })?;
        match &mut current {
            Some(sum) if current_key == key => {
                *sum = sum.checked_add(total).ok_or_else(|| {
                    let key = String::from_utf8_lossy(&key[..key.len().min(40)]);
                    JobError::Function(format!("the sum of {key:?} has over {DIGITS_MAX} digits"))
                })?;
            }
            _ => {
                if let Some(sum) = current {
                    each(&current_key, sum)?;
                }
                current = Some(total);
                current_key.clear();
                current_key.extend_from_slice(key);
            }
        }
    }
    current.map_or(Ok(()), |sum| each(&current_key, sum))
}

/// The keys with the highest totals, highest first, equal ones by key.
fn top(size: usize, pairs: &mut Merge<'_>, out: &mut Output) -> Result<(), JobError> {
    // A min-heap by total.
    let mut kept: BinaryHeap<(Reverse<i128>, Vec<u8>)> = BinaryHeap::with_capacity(size.min(1024));
    totals(pairs, |key, Decimal { units: total, .. }| {
        if kept.len() == size {
            // Keys arrive in order, so on a tie the earlier key stays.
            if kept.peek().is_some_and(|(Reverse(lowest), _)| *lowest >= total) {
                return Ok(());
            }
            kept.pop();
        }
        kept.push((Reverse(total), key.to_vec()));
        Ok(())
    })?;
    for (Reverse(total), key) in kept.into_sorted_vec() {
        out.line(&[&key, total.to_string().as_bytes()])?;
    }
    Ok(())
}

/// `key TAB file,file`, each file once, in the order of the input.
fn files(pairs: &mut Merge<'_>, out: &mut Output) -> Result<(), JobError> {
    let mut values = Values::new(pairs);
    let (mut line, mut last) = (Vec::new(), Vec::new());
    while values.next_key()? {
        line.clear();
        line.extend_from_slice(values.key());
        last.clear();
        let mut separator = b'\t';
        while let Some(file) = values.next_value()? {
            // A file in several splits appears several times in a row.
            if file != last {
                line.push(separator);
                line.extend_from_slice(file);
                separator = b',';
                last.clear();
                last.extend_from_slice(file);
            }
        }
        out.line(&[&line])?;
    }
    Ok(())
}

/// `key TAB first value TAB second value` for every pair of values with the same key.
fn join(pairs: &mut Merge<'_>, out: &mut Output, options: &InputOptions) -> Result<(), JobError> {
    let mut values = Values::new(pairs);
    let mut first: Vec<Vec<u8>> = Vec::new();
    while values.next_key()? {
        let key = values.key().to_vec();
        first.clear();
        let mut bytes = 0;
        while let Some(value) = values.next_value()? {
            let (input, value) = value.split_first().unwrap_or((&0, &[]));
            if *input > 0 {
                if !first.is_empty() && matches!(&key[..], b"" | b"null") {
                    let which = if key.is_empty() { "empty" } else { "null" };
                    let why = format!(
                        "join would match the {which} keys of both inputs with each other, which SQL does not"
                    );
                    options.allow_misreading(&why).map_err(JobError::Function)?;
                }
                first.iter().try_for_each(|left| out.line(&[&key, left, value]))?;
                continue;
            }
            bytes += value.len() + size_of::<Vec<u8>>();
            if bytes > JOIN_BYTES_MAX {
                let key = String::from_utf8_lossy(&key[..key.len().min(40)]).into_owned();
                return Err(JobError::Function(format!(
                    "join: the first input has over {JOIN_BYTES_MAX} bytes for the key {key:?}; \
                     give the other input first"
                )));
            }
            first.push(value.to_vec());
        }
    }
    Ok(())
}
