//! The simulated log thread of a node: one write and one sync at a time for all lanes, on the real
//! log writer over the simulated disk.
//!
//! A write takes virtual time and reaches the disk when it ends. A node that loses power in the
//! middle of one leaves an unsynced write behind, for the disk to tear.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use atoll_base::{LaneId, LogIndex, NodeId, Rng, ShardId, Term};
use atoll_node::LogWrite;
use atoll_node::health::LogProgress;
use atoll_storage::log::SEGMENTS_BEFORE_REWRITE;
use atoll_storage::{
    Disk, Location, LogBatch, LogError, LogOptions, LogReaderHandle, LogRecord, LogWriter, MemDisk,
    Recovered, WrittenEntry,
};

use crate::shell::Shell;

/// Where a node keeps its log.
pub(crate) fn log_dir() -> PathBuf {
    Path::new("/node/log").to_path_buf()
}

/// The result of a write.
pub(crate) enum WriteEnd {
    /// Durable: each lane's write with the locations of its entries.
    Done(Vec<(LaneId, LogWrite, Vec<WrittenEntry>)>),
    /// No space: it is tried again.
    Full,
    /// The disk failed: the process must abort.
    Failed(String),
}

/// The log thread's state.
pub(crate) struct SimLog {
    writer: LogWriter,
    queued: VecDeque<(LaneId, LogWrite)>,
    writing: Vec<(LaneId, LogWrite)>,
    /// An entry from before the last write, so damage to it is not taken for a torn tail.
    // Allowed by docs/formats/log.md: "looks like a torn one and is truncated, with a warning"
    older: Option<Location>,
    newest: Option<Location>,
    progress: LogProgress,
    /// Whether the thread syncs a file that is not part of the log, to measure the disk.
    is_trying_disk: bool,
}

impl SimLog {
    pub(crate) fn open(
        disk: &MemDisk,
        options: &LogOptions,
    ) -> Result<(Self, Recovered, LogReaderHandle), LogError> {
        let disk: Arc<dyn Disk> = Arc::new(disk.clone());
        let (writer, recovered) = LogWriter::open(disk, &log_dir(), options.clone())?;
        let reader = writer.reader();
        let (queued, writing, progress) = Default::default();
        let (older, newest) = (None, None);
        let this = Self { writer, queued, writing, older, newest, progress, is_trying_disk: false };
        Ok((this, recovered, reader))
    }

    pub(crate) fn older(&self) -> Option<Location> {
        self.older
    }

    pub(super) fn newest(&self) -> Option<Location> {
        self.newest
    }

    /// The entries of the write in progress, unless it has none, or has other records too.
    pub(super) fn only_entries(&self) -> Option<Vec<(ShardId, LogIndex, Term)>> {
        let records = self.writing.iter().flat_map(|(_, write)| &write.batch.records);
        let entries = records.map(|record| match record {
            LogRecord::Entry { shard, entry } => Some((*shard, entry.index, entry.term)),
            _ => None,
        });
        entries.collect::<Option<Vec<_>>>().filter(|all| !all.is_empty())
    }

    /// Queues a lane's write.
    pub(crate) fn push(&mut self, lane: LaneId, write: LogWrite) {
        self.queued.push_back((lane, write));
    }

    /// Writes not yet durable.
    pub(crate) fn backlog(&self) -> usize {
        self.queued.len() + self.writing.len()
    }

    pub(crate) fn progress(&self) -> LogProgress {
        LogProgress { is_busy: self.backlog() > 0 || self.is_trying_disk, ..self.progress }
    }

    /// Counts a write that the disk has completed or refused after this time.
    pub(crate) fn count_write(&mut self, took: Duration) {
        self.progress.writes += 1;
        self.progress.last_sync = took;
    }

    /// Starts the next write if none is in progress; true when it did.
    pub(crate) fn start(&mut self) -> bool {
        if self.is_trying_disk || !self.writing.is_empty() || self.queued.is_empty() {
            return false;
        }
        self.writing.extend(self.queued.drain(..));
        true
    }

    /// Starts a trial of the disk if the thread is idle; true when it did.
    pub(crate) fn start_trial(&mut self) -> bool {
        let is_idle = !self.progress().is_busy;
        self.is_trying_disk |= is_idle;
        is_idle
    }

    /// Ends the trial; false if a write is in progress instead.
    pub(crate) fn finish_trial(&mut self) -> bool {
        std::mem::take(&mut self.is_trying_disk)
    }

    /// Performs the write, after its simulated latency.
    pub(crate) fn finish(&mut self) -> WriteEnd {
        let batches = self.writing.iter_mut().map(|(_, write)| std::mem::take(&mut write.batch));
        let batches: Vec<LogBatch> = batches.collect();
        match self.writer.write(&batches) {
            Ok(written) => {
                if written.bytes > 0 {
                    self.older = self.newest;
                }
                self.newest = written.entries.last().map(|e| e.location).or(self.newest);
                let mut entries = written.entries.into_iter();
                let mut done = Vec::with_capacity(self.writing.len());
                for ((lane, mut write), batch) in self.writing.drain(..).zip(batches) {
                    let is_entry = |it: &&LogRecord| matches!(it, LogRecord::Entry { .. });
                    let count = batch.records.iter().filter(is_entry).count();
                    write.batch = batch;
                    done.push((lane, write, entries.by_ref().take(count).collect()));
                }
                WriteEnd::Done(done)
            }
            Err(error) => {
                for ((_, write), batch) in self.writing.iter_mut().zip(batches) {
                    write.batch = batch;
                }
                match error {
                    LogError::DiskFull { .. } => WriteEnd::Full,
                    other => WriteEnd::Failed(other.to_string()),
                }
            }
        }
    }

    /// See [`LogWriter::take_pins`] and [`LogWriter::excess_segments`].
    pub(crate) fn take_pins(&mut self) -> Option<(Vec<(ShardId, LogIndex)>, usize)> {
        let pins = self.writer.take_pins();
        (self.writer.take_shrunk() || !pins.is_empty())
            .then(|| (pins, self.writer.excess_segments()))
    }

    /// Lets the writer copy old entries. Random runs are too short to reach the real threshold, so
    /// every second node with small segments has none.
    pub(crate) fn allow_rewrites(&mut self, node: NodeId, shell: &Shell) {
        let is_eager = shell.shape.log.segment_bytes <= 32 << 10 && node.0.is_multiple_of(2);
        let usual = SEGMENTS_BEFORE_REWRITE + shell.mix.log_budget;
        self.writer.rewrite_beyond(if is_eager { 0 } else { usual });
    }

    /// Runs log maintenance if no write is pending. After an error the process must abort.
    pub(crate) fn maintain(&mut self) -> Result<(), String> {
        if self.backlog() > 0 {
            return Ok(());
        }
        match self.writer.maintain() {
            Ok(()) | Err(LogError::DiskFull { .. }) => Ok(()),
            Err(other) => Err(other.to_string()),
        }
    }

    /// Power is lost. The write in progress, if any, may have reached the disk without its sync.
    pub(crate) fn lose_power(mut self, disk: &MemDisk, rng: &mut Rng) -> Option<Location> {
        if !self.writing.is_empty() && rng.chance(2, 3) {
            disk.fail_syncs(u64::MAX);
            let _ = self.finish();
            disk.fail_syncs(0);
        }
        self.older
    }
}
