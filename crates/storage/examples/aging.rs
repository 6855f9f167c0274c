//! Ages an engine by many small flushes, and compares its end with its beginning:
//! `cargo run --release -p atoll-storage --example aging -- FLUSHES [FOLDER]`.
//!
//! The live data stays the same. One flush stands for ten seconds of a lightly loaded node, so
//! 100,000 flushes are almost twelve days. The second tenth of the run is compared with the last
//! one, and the exit code is 1 if a figure has grown by more than a quarter. Needs Linux.
#![allow(missing_docs, reason = "an example")]

use std::error::Error;
use std::ops::Range;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use atoll_base::{KeyspaceId, Rng};
use atoll_storage::disk::own_entries;
use atoll_storage::{Engine, LsmEngine, LsmOptions, Tree, WriteBatch};
use rustix::time::{ClockId, clock_gettime};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const KEYSPACE: KeyspaceId = KeyspaceId(1);
const KEYS: u64 = 5_000;
const VALUE_BYTES: usize = 1_000;
const PUTS_PER_FLUSH: u64 = 10;
/// Old versions, change records and the messages of a stream are kept for this many flushes.
const RETAINED_FLUSHES: u64 = 200;
/// Another keyspace is created and dropped once in this many flushes.
const FLUSHES_PER_KEYSPACE: u64 = 50;
/// Files and restarts are averaged over this many restarts.
const SAMPLES: u64 = 50;
const GROWTH_MAX: f64 = 1.25;
const FIGURES: [&str; 5] =
    ["CPU per put, us", "written per put, KB", "files", "memory, MB", "CPU of a restart, ms"];

fn main() -> Result<ExitCode> {
    let mut arguments = std::env::args().skip(1);
    let flushes: u64 = arguments.next().map_or(Ok(100_000), |it| it.parse())?;
    let tenth = flushes / 10;
    if tenth < RETAINED_FLUSHES {
        return Err(format!("{flushes} flushes are too few, 2000 are the least").into());
    }
    let folder =
        tempfile::tempdir_in(arguments.next().map_or_else(std::env::temp_dir, Into::into))?;
    let mut engine = LsmEngine::open(folder.path(), LsmOptions::default())?;
    let mut rng = Rng::new(1);
    let mut batch = WriteBatch::new();
    for key in 0..KEYS {
        batch.put(Tree::Current(KEYSPACE), key.to_be_bytes().to_vec(), value(&mut rng));
    }
    engine.write(batch)?;

    let mut figures = Vec::new();
    for (unmeasured, measured) in
        [(0..tenth, tenth..2 * tenth), (2 * tenth..9 * tenth, 9 * tenth..10 * tenth)]
    {
        unmeasured.into_iter().try_for_each(|number| flush(&engine, number, &mut rng))?;
        let measurement;
        (engine, measurement) = measure(engine, folder.path(), measured, &mut rng)?;
        figures.push(measurement);
    }
    println!("{:24}{:>10}{:>10}{:>8}", "after flushes", 2 * tenth, 10 * tenth, "ratio");
    let mut is_flat = true;
    for (name, (young, old)) in FIGURES.iter().zip(figures[0].iter().zip(figures[1])) {
        println!("{name:24}{young:10.1}{old:10.1}{:8.2}", old / young);
        is_flat &= old <= young * GROWTH_MAX;
    }
    Ok(if is_flat { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Runs the flushes with these numbers, and returns the [`FIGURES`]. Restarts come last, since they
/// would hide what grows within a process.
fn measure(
    mut engine: LsmEngine,
    folder: &Path,
    mut numbers: Range<u64>,
    rng: &mut Rng,
) -> Result<(LsmEngine, [f64; 5])> {
    let count = numbers.end - numbers.start - SAMPLES;
    let (cpu_before, written_before) = (cpu(), own_counter("io", "wchar:")?);
    for number in numbers.by_ref().take(count as usize) {
        flush(&engine, number, rng)?;
    }
    let (used, written) = (cpu() - cpu_before, own_counter("io", "wchar:")? - written_before);
    let memory_kb = own_counter("status", "VmRSS:")?;
    let (mut files, mut restarts) = (0, Duration::ZERO);
    for number in numbers {
        drop(engine);
        files += count_files(folder)?;
        let began = cpu();
        engine = LsmEngine::open(folder, LsmOptions::default())?;
        restarts += cpu() - began;
        flush(&engine, number, rng)?;
    }
    let (puts, samples) = ((count * PUTS_PER_FLUSH) as f64, SAMPLES as f64);
    let figures = [
        used.as_secs_f64() * 1e6 / puts,
        written as f64 / 1e3 / puts,
        files as f64 / samples,
        memory_kb as f64 / 1e3,
        restarts.as_secs_f64() * 1e3 / samples,
    ];
    Ok((engine, figures))
}

/// Writes what a node writes between two flushes, and persists it.
fn flush(engine: &LsmEngine, number: u64, rng: &mut Rng) -> Result<()> {
    let key = |prefix: u8, number: u64| [&[prefix][..], &number.to_be_bytes()].concat();
    let (history, messages) = (Tree::History(KEYSPACE), Tree::Messages(KEYSPACE));
    let mut batch = WriteBatch::new();
    for put in number * PUTS_PER_FLUSH..(number + 1) * PUTS_PER_FLUSH {
        let user_key = rng.below(KEYS).to_be_bytes().to_vec();
        let previous = engine.get(Tree::Current(KEYSPACE), &user_key)?.ok_or("a key is lost")?;
        batch.put(Tree::Current(KEYSPACE), user_key, value(rng));
        batch.put(history, key(0, u64::MAX - put), previous);
        batch.put(Tree::Meta, key(1, put), vec![0; 20]);
        // A work queue that is empty at each flush.
        batch.delete(messages, key(0, put));
        if let Some(old) = put.checked_sub(RETAINED_FLUSHES * PUTS_PER_FLUSH) {
            batch.delete(history, key(0, u64::MAX - old)).delete(Tree::Meta, key(1, old));
        }
    }
    batch.put(Tree::Meta, vec![0], key(0, number));
    if number.is_multiple_of(FLUSHES_PER_KEYSPACE) {
        let other = u32::try_from(number / FLUSHES_PER_KEYSPACE)? + 2;
        engine.drop_keyspace(KeyspaceId(other))?;
        batch.put(Tree::Current(KeyspaceId(other + 1)), vec![0], value(rng));
    }
    engine.write(batch)?;
    Ok(engine.persist()?)
}

/// Bytes that do not compress.
fn value(rng: &mut Rng) -> Vec<u8> {
    (0..VALUE_BYTES / 8).flat_map(|_| rng.next_u64().to_le_bytes()).collect()
}

fn cpu() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap_or_default()
}

/// The number after `name` in a file of `/proc/self`.
fn own_counter(file: &str, name: &str) -> Result<u64> {
    let text = std::fs::read_to_string(Path::new("/proc/self").join(file))?;
    let number = text.split_once(name).and_then(|(_, rest)| rest.split_whitespace().next());
    Ok(number.ok_or_else(|| format!("/proc/self/{file} has no {name}"))?.parse()?)
}

fn count_files(path: &Path) -> Result<u64> {
    if !path.is_dir() {
        return Ok(1);
    }
    own_entries(path)?.iter().map(|entry| count_files(&entry.path())).sum()
}
