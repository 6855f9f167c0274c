//! The task that gathers the parts from the nodes: into a hidden keyspace, into an object store, or
//! into one file for the client to print.
//!
//! Each attempt fills a keyspace of its own from committed parts only. So the output is right also
//! for functions that are not deterministic, or that print keys twice or out of order.
//!
//! The task only directs the load: each node that ran a reduce task loads that part from its own
//! disk, all at the same time. That needs disjoint keys, so a part must stay between its cuts.
//! Otherwise the task loads all parts itself, in order.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, Read as _, Seek as _, Write as _};
use std::panic::resume_unwind;
use std::path::Path;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use atoll_client::{
    Client, Code, Failure, KeyValue, Keys, KeyspaceSpec, LoadData, Loader, MapReduceId,
    MapReduceResults, NodeId, Revision,
};
use atoll_cluster::mapreduce::MapReduceRegions;
use atoll_cluster::plan::check_room;
use atoll_job::{
    Functions, JobError, LINE_BYTES_MAX, ObjectOutput, PartSummary, Progress, escape, unescape,
};
use atoll_wire::v1::JobLoadRequest;
use bytes::Bytes;
use futures_util::future::try_join_all;
use futures_util::stream::{StreamExt as _, TryStreamExt as _, iter};
use tokio::runtime::Handle;

use super::results::{TaskResult, result_path};

/// Parts that one node loads or uploads at a time.
const PARTS_PER_NODE: usize = 4;
/// A conditional write is not repeated after a lost response. It also fails if the late request of an
/// earlier attempt has come first. So a part begins again with a new condition.
const UPLOAD_TRIES: usize = 3;
/// Bytes per `load`: a shard serves no other request while it applies one.
const LOAD_BYTES: u64 = 256 << 10;

pub(super) fn into_file(
    parts: &[TaskResult],
    path: &Path,
    progress: &Progress,
) -> Result<PartSummary, JobError> {
    let failed = |source| JobError::Io { operation: "write", path: path.to_owned(), source };
    let mut file = File::create_new(path).map_err(failed)?;
    for mut part in parts.iter().map(TaskResult::reader) {
        while let block @ [_, ..] = part.fill_buf().map_err(unreadable)? {
            progress.check()?;
            file.write_all(block).map_err(failed)?;
            let len = block.len();
            part.consume(len);
        }
    }
    file.sync_all().map_err(failed)?;
    Ok(PartSummary { bytes: parts.iter().map(|part| part.location.bytes).sum(), lines: 0 })
}

/// `confirm` fails if the attempt has lost its claim.
pub(super) fn into_objects(
    parts: &[TaskResult],
    output: ObjectOutput<'_>,
    progress: &Progress,
    confirm: impl Fn() -> Result<(), JobError> + Sync,
) -> Result<(), JobError> {
    let next = AtomicUsize::new(0);
    let upload = || {
        loop {
            let number = next.fetch_add(1, Relaxed);
            let Some(part) = parts.get(number) else { return Ok(()) };
            let try_once = || output.upload_if_newest(number, part.reader(), progress, &confirm);
            let uploaded = (1..UPLOAD_TRIES).fold(try_once(), |last, _| match last {
                Err(JobError::Io { .. }) => try_once(),
                ended => ended,
            });
            uploaded.inspect_err(|_| next.store(parts.len(), Relaxed))?;
        }
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..PARTS_PER_NODE).map(|_| scope.spawn(upload)).collect();
        let mut ended = threads.into_iter().map(|thread| thread.join());
        ended.try_for_each(|it| it.unwrap_or_else(|panic| resume_unwind(panic)))
    })
}

/// How keys and values are written in the lines of the parts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum LineFormat {
    Plain,
    Escaped,
}

impl LineFormat {
    pub(super) fn of(functions: &Functions) -> Self {
        if functions.has_escapes() { Self::Escaped } else { Self::Plain }
    }

    fn decode(self, field: &[u8]) -> Bytes {
        match self {
            Self::Plain => Bytes::copy_from_slice(field),
            Self::Escaped => unescape(field),
        }
    }

    fn encode(self, bytes: &[u8]) -> Vec<u8> {
        let mut field = Vec::new();
        match self {
            Self::Plain => field.extend_from_slice(bytes),
            Self::Escaped => escape(bytes, &mut field),
        }
        field
    }
}

/// Warns if a part of plain lines seems to have escapes.
pub(super) fn check_plain_part(path: &Path, progress: &Progress) -> Result<(), JobError> {
    let failed = |source| JobError::Io { operation: "read", path: path.to_owned(), source };
    let mut part = io::BufReader::new(File::open(path).map_err(failed)?);
    let mut line = Vec::new();
    while read_line(&mut part, &mut line).map_err(failed)? > 0 {
        progress.check()?;
        if progress.warn_of_escapes(&line) {
            break;
        }
    }
    Ok(())
}

/// The hidden keyspace of one attempt, which gets the lines `key TAB value` of the parts.
pub(super) struct OutputKeyspace<'a> {
    pub(super) job: MapReduceId,
    pub(super) attempt: u64,
    pub(super) parts: &'a [TaskResult],
    pub(super) cuts: &'a [Bytes],
    pub(super) lines: LineFormat,
    /// The lines of all parts, unless several of them may have one key.
    pub(super) keys_expected: Option<u64>,
    pub(super) regions: &'a MapReduceRegions,
    pub(super) client: &'a Client,
    pub(super) runtime: &'a Handle,
    pub(super) progress: &'a Progress,
}

impl OutputKeyspace<'_> {
    /// Creates the keyspace with its shards split at the cuts, and loads it.
    pub(super) fn fill(&self) -> Result<(), JobError> {
        let mut spec = KeyspaceSpec::new(self.job.hidden_keyspace(self.attempt));
        if let Some(fewer) = spec.split_at_most(self.cuts) {
            tracing::warn!(job = self.job.0, "the output of a job gets {fewer}");
        }
        check_room(&self.client.catalog(), spec.split_keys.len() + 1, &[]).map_err(refused)?;
        spec.replicas = self.regions.replicas;
        let created = self.client.create_keyspace_in(&spec, None, &self.regions.policy);
        self.runtime.block_on(created).map_err(refused)?;
        self.load(&spec.name).and_then(|()| self.check_keys(&spec.name)).inspect_err(|_| {
            // The next attempt may need the room. If this fails, it is dropped when the job ends.
            let _ = self.runtime.block_on(self.client.drop_keyspace(&spec.name));
        })
    }

    /// Fails if a line has replaced another one of its key.
    fn check_keys(&self, name: &str) -> Result<(), JobError> {
        let Some(lines) = self.keys_expected else { return Ok(()) };
        let count = async { self.client.keyspace(name).scan(Keys::all()).count().await };
        let keys = self.runtime.block_on(count).map_err(refused)?;
        if keys >= lines {
            return Ok(());
        }
        Err(JobError::Function(format!(
            "the output has {lines} lines, but only {keys} different keys: write it to files, or keep \
             the last line of each key with --last-wins"
        )))
    }

    fn load(&self, name: &str) -> Result<(), JobError> {
        let keyspace = self.client.keyspace(name);
        let loader = self.runtime.block_on(keyspace.loader(Revision(3))).map_err(refused)?;
        // The parts of map tasks have no ranges.
        let has_ranges = self.parts.len() == self.cuts.len() + 1;
        if has_ranges && self.load_at_nodes(loader.revision())? {
            return Ok(());
        }
        self.load_here(&loader)
    }

    /// Lets all nodes load their parts. Returns false, with no load in flight, if a part has a line
    /// without a key of its range.
    fn load_at_nodes(&self, revision: Revision) -> Result<bool, JobError> {
        let mut by_node: BTreeMap<NodeId, Vec<usize>> = BTreeMap::new();
        for (number, part) in self.parts.iter().enumerate() {
            by_node.entry(part.location.node).or_default().push(number);
        }
        let (results, is_refused) = (self.client.jobs().get(self.job).results(), Cell::new(false));
        let loads = by_node.values().map(|numbers| {
            iter(numbers).map(Ok).try_for_each_concurrent(PARTS_PER_NODE, |number| {
                self.load_part(&results, *number, revision, &is_refused)
            })
        });
        self.runtime.block_on(try_join_all(loads))?;
        if !is_refused.get() {
            tracing::info!(job = self.job.0, "{} nodes loaded the output of a job", by_node.len());
        }
        Ok(!is_refused.get())
    }

    /// No call is repeated: a late copy could overwrite a key that the part has again later.
    async fn load_part(
        &self,
        results: &MapReduceResults,
        number: usize,
        revision: Revision,
        is_refused: &Cell<bool>,
    ) -> Result<(), JobError> {
        let part = &self.parts[number];
        let cut = |at: Option<usize>| at.and_then(|at| self.cuts.get(at)).cloned();
        let mut request = JobLoadRequest {
            job: self.job.0,
            task: part.location.task.to_string(),
            attempt: part.location.attempt,
            offset: 0,
            collect: self.attempt,
            revision: revision.0,
            start: cut(number.checked_sub(1)).unwrap_or_default(),
            end: cut(Some(number)).unwrap_or_default(),
            plain: self.lines == LineFormat::Plain,
        };
        while request.offset < part.location.bytes && !is_refused.get() {
            self.progress.check()?;
            match results.load(part.location.node, request.clone()).await {
                Ok(Some(next)) if next > request.offset => request.offset = next,
                Ok(Some(_)) => return Err(part.lost(&"it is truncated")),
                Ok(None) => is_refused.set(true),
                Err(failure) => {
                    let read = results.fetch(part.location, request.offset, 1).await;
                    return Err(read.map_or_else(|lost| part.lost(&lost), |_| refused(failure)));
                }
            }
        }
        Ok(())
    }

    /// Loads all parts in order, so each key ends with its last value, whatever nodes have loaded.
    fn load_here(&self, loader: &Loader) -> Result<(), JobError> {
        let load =
            |pairs| self.runtime.block_on(loader.load(LoadData::Pairs(pairs))).map_err(refused);
        let (mut pairs, mut bytes, mut line) = (Vec::new(), 0, Vec::new());
        for part in self.parts {
            let mut reader = part.reader();
            for number in 1_u64.. {
                if read_line(&mut reader, &mut line).map_err(unreadable)? == 0 {
                    break;
                }
                let pair = pair(&line, self.lines, loader.revision().prev()).map_err(|cause| {
                    let task = part.location.task;
                    JobError::Function(format!("line {number} of the output of {task} {cause}"))
                })?;
                bytes += pair.cost();
                pairs.push(pair);
                if bytes >= LOAD_BYTES {
                    self.progress.check()?;
                    load(std::mem::take(&mut pairs))?;
                    bytes = 0;
                }
            }
        }
        load(pairs)
    }
}

/// Serves `Jobs.Load`. Returns the offset after the lines that it has loaded.
pub async fn load_result(
    client: &Client,
    results: &Path,
    request: JobLoadRequest,
) -> Result<Option<u64>, Failure> {
    let (job, revision) = (MapReduceId(request.job), Revision(request.revision));
    let (Ok(task), 2..) = (request.task.parse(), revision.0) else {
        let text = format!("load of {:.40} at revision {revision} is malformed", request.task);
        return Err(Failure::new(Code::InvalidArgument, text));
    };
    let loader = client.keyspace(&job.hidden_keyspace(request.collect)).loader_at(revision);
    let path = result_path(results, (job, task, request.attempt));
    let read = tokio::task::spawn_blocking(move || read_pairs(&path, &request)).await;
    let read = read.unwrap_or_else(|error| Err(error.into())).map_err(|error| {
        Failure::new(Code::NotFound, format!("result of {task} of job {job}: {error}"))
    })?;
    let Some((pairs, next)) = read else { return Ok(None) };
    loader.load(LoadData::Pairs(pairs)).await.map(|()| Some(next))
}

/// The pairs of one load and the offset after them; `None` if a line has no key of the range.
fn read_pairs(path: &Path, request: &JobLoadRequest) -> io::Result<Option<(Vec<KeyValue>, u64)>> {
    let JobLoadRequest { start, end, .. } = request;
    let format = if request.plain { LineFormat::Plain } else { LineFormat::Escaped };
    // Cuts are keys as lines have them. A key that is escaped in another way may be in two parts.
    let is_inside = |pair: &KeyValue, line: &[u8]| {
        let key = format.encode(&pair.key);
        let is_canonical =
            line.strip_prefix(&key[..]).is_some_and(|it| matches!(it, [] | [b'\t' | b'\n', ..]));
        is_canonical && key[..] >= start[..] && (end.is_empty() || key[..] < end[..])
    };
    let mut file = io::BufReader::new(File::open(path)?);
    let mut next = file.seek(io::SeekFrom::Start(request.offset))?;
    let (mut pairs, mut bytes, mut line) = (Vec::new(), 0, Vec::new());
    while bytes < LOAD_BYTES && read_line(&mut file, &mut line)? > 0 {
        let pair = pair(&line, format, Revision(request.revision).prev());
        let Some(pair) = pair.ok().filter(|it| is_inside(it, &line)) else { return Ok(None) };
        (next, bytes) = (next + line.len() as u64, bytes + pair.cost());
        pairs.push(pair);
    }
    Ok(Some((pairs, next)))
}

fn read_line(from: &mut impl BufRead, line: &mut Vec<u8>) -> io::Result<usize> {
    line.clear();
    from.take(LINE_BYTES_MAX as u64 + 1).read_until(b'\n', line)
}

fn pair(line: &[u8], format: LineFormat, revision: Revision) -> Result<KeyValue, String> {
    if line.len() > LINE_BYTES_MAX {
        return Err(format!("is longer than {LINE_BYTES_MAX} bytes"));
    }
    let line = line.trim_suffix(b"\n");
    let mut fields = line.splitn(2, |byte| *byte == b'\t').map(|field| format.decode(field));
    let (key, value) = (fields.next().unwrap_or_default(), fields.next().unwrap_or_default());
    if key.is_empty() {
        return Err("has an empty key".to_owned());
    }
    let (create_revision, mod_revision) = (revision, revision);
    Ok(KeyValue { key, value, create_revision, mod_revision, version: 1, lease: None })
}

fn unreadable(error: io::Error) -> JobError {
    error.downcast().unwrap_or_else(|other| JobError::Function(other.to_string()))
}

pub(super) fn refused(failure: Failure) -> JobError {
    JobError::Function(format!("output keyspace: {}", failure.message))
}
