//! Job records, stored as ordinary keys of the keyspace `atoll.jobs`. See `docs/formats/job.md`.

use std::fmt;

use atoll_base::codec::{DecodeError, Reader, Writer, unknown};
use atoll_base::{KeyspaceId, NodeId};
use atoll_job::{InputFile, Job, PartSummary, ShardRange, Split, SplitRange, Work};
use bytes::Bytes;

use super::regions::MapReduceRegions;

/// The keyspace of jobs. It has one shard, and is created when it is first needed.
pub const KEYSPACE: &str = "atoll.jobs";
/// The version byte of every record.
const VERSION: u8 = 1;
/// The version byte of an input with checksums. Cluster format 3.
const VERSION_WITH_CHECKSUMS: u8 = 2;
/// Format 3: [`MapReduceInput::regions`], followed by an input of an earlier version.
const VERSION_WITH_REGIONS: u8 = 3;
/// Format 4: [`MapReduceInput::keyspaces`], followed by an input of an earlier version.
const VERSION_WITH_KEYSPACES: u8 = 4;

/// The number of a job, from 1.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct MapReduceId(pub u64);

impl MapReduceId {
    /// The keyspace that an attempt of [`Task::Collect`] fills.
    #[must_use]
    pub fn hidden_keyspace(self, attempt: u64) -> String {
        format!("atoll.job.{self}.{attempt:x}")
    }

    /// The job that such a keyspace belongs to.
    #[must_use]
    pub fn of_hidden_keyspace(name: &str) -> Option<Self> {
        name.strip_prefix("atoll.job.")?.split_once('.')?.0.parse().ok().map(Self)
    }
}

impl fmt::Display for MapReduceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// One task of a job.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Task {
    /// Maps a split.
    Map(u32),
    /// Reduces a part.
    Reduce(u32),
    /// Gathers parts from the nodes' own disks: into a hidden keyspace, or into a file to print.
    Collect,
    /// Gives the output folder or keyspace its name.
    Publish,
}

impl Task {
    /// The name of the file in which an attempt leaves its result.
    #[must_use]
    pub fn file_name(self, attempt: u64) -> String {
        format!("{self}-{attempt:016x}")
    }

    /// The attempt in a path that ends with such a name.
    #[must_use]
    pub fn attempt_of_file(path: &str) -> Option<u64> {
        u64::from_str_radix(path.rsplit_once('-')?.1, 16).ok()
    }
}

impl fmt::Display for Task {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Map(number) => write!(f, "m{number}"),
            Self::Reduce(number) => write!(f, "r{number}"),
            Self::Collect => f.write_str("collect"),
            Self::Publish => f.write_str("publish"),
        }
    }
}

impl std::str::FromStr for Task {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let number = |digits: &str| digits.parse().map_err(|_| ());
        match text.split_at_checked(1) {
            Some(("m", digits)) => Ok(Self::Map(number(digits)?)),
            Some(("r", digits)) => Ok(Self::Reduce(number(digits)?)),
            _ if text == "collect" => Ok(Self::Collect),
            _ if text == "publish" => Ok(Self::Publish),
            _ => Err(()),
        }
    }
}

/// The phase of a job. It only advances (JOB-2).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Phase {
    /// Map tasks run.
    Map,
    /// Reduce tasks run, and map tasks whose results were lost.
    Reduce,
    /// The parts become the output.
    Publish,
    /// The output is complete.
    Done,
    /// A task failed too often.
    Failed,
    /// A user cancelled it.
    Cancelled,
}

impl Phase {
    const ALL: [Self; 6] =
        [Self::Map, Self::Reduce, Self::Publish, Self::Done, Self::Failed, Self::Cancelled];

    /// Whether the phase is final.
    #[must_use]
    pub fn is_final(self) -> bool {
        self >= Self::Done
    }
}

impl fmt::Display for Phase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Map => "map",
            Self::Reduce => "reduce",
            Self::Publish => "publish",
            Self::Done => "done",
            Self::Failed => "failed",
            Self::Cancelled => "cancelled",
        })
    }
}

/// `job/ID`: a job and its progress.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MapReduceRecord {
    /// The job's definition. The programs' files are in [`MapReduceInput`].
    pub job: Job,
    /// The folder for files until the job is done, which the client made beside the output folder.
    /// Empty without one: results are then on the disks of the nodes.
    pub staging: String,
    /// The current phase.
    pub phase: Phase,
    /// The number of map tasks.
    pub maps: u32,
    /// Bytes of input.
    pub input_bytes: u64,
    /// True if map tasks write the parts.
    pub is_map_only: bool,
    /// The most parts that it gets if their number is not fixed.
    pub parts_max: u32,
    /// Pages of the [`MapReduceInput`].
    pub pages: u32,
    /// Failures of one task after which the job fails.
    pub attempts_max: u32,
    /// First keys of all parts but the first. Empty before the reduce phase.
    pub cuts: Vec<Bytes>,
    /// Why it failed, or empty.
    pub error: String,
}

impl MapReduceRecord {
    /// The number of reduce tasks; 0 as long as it is unknown.
    #[must_use]
    pub fn reduces(&self) -> u32 {
        match self.phase {
            Phase::Map => 0,
            _ if self.is_map_only => 0,
            _ => self.cuts.len() as u32 + 1,
        }
    }

    /// True if results are in one folder that all nodes of the job see.
    #[must_use]
    pub fn has_shared_folder(&self) -> bool {
        !self.staging.is_empty()
    }

    /// The tasks that write parts, in their order.
    pub fn writers(&self) -> impl Iterator<Item = Task> + use<> {
        let is_map_only = self.is_map_only;
        let count = if is_map_only { self.maps } else { self.reduces() };
        (0..count).map(
            move |number| {
                if is_map_only { Task::Map(number) } else { Task::Reduce(number) }
            },
        )
    }

    /// The record's bytes.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = Writer::default();
        out.u8(VERSION);
        encode_job(&self.job, &mut out);
        out.bytes(self.staging.as_bytes()).u8(self.phase as u8);
        out.varint(self.maps.into())
            .varint(self.input_bytes)
            .u8(self.is_map_only.into())
            .varint(self.parts_max.into());
        out.varint(self.pages.into()).varint(self.attempts_max.into());
        out.list(&self.cuts, |cut, out| _ = out.bytes(cut));
        out.bytes(self.error.as_bytes());
        out.finish().into()
    }

    /// # Errors
    /// [`DecodeError`] if the record is malformed.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut input = start(bytes)?;
        let job = decode_job(&mut input)?;
        Ok(Self {
            job,
            staging: input.string("staging folder")?,
            phase: input.one_of("phase", &Phase::ALL)?,
            maps: input.varint_u32("maps")?,
            input_bytes: input.varint("input bytes")?,
            is_map_only: input.u8("map only")? == 1,
            parts_max: input.varint_u32("parts max")?,
            pages: input.varint_u32("pages")?,
            attempts_max: input.varint_u32("attempts max")?,
            cuts: input.list("cuts", |input| input.bytes("cut"))?,
            error: input.string("error")?,
        })
    }
}

/// `job/ID/claim/TASK/N`: a node runs a task. It is attached to the node's lease.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ClaimRecord {
    /// The node.
    pub node: NodeId,
    /// A number that no other attempt has.
    pub attempt: u64,
}

impl ClaimRecord {
    /// The record's bytes.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = Writer::default();
        out.u8(VERSION).varint(self.node.0).u64_fixed(self.attempt);
        out.finish().into()
    }

    /// # Errors
    /// [`DecodeError`] if the record is malformed.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut input = start(bytes)?;
        Ok(Self { node: NodeId(input.varint("node")?), attempt: input.u64_fixed("attempt")? })
    }
}

/// `job/ID/done/TASK`: the one result of a task.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DoneRecord {
    /// The node that ran it.
    pub node: NodeId,
    /// The attempt, which names the file.
    pub attempt: u64,
    /// How long it took, in milliseconds.
    pub millis: u64,
    /// The part that it wrote, or the length of the map result.
    pub part: PartSummary,
    /// Sampled keys of a map result, each with the bytes that it stands for.
    pub keys: Vec<(Bytes, u64)>,
    /// Counters of programs, by `GROUP,NAME`.
    pub counters: Vec<(String, i64)>,
    /// Records that were left out, and why.
    pub skipped: Vec<String>,
    /// The end of the programs' log.
    pub log: String,
}

impl DoneRecord {
    /// The record's bytes.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = Writer::default();
        out.u8(VERSION).varint(self.node.0).u64_fixed(self.attempt).varint(self.millis);
        out.varint(self.part.bytes).varint(self.part.lines);
        out.list(&self.keys, |(key, bytes), out| _ = out.bytes(key).varint(*bytes));
        out.list(&self.counters, |(name, total), out| {
            out.bytes(name.as_bytes()).u64_fixed(total.cast_unsigned());
        });
        out.list(&self.skipped, |record, out| _ = out.bytes(record.as_bytes()));
        out.bytes(self.log.as_bytes());
        out.finish().into()
    }

    /// # Errors
    /// [`DecodeError`] if the record is malformed.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut input = start(bytes)?;
        Ok(Self {
            node: NodeId(input.varint("node")?),
            attempt: input.u64_fixed("attempt")?,
            millis: input.varint("milliseconds")?,
            part: PartSummary { bytes: input.varint("bytes")?, lines: input.varint("lines")? },
            keys: input.list("keys", |input| Ok((input.bytes("key")?, input.varint("bytes")?)))?,
            counters: input.list("counters", |input| {
                Ok((input.string("counter name")?, input.u64_fixed("counter")?.cast_signed()))
            })?,
            skipped: input.list("skipped", |input| input.string("skipped record"))?,
            log: input.string("log")?,
        })
    }
}

/// `job/ID/fail/TASK/N`: a failed attempt, or `job/ID/blocked/NODE`: a node can't run the job.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FailRecord {
    /// The node.
    pub node: NodeId,
    /// The error message.
    pub error: String,
    /// The end of the programs' log.
    pub log: String,
}

impl FailRecord {
    /// The record's bytes.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = Writer::default();
        out.u8(VERSION).varint(self.node.0);
        out.bytes(self.error.as_bytes()).bytes(self.log.as_bytes());
        out.finish().into()
    }

    /// # Errors
    /// [`DecodeError`] if the record is malformed.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut input = start(bytes)?;
        let node = NodeId(input.varint("node")?);
        Ok(Self { node, error: input.string("error")?, log: input.string("log")? })
    }
}

/// Data that tasks need and the scheduler does not, stored in pages at `input/ID/PAGE`.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct MapReduceInput {
    /// The input of each map task.
    pub splits: Vec<Split>,
    /// Local files of the programs.
    pub files: Vec<(String, Bytes)>,
    /// [`InputFile::checksum`] for each range of each split. Empty before cluster format 3.
    pub checksums: Vec<u32>,
    /// What the policies of the input keyspaces allowed when the job was submitted.
    pub regions: MapReduceRegions,
    /// The input keyspaces, so that no task reads another one that has taken a name. Empty before
    /// cluster format 4, and from older clients.
    pub keyspaces: Vec<(String, KeyspaceId)>,
}

impl MapReduceInput {
    /// The bytes, to be cut into pages.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = Writer::default();
        if !self.keyspaces.is_empty() {
            out.u8(VERSION_WITH_KEYSPACES).list(&self.keyspaces, |(name, id), out| {
                out.bytes(name.as_bytes()).varint(id.0.into());
            });
        }
        if !self.regions.policy.is_empty() {
            self.regions.write(out.u8(VERSION_WITH_REGIONS));
        }
        if self.checksums.is_empty() {
            out.u8(VERSION);
        } else {
            out.u8(VERSION_WITH_CHECKSUMS);
            out.list(&self.checksums, |checksum, out| _ = out.varint((*checksum).into()));
        }
        out.varint(self.splits.len() as u64);
        for split in &self.splits {
            out.varint(split.ranges.len() as u64);
            for SplitRange { file, bytes } in &split.ranges {
                out.bytes(file.name.as_bytes()).varint(file.input.into()).varint(file.len);
                out.u64_fixed(file.modified.cast_unsigned()).varint(bytes.start).varint(bytes.end);
            }
            out.varint(split.shards.len() as u64);
            for ShardRange { keyspace, input, start, end, revision } in &split.shards {
                out.bytes(keyspace.as_bytes()).varint((*input).into()).varint(*revision);
                out.bytes(start).u8(end.is_some().into()).bytes(end.as_deref().unwrap_or_default());
            }
        }
        out.list(&self.files, |(name, content), out| _ = out.bytes(name.as_bytes()).bytes(content));
        out.finish().into()
    }

    /// # Errors
    /// [`DecodeError`] if the input is malformed.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let (bytes, keyspaces) = if bytes.first() == Some(&VERSION_WITH_KEYSPACES) {
            let mut input = Reader::new(bytes.slice(1..));
            let keyspaces = input.list("keyspaces", |input| {
                Ok((input.string("keyspace")?, KeyspaceId(input.varint_u32("keyspace id")?)))
            })?;
            (input.rest(), keyspaces)
        } else {
            (bytes, Vec::new())
        };
        let (bytes, regions) = if bytes.first() == Some(&VERSION_WITH_REGIONS) {
            let mut input = Reader::new(bytes.slice(1..));
            let regions = MapReduceRegions::read(&mut input)?;
            (input.rest(), regions)
        } else {
            (bytes, MapReduceRegions::default())
        };
        let (mut input, checksums) = if bytes.first() == Some(&VERSION_WITH_CHECKSUMS) {
            let mut input = Reader::new(bytes.slice(1..));
            let checksums = input.list("checksums", |input| input.varint_u32("checksum"))?;
            (input, checksums)
        } else {
            (start(bytes)?, Vec::new())
        };
        let range = |input: &mut Reader| {
            let file = InputFile {
                name: input.string("file name")?,
                input: input.varint_u32("input")?,
                len: input.varint("file length")?,
                modified: input.u64_fixed("time")?.cast_signed(),
            };
            Ok(SplitRange { file, bytes: input.varint("start")?..input.varint("end")? })
        };
        let shard = |input: &mut Reader| {
            let (keyspace, of) = (input.string("keyspace")?, input.varint_u32("input")?);
            let (revision, start) = (input.varint("revision")?, input.bytes("start")?);
            let has_end = input.u8("has end")? == 1;
            // The field is stored also if the range has no end.
            let end = has_end.then_some(input.bytes("end")?);
            Ok(ShardRange { keyspace, input: of, start, end, revision })
        };
        let split = |input: &mut Reader| {
            Ok(Split { ranges: input.list("ranges", range)?, shards: input.list("shards", shard)? })
        };
        let splits = input.list("splits", split)?;
        let files =
            input.list("files", |input| Ok((input.string("name")?, input.bytes("content")?)))?;
        input.finish("job input")?;
        Ok(Self { splits, files, checksums, regions, keyspaces })
    }
}

fn encode_job(job: &Job, out: &mut Writer) {
    match &job.work {
        Work::BuiltIn(name) => out.u8(0).bytes(name.as_bytes()),
        Work::Programs { map, reduce: None } => out.u8(1).bytes(map.as_bytes()),
        Work::Programs { map, reduce: Some(reduce) } => {
            out.u8(2).bytes(map.as_bytes()).bytes(reduce.as_bytes())
        }
    };
    out.list(&job.inputs, |input, out| _ = out.bytes(input.as_bytes()));
    out.bytes(job.output.as_deref().unwrap_or_default().as_bytes());
    out.bytes(job.folder.to_string_lossy().as_bytes());
    out.varint(job.parts.unwrap_or(0).into())
        .u8(job.whole_files.into())
        .varint(job.skip_bad.into());
    out.bytes(job.combine.as_deref().unwrap_or_default().as_bytes());
    out.varint(job.key_fields.into()).varint(job.part_fields.unwrap_or(0).into());
}

fn decode_job(input: &mut Reader) -> Result<Job, DecodeError> {
    let mut job = match input.u8("work")? {
        0 => Job::new(&input.string("function")?),
        1 => Job::programs(&input.string("map")?, None),
        2 => Job::programs(&input.string("map")?, Some(&input.string("reduce")?)),
        value => return Err(unknown("work", value)),
    };
    job.inputs = input.list("inputs", |input| input.string("input"))?;
    job.output = Some(input.string("output")?).filter(|output| !output.is_empty());
    job.folder = input.string("folder")?.into();
    job.parts = Some(input.varint_u32("parts")?).filter(|parts| *parts > 0);
    job.whole_files = input.u8("whole files")? == 1;
    job.skip_bad = input.varint_u32("skip bad")?;
    job.combine = Some(input.string("combine")?).filter(|command| !command.is_empty());
    job.key_fields = input.varint_u32("key fields")?;
    job.part_fields = Some(input.varint_u32("part fields")?).filter(|fields| *fields > 0);
    Ok(job)
}

fn start(bytes: Bytes) -> Result<Reader, DecodeError> {
    let mut input = Reader::new(bytes);
    input.version(VERSION, "version").map(|()| input)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_job_records() {
        atoll_fuzz::check(MapReduceRecord::decode);
        atoll_fuzz::check(ClaimRecord::decode);
        atoll_fuzz::check(DoneRecord::decode);
        atoll_fuzz::check(FailRecord::decode);
        atoll_fuzz::check(MapReduceInput::decode);
    }
}
