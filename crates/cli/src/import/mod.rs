//! `import`: loads records from a file in parallel batches, and resumes after an interruption.
//!
//! A running import keeps a progress file, `<input>.atoll-import`. It records the destination and
//! two input offsets, which are synced before the import relies on them:
//!
//! ```text
//!   0 ............ done ............ claimed ............ end
//!     acknowledged      perhaps sent          not sent
//! ```
//!
//! - IMPORT-1 Every record before `done` is acknowledged.
//! - IMPORT-2 No record after `claimed` was ever sent: the claim is durable before sending.
//!
//! A resumed import skips records before `done` and writes those after `claimed` with plain puts.
//! In between, it writes a record only if the key has a different value. So no record is lost or
//! applied twice.
//!
//! Standard input and pipes are not seekable and have no progress file. All their records are
//! written conditionally, so the same input can be replayed after an interruption.
//!
//! Records with the same key are written one at a time, in input order. Only the elements of a set
//! need no order. A large file is first sorted by key (`sorted`), and new keys go in batches
//! (`store`).

mod progress;
mod read_ahead;
mod repeats;
mod sorted;
mod store;

use std::collections::{BTreeMap, HashSet};
use std::mem::take;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use atoll_client::{Bytes, Keyspace};
use atoll_text::Charset;
use atoll_text::record::{Fields, FileFormat, Kind, Pair, Position, Quotes, RecordReader, Spaces};
use clap::Args;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use indicatif::ProgressBar;
use serde_json::json;
use tokio::sync::{mpsc, oneshot};

use self::progress::{Destination, Progress, ProgressFile, Witness};
use self::read_ahead::{Record, Skipped, Source, read_ahead};
use self::repeats::Repeats;
use self::sorted::{Sorted, Unsorted};
use self::store::{Results, Sent, Stored, Writer};
use super::connect::{DataArgs, stay_in};
use super::exit::{Ended, Problem};
use super::guard::GuardArgs;
use super::output::{note, style};
use super::supervised_command::interrupted;
use super::text::TextArgs;

/// Input bytes per claim. Bounds the conditional writes after an interruption.
const CLAIM_BYTES: u64 = 8 << 20;
/// The most records that are written together.
const GROUP_RECORDS_MAX: usize = 512;
/// Unacknowledged records, as a multiple of that.
const GROUPS_OPEN: usize = 8;
/// How often the progress file is written while records are acknowledged.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// `atoll import`.
#[derive(Args)]
pub struct ImportArgs {
    #[command(flatten)]
    data: DataArgs,
    #[command(flatten)]
    text: TextArgs,
    #[command(flatten)]
    guards: GuardArgs,
    /// Input file, or - for standard input
    file: PathBuf,
    /// File format [default: from the file extension, otherwise from the content]
    #[arg(long, value_enum)]
    format: Option<FileFormat>,
    /// Field or column with the key
    #[arg(long, default_value = "key")]
    key: String,
    /// Field or column with the value
    #[arg(long, default_value = "value", conflicts_with = "whole")]
    value: String,
    /// Character encoding, for example windows-1252 or shift_jis; bytes disables decoding [default:
    /// UTF-8, or as a byte order mark says]
    #[arg(long, value_name = "NAME")]
    encoding: Option<Charset>,
    /// Handling of quotes in CSV and TSV values [default: detect]
    #[arg(long, value_enum)]
    quotes: Option<Quotes>,
    /// Handling of spaces around CSV and TSV values [default: keep in values, reject in keys]
    #[arg(long, value_enum)]
    spaces: Option<Spaces>,
    /// Store the whole record as a JSON object
    #[arg(long)]
    whole: bool,
    /// Maximum number of malformed records, such as footnotes, to skip and list
    #[arg(long, value_name = "N", default_value_t = 0)]
    skip_bad: u32,
    /// Keep the last of several values of one key, instead of failing
    #[arg(long)]
    last_wins: bool,
    /// Prefix to add to all keys
    #[arg(long, default_value = "")]
    key_prefix: String,
    /// Number of concurrent writes or batches; 1 keeps the order of the input
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u32).range(1..=4096))]
    parallel: u32,
    /// Start over, even if an earlier import of this file was interrupted
    #[arg(long)]
    restart: bool,
}

/// The result of writing a group of consecutive records.
struct WriteResult {
    pairs: Vec<Pair>,
    /// The input offset of the group.
    start: u64,
    results: Results,
}

/// An input position and the number of records before it.
#[derive(Clone, Copy)]
struct Checkpoint {
    position: Position,
    records: u64,
}

struct Import {
    writer: Writer,
    records: mpsc::Receiver<Result<Record, Problem>>,
    file: ProgressFile,
    group_records_max: usize,
    /// No group is begun while more records are unacknowledged.
    open_records_max: usize,
    key_prefix: Bytes,
    bar: ProgressBar,
    /// Polled in one task, so that groups are mostly sent in order. Tables that don't overlap need
    /// no compaction.
    running: FuturesUnordered<BoxFuture<'static, WriteResult>>,
    /// The start of each unacknowledged group, keyed by its offset.
    open: BTreeMap<u64, Checkpoint>,
    /// The number of records in those groups and in the next one.
    open_records: usize,
    /// The keys of those records, apart from elements.
    keys: HashSet<Bytes>,
    /// End of the last record sent.
    sent: Checkpoint,
    /// Offset up to which an earlier run may have sent records.
    maybe_sent: u64,
    /// Number of acknowledged records.
    stored: u64,
    /// How many of the stored records this run left out, because they had expired.
    expired: u64,
    saved: Instant,
}

impl ImportArgs {
    pub(crate) async fn run(self) -> Result<Ended, Problem> {
        let format = self.format.or_else(|| FileFormat::of(&self.file));
        let keyspace = stay_in(&self.guards.over(self.data.keyspace().await?).await?).await?;
        let keyspace = keyspace.tracking_quorum();
        let destination = Destination {
            cluster: keyspace.client().catalog().unique_id(),
            keyspace: u64::from(keyspace.id().await?.0),
        };
        let mut file = match self.is_stream() {
            true => ProgressFile::none(destination),
            false => {
                let settings = self.settings(format);
                ProgressFile::open(&self.file, &settings, destination, self.restart)?
            }
        };
        check_witness(&keyspace, &file).await?;
        let (from, started) = (file.progress(), Instant::now());
        // A hash of the key would undo the order.
        let sorts = file.is_sorted()
            || self.parallel > 1
                && file.is_new(sorted::FILE_BYTES_MIN)
                && !keyspace.protocol().await?.is_hashed();
        let sorted = if sorts { self.sorted(format, &mut file).await } else { Ok(None) };
        let opened = match sorted.transpose() {
            Some(sorted) => sorted,
            None => {
                self.check_repeats(format, &file).await.and_then(|()| self.unsorted(format, from))
            }
        };
        let (source, bar) = match opened {
            Ok(opened) => opened,
            Err(problem) => return Err(abort(file, problem)),
        };
        // A pipe can be read only once, so its keys are checked at its end.
        let repeats = (self.is_stream() && !self.last_wins).then(Repeats::new).transpose()?;
        let parallel = self.parallel as usize;
        let group_records_max = if parallel == 1 { 1 } else { GROUP_RECORDS_MAX.min(2 * parallel) };
        let skipped = Arc::new(Skipped::up_to(self.skip_bad));
        let mut import = Import {
            writer: Writer::new(keyspace.clone(), parallel),
            records: read_ahead(source, skipped.clone(), repeats),
            file,
            group_records_max,
            open_records_max: if parallel == 1 { 0 } else { GROUPS_OPEN * group_records_max },
            key_prefix: Bytes::from(self.key_prefix.clone()),
            bar,
            running: FuturesUnordered::new(),
            open: BTreeMap::new(),
            open_records: 0,
            keys: HashSet::new(),
            sent: Checkpoint { position: position_of(from), records: from.records },
            maybe_sent: from.claimed,
            stored: from.records,
            expired: 0,
            saved: Instant::now(),
        };
        let done = import.run().await;
        import.bar.finish_and_clear();
        let (records, seconds) = (import.stored, started.elapsed().as_secs_f64());
        if let Err(problem) = done {
            let problem = problem.with(&format!("; {records} records are stored"));
            return Err(abort(import.file, problem));
        }
        import.file.remove()?;
        if let Err(failure) = keyspace.client().spread(keyspace.name()).await {
            tracing::debug!(%failure, "the balancer spreads the keyspace later");
        }
        let mut text = format!("{records} records imported in {seconds:.1} s");
        let mut object = json!({ "records": records, "seconds": seconds });
        if self.skip_bad > 0 {
            text += &format!(", {} skipped", skipped.count());
            object["skipped"] = skipped.count().into();
        }
        self.data.format().print_or_note(object, text)?;
        crate::copies::note_missed_quorum(&keyspace);
        if import.expired > 0 {
            note!("{} of them had expired and were left out", import.expired);
        }
        Ok(Ended::Success)
    }

    /// Refuses a file with different values of one key, before anything is written.
    async fn check_repeats(
        &self,
        format: Option<FileFormat>,
        file: &ProgressFile,
    ) -> Result<(), Problem> {
        if self.last_wins || self.is_stream() {
            return Ok(());
        }
        let (reader, _) = self.reader(format, Progress::default())?;
        let (sender, result) = oneshot::channel();
        std::thread::spawn(move || drop(sender.send(Repeats::check_file(reader))));
        tokio::select! {
            result = result => result.map_err(|error| Problem::local("check of the input", &error))?,
            () = interrupted() => Err(Problem::Local(file.interrupted().to_owned())),
        }
    }

    /// The remaining records in the order of the input.
    fn unsorted(
        &self,
        format: Option<FileFormat>,
        from: Progress,
    ) -> Result<(Source, ProgressBar), Problem> {
        let (reader, bar) = self.reader(format, from)?;
        reader.notes().iter().for_each(|text| note!("{text}"));
        if from.records > 0 {
            note!("resuming at line {}, after {} records", from.line, from.records);
        }
        Ok((Source::File(Box::new(reader)), bar))
    }

    /// The remaining records in key order; `None` if the file is imported in its own order.
    async fn sorted(
        &self,
        format: Option<FileFormat>,
        file: &mut ProgressFile,
    ) -> Result<Option<(Source, ProgressBar)>, Problem> {
        let (mut reader, bar) = self.reader(format, Progress::default())?;
        let (input, (sender, result)) = (self.file.clone(), oneshot::channel());
        // An import that was begun in key order has no other way to go on.
        let keeps_free = if file.is_sorted() { 0 } else { sorted::free_bytes_min(&input) };
        let (shown, last_wins) = (bar.clone().with_message("sorting"), self.last_wins);
        std::thread::spawn(move || {
            let sorted = Sorted::of(&mut reader, &input, (keeps_free, last_wins), &shown);
            drop(sender.send(sorted.map(|sorted| (sorted, reader.notes().to_vec()))));
        });
        let result = tokio::select! {
            result = result => result.map_err(|error| Problem::local("sorting of the input", &error)),
            () = interrupted() => Err(Problem::Local(file.interrupted().to_owned())),
        };
        bar.finish_and_clear();
        let (sorted, notes) = match result? {
            Ok(sorted) => sorted,
            Err(Unsorted::Repeat(problem)) => return Err(problem),
            Err(Unsorted::Disk(problem) | Unsorted::Input(problem)) if file.is_sorted() => {
                return Err(problem);
            }
            Err(_) if file.is_sorted() => return Err(file.refuse_changed()),
            Err(Unsorted::Disk(problem)) => {
                note!("{problem}; importing in the order of the file, which is slower");
                return Ok(None);
            }
            // The import then reports a malformed record after those before it, or skips it.
            Err(Unsorted::Unsuited | Unsorted::Input(_)) => return Ok(None),
        };
        file.set_sorted(sorted.digest)?;
        notes.iter().for_each(|text| note!("{text}"));
        let Progress { done, records, .. } = file.progress();
        if records > 0 {
            note!("resuming in key order, after {records} records");
        }
        let bar = progress_bar(sorted.bytes, done);
        Ok(Some((Source::Sorted(sorted, done), bar)))
    }

    fn reader(
        &self,
        format: Option<FileFormat>,
        from: Progress,
    ) -> Result<(RecordReader, ProgressBar), Problem> {
        let fields = Fields {
            key: self.key.clone(),
            value: (!self.whole).then(|| self.value.clone()),
            decode: self.text.encoding().decoder(),
            quotes: self.quotes,
            spaces: self.spaces,
            allows_empty_keys: false,
            refuses_lone_values: self.skip_bad > 0,
        };
        let format = (format, self.encoding.unwrap_or_default());
        if self.is_standard_input() {
            return Ok((RecordReader::of_stream(std::io::stdin(), format, fields)?, spinner()));
        }
        if self.file.is_dir() {
            return Err(Problem::Local(format!(
                "{} is a folder: import each of its files, such as Spark's part-*, by itself",
                self.file.display()
            )));
        }
        let file = std::fs::File::open(&self.file).map_err(Problem::file("read of", &self.file))?;
        let reader = RecordReader::open(file, format, fields, position_of(from))?;
        let bar = match std::fs::metadata(&self.file) {
            Ok(found) if found.is_file() => progress_bar(found.len(), from.done),
            _ => spinner(),
        };
        Ok((reader, bar))
    }

    fn is_standard_input(&self) -> bool {
        self.file.as_os_str() == "-"
    }

    /// Whether the input is not seekable, such as a named pipe.
    fn is_stream(&self) -> bool {
        self.is_standard_input()
            || std::fs::metadata(&self.file).is_ok_and(|found| !found.is_file())
    }

    /// The options that must be unchanged for an import to resume.
    fn settings(&self, format: Option<FileFormat>) -> String {
        let value = if self.whole { "whole record" } else { self.value.as_str() };
        let (keyspace, prefix, encoding) =
            (&self.data.keyspace, &self.key_prefix, self.text.encoding());
        let (charset, quotes, spaces) = (self.encoding, self.quotes, self.spaces);
        let format = format.map_or("detected".to_owned(), |format| format!("{format:?}"));
        format!(
            "{keyspace} {format} {encoding:?} {:?} {value:?} {prefix:?} {charset:?} {quotes:?} \
             {spaces:?}",
            self.key
        )
    }
}

fn position_of(progress: Progress) -> Position {
    Position { offset: progress.done, line: progress.line.max(1) }
}

/// Refuses to resume if the keyspace no longer has the first record of the earlier run.
async fn check_witness(keyspace: &Keyspace, file: &ProgressFile) -> Result<(), Problem> {
    let Some(witness) = file.witness() else { return Ok(()) };
    let found = keyspace.clone().last_writer_wins().get(witness.key.clone()).await?;
    if found.is_some_and(|kv| kv.create_revision.0 <= witness.revision) {
        return Ok(());
    }
    let why =
        format!("whose first key \"{}\" is no longer in the keyspace", witness.key.escape_ascii());
    Err(file.refuse(&why))
}

/// Removes the progress file if no record was sent, and returns the error.
fn abort(file: ProgressFile, problem: Problem) -> Problem {
    if file.progress().claimed > 0 {
        return problem;
    }
    file.remove().err().unwrap_or(problem)
}

fn progress_bar(length: u64, done: u64) -> ProgressBar {
    let bar = ProgressBar::new(length).with_position(done);
    let template =
        "{bar:30} {percent:>3}%  {bytes}/{total_bytes}  {bytes_per_sec}  {eta} left  {msg}";
    bar.set_style(style(template));
    bar.reset_eta();
    bar
}

/// Progress display for input of unknown length.
fn spinner() -> ProgressBar {
    ProgressBar::new_spinner().with_style(style("{spinner} {bytes}  {bytes_per_sec}  {msg}"))
}

impl Import {
    /// Writes all records. On an error or signal, waits for writes in flight and saves the
    /// progress.
    async fn run(&mut self) -> Result<(), Problem> {
        let stored = tokio::select! {
            stored = self.store_all() => stored,
            () = interrupted() => Err(Problem::Local(self.file.interrupted().to_owned())),
        };
        // Writes that have not begun fail at once.
        self.writer.writes.close();
        while let Some(done) = self.running.next().await {
            // Only the first error is reported; later results just advance the progress.
            let _ = self.finished(done);
        }
        if self.file.progress().claimed > 0 {
            self.save()?;
        }
        stored
    }

    async fn store_all(&mut self) -> Result<(), Problem> {
        let mut group = Vec::new();
        let input = loop {
            if self.writer.writes.is_closed() {
                // A running group has the failure.
                group.clear();
                break Ok(());
            }
            let next = match self.records.try_recv() {
                Ok(next) => Some(next),
                // No record waits for more input.
                Err(_) => {
                    self.start(take(&mut group))?;
                    self.next_record().await?
                }
            };
            let (mut pair, permit) = match next {
                Some(Ok(record)) => record,
                Some(Err(problem)) => break Err(problem),
                None => break Ok(()),
            };
            if !self.key_prefix.is_empty() {
                pair.key = [&self.key_prefix[..], &pair.key[..]].concat().into();
            }
            while pair.kind != Kind::Element && !self.keys.insert(pair.key.clone()) {
                self.start(take(&mut group))?;
                self.one_finished().await?;
            }
            group.push((pair, permit));
            self.open_records += 1;
            if group.len() == self.group_records_max {
                self.start(take(&mut group))?;
            }
            while group.len() <= 1 && self.open_records > self.open_records_max {
                self.one_finished().await?;
            }
        };
        // The records before a malformed one are stored.
        self.start(group)?;
        while !self.running.is_empty() {
            self.one_finished().await?;
        }
        input
    }

    /// Waits for the next record and handles completed writes meanwhile. Fails if one of them does.
    async fn next_record(&mut self) -> Result<Option<Result<Record, Problem>>, Problem> {
        loop {
            tokio::select! {
                biased;
                record = self.records.recv() => return Ok(record),
                Some(done) = self.running.next() => self.finished(done)?,
            }
        }
    }

    /// Claims a group of records and starts to write it.
    fn start(&mut self, group: Vec<Record>) -> Result<(), Problem> {
        let Some(end) = group.last().map(|(pair, _)| pair.end) else { return Ok(()) };
        if end.offset > self.file.progress().claimed {
            self.save_claim(end.offset.saturating_add(CLAIM_BYTES))?;
        } else if self.saved.elapsed() >= SAVE_INTERVAL {
            self.save()?;
        }
        let (writer, start) = (self.writer.clone(), self.sent.position.offset);
        let sent = if start < self.maybe_sent { Sent::Maybe } else { Sent::Never };
        self.open.insert(start, self.sent);
        self.sent = Checkpoint { position: end, records: self.sent.records + group.len() as u64 };
        self.running.push(Box::pin(async move {
            let (pairs, _permits): (Vec<_>, Vec<_>) = group.into_iter().unzip();
            let results = writer.store_all(&pairs, sent).await;
            WriteResult { pairs, start, results }
        }));
        Ok(())
    }

    async fn one_finished(&mut self) -> Result<(), Problem> {
        match self.running.next().await {
            Some(done) => self.finished(done),
            None => Ok(()),
        }
    }

    fn finished(&mut self, done: WriteResult) -> Result<(), Problem> {
        let WriteResult { pairs, start, results } = done;
        let (mut first_failure, mut is_complete) = (None, true);
        self.open_records -= pairs.len();
        for (Pair { key, line, kind, .. }, result) in pairs.into_iter().zip(results) {
            if kind != Kind::Element {
                self.keys.remove(&key);
            }
            is_complete &= !matches!(result, Ok(Stored::NotSent));
            self.stored += u64::from(!matches!(result, Ok(Stored::NotSent) | Err(_)));
            match result {
                Ok(Stored::Permanent(revision)) => {
                    self.file.set_witness(|| Witness { key: key.to_vec(), revision: revision.0 });
                }
                Ok(Stored::Expired) => self.expired += 1,
                Ok(Stored::Other | Stored::NotSent) => {}
                Err(failure) => first_failure = first_failure.or(Some((line, failure))),
            }
        }
        // An incomplete group stays in `open`, so that `done` never passes it (IMPORT-1).
        if let Some((line, mut failure)) = first_failure {
            failure.message = format!("line {line}: {}", failure.message);
            return Err(failure.into());
        }
        if is_complete {
            self.open.remove(&start);
        }
        self.bar.set_position(self.done().position.offset);
        self.bar.set_message(format!("{} records", self.stored));
        Ok(())
    }

    /// The position before which all records are acknowledged.
    fn done(&self) -> Checkpoint {
        self.open.values().next().copied().unwrap_or(self.sent)
    }

    fn save(&mut self) -> Result<(), Problem> {
        self.save_claim(self.file.progress().claimed)
    }

    fn save_claim(&mut self, claimed: u64) -> Result<(), Problem> {
        self.saved = Instant::now();
        let Checkpoint { position: Position { offset: done, line }, records } = self.done();
        self.file.save(Progress { done, line, claimed, records })
    }
}
