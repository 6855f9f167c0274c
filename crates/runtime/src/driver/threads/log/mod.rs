//! The log thread: group commit, with one write and one fsync for the batches of all lanes.
//!
//! # Invariants
//!
//! * **LOG-1** Nothing is written while an earlier write of the node is not durable.

mod erasure;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use atoll_base::{Code, Failure, LaneId, LogWriteId, NodeId};
use atoll_node::Input;
use atoll_replica::PeerMessage;
use atoll_storage::log::SEGMENTS_BEFORE_REWRITE;
use atoll_storage::{LogBatch, LogError, LogRecord, LogWriter, WrittenAt, WrittenEntry};
use atoll_transport::fatal::{AbortOnPanic, abort};

use super::running::Running;
use crate::driver::disk::disk_full::Observer;
use crate::driver::metrics::node_metrics::observe;
use crate::driver::node_context::NodeContext;
use crate::driver::queues::mailbox::Taken;
use crate::driver::queues::work::LogJob;
use crate::mutex::lock;

/// The file in the data folder that exists while an idle disk is measured.
const TRIAL_FILE: &str = "SYNC.tmp";

/// Idle time before log maintenance runs.
const MAINTAIN_AFTER: Duration = Duration::from_millis(50);

/// Retry interval while the disk is full.
const FULL_RETRY: Duration = Duration::from_millis(200);

/// The free space is checked before a write once so much time has passed, or so many bytes were
/// written, since the last check.
const CHECK_AFTER: Duration = Duration::from_millis(5);
const CHECK_AFTER_BYTES: u64 = 64 << 10;

/// The pace at which segments that are no longer needed are deleted. Freeing the gigabytes of a
/// long log at once stalls the syncs of the whole file system.
const REMOVED_BYTES_PER_SECOND: f64 = (128 << 20) as f64;

/// Starts the thread, which runs until the queue is closed and empty.
pub(crate) fn start(writer: LogWriter, ctx: Arc<NodeContext>) -> std::io::Result<Running> {
    let name = format!("log-{}", ctx.node);
    let mut worker = Worker::new(writer, ctx);
    Running::start(name, move || worker.run())
}

/// Owns the log and consumes its queue.
struct Worker {
    ctx: Arc<NodeContext>,
    writer: LogWriter,
    is_full: bool,
    /// Something was written since the last maintenance.
    wrote: bool,
    /// When the free space was last checked, and the bytes written since then.
    unchecked: Option<(Instant, u64)>,
    /// When the next surplus segment may be deleted.
    next_removal: Instant,
    erasure: Option<erasure::Erasure>,
}

/// Writes that become durable together. A commit empties the group and keeps its memory.
#[derive(Default)]
struct Group {
    lanes: Vec<LaneId>,
    batches: Vec<LogBatch>,
    tickets: Vec<LogWriteId>,
    after: BTreeMap<NodeId, Vec<PeerMessage>>,
}

impl Group {
    /// Drains `jobs` into the group.
    fn fill(&mut self, jobs: &mut Vec<LogJob>) {
        for job in jobs.drain(..) {
            self.lanes.push(job.lane);
            self.tickets.push(job.write.ticket);
            self.batches.push(job.write.batch);
            for (to, mut messages) in job.write.after {
                self.after.entry(to).and_modify(|it| it.append(&mut messages)).or_insert(messages);
            }
        }
    }
}

impl Worker {
    fn new(mut writer: LogWriter, ctx: Arc<NodeContext>) -> Self {
        writer.defer_removals();
        let next_removal = Instant::now();
        Self {
            ctx,
            writer,
            is_full: false,
            wrote: false,
            unchecked: None,
            next_removal,
            erasure: None,
        }
    }

    /// Works until the queue is closed and empty.
    fn run(&mut self) {
        let _guard = AbortOnPanic("the log thread");
        let ctx = self.ctx.clone();
        let (mut jobs, mut group) = (Vec::new(), Group::default());
        loop {
            self.remove_surplus();
            self.erase();
            let has_work = self.wrote || self.erasure.is_some() || self.writer.surplus_spares() > 0;
            match ctx.log.take(&mut jobs, has_work.then_some(MAINTAIN_AFTER)) {
                Taken::Items(waited) => {
                    observe(&ctx.metrics.log_wait, waited);
                    group.fill(&mut jobs);
                    self.commit(&mut group);
                }
                Taken::Nudged if ctx.health.wants_sync.swap(false, Relaxed) => self.try_disk(),
                Taken::TimedOut | Taken::Nudged if self.wrote => self.maintain(),
                Taken::TimedOut | Taken::Nudged => {}
                Taken::Closed => return,
            }
        }
    }

    /// Writes and syncs a group, then notifies lanes and peers. Retries while the disk is full. Any
    /// other error aborts the process, since the disk's contents are then unknown.
    fn commit(&mut self, group: &mut Group) {
        loop {
            lock(&self.ctx.health.log).is_busy = true;
            let is_recent = |(at, bytes): (Instant, u64)| {
                at.elapsed() < CHECK_AFTER && bytes < CHECK_AFTER_BYTES
            };
            if !self.unchecked.is_some_and(is_recent) {
                self.ctx.check_disk_space();
                self.unchecked = Some((Instant::now(), 0));
            }
            let began = Instant::now();
            let result = self.writer.write(&group.batches);
            // A group without records needs no sync, and so says nothing about the disk.
            let synced = result.as_ref().ok().filter(|written| written.bytes > 0);
            self.note_progress(synced.map(|written| written.sync_time));
            match result {
                Ok(written) => return self.done(group, written, began.elapsed()),
                Err(error @ LogError::DiskFull { .. }) => self.full(Some(&error)),
                Err(error) => abort(&format!(
                    "the log can't be written: {error}; what the disk holds is unknown, so this \
                     node stops; start it again to recover from what was synced"
                )),
            }
            self.remove_surplus();
            self.ctx.check_disk_space();
            std::thread::sleep(FULL_RETRY);
        }
    }

    /// Tells the health monitor that the disk has answered, with the time of the sync if it had one.
    fn note_progress(&self, sync: Option<Duration>) {
        let mut log = lock(&self.ctx.health.log);
        log.is_busy = false;
        log.writes += 1;
        match sync {
            Some(time) => log.last_sync = time,
            None => log.writes_without_sync += 1,
        }
    }

    /// Syncs a small file beside the log, to measure the disk.
    fn try_disk(&self) {
        lock(&self.ctx.health.log).is_busy = true;
        let (path, began) = (self.ctx.health.folder.join(TRIAL_FILE), Instant::now());
        let synced = File::create(&path).and_then(|mut file| {
            file.write_all(b"trial")?;
            file.sync_data()
        });
        self.note_progress(synced.ok().map(|()| began.elapsed()));
        let _ = std::fs::remove_file(path);
    }

    fn done(&mut self, group: &mut Group, written: WrittenAt, took: Duration) {
        let metrics = &self.ctx.metrics;
        observe(&metrics.log_write, took.saturating_sub(written.sync_time));
        observe(&metrics.fsync, written.sync_time);
        metrics.log_bytes.inc_by(written.bytes);
        self.report_segments();
        metrics.log_group.observe(group.lanes.len() as f64);
        if let Some(warning) = &written.warning {
            tracing::warn!("{warning}");
        }
        self.wrote = true;
        self.unchecked = self.unchecked.map(|(at, bytes)| (at, bytes + written.bytes));
        self.full(None);
        while let Some((to, messages)) = group.after.pop_first() {
            self.ctx.links.send(to, messages);
        }
        self.notify_lanes(group, written.entries);
        let pins = self.writer.take_pins();
        if self.writer.take_shrunk() || !pins.is_empty() {
            let segments = self.writer.excess_segments();
            self.ctx.lanes.broadcast(|| Input::LogPinned { shards: pins.clone(), segments });
            self.writer.rewrite_beyond(SEGMENTS_BEFORE_REWRITE + self.ctx.log_budget());
        }
    }

    /// Notifies the lanes if the disk-full state changed.
    fn full(&mut self, error: Option<&LogError>) {
        if self.is_full == error.is_some() {
            return;
        }
        self.is_full = error.is_some();
        if let Some(error) = error {
            tracing::error!(%error, "the disk is full: rejecting new data until space is freed");
        } else {
            tracing::info!("disk space recovered");
        }
        let failure = error.map(|e| Failure::new(Code::DiskFull, e.to_string()));
        self.ctx.disk_full.set(Observer::Log, failure, &self.ctx.lanes);
    }

    /// Reports each completed write to its lane, with the locations of its entries.
    fn notify_lanes(&self, group: &mut Group, entries: Vec<WrittenEntry>) {
        let mut entries = entries.into_iter();
        let writes = group.lanes.drain(..).zip(group.tickets.drain(..));
        for ((lane, ticket), batch) in writes.zip(group.batches.drain(..)) {
            let count = batch.records.iter().filter(|r| is_entry(r)).count();
            let entries = entries.by_ref().take(count).collect();
            self.ctx.lanes.scheduler(lane).on_written(Input::Written { ticket, entries });
        }
    }

    /// Deletes a surplus segment if one is due, and more of them while the disk needs the space.
    fn remove_surplus(&mut self) {
        let segment_bytes = self.ctx.log_segment_bytes;
        while let surplus @ 1.. = self.writer.surplus_spares() as u64 {
            let is_urgent = self.ctx.disk_full.is_full()
                || self.ctx.metrics.disk_free.get() < surplus * segment_bytes;
            if !is_urgent && Instant::now() < self.next_removal {
                return;
            }
            if let Err(error) = self.writer.remove_surplus_spare() {
                abort(&format!("the log can't be maintained: {error}"));
            }
            self.report_segments();
            let pause = Duration::from_secs_f64(segment_bytes as f64 / REMOVED_BYTES_PER_SECOND);
            self.next_removal = Instant::now() + pause;
        }
    }

    fn report_segments(&self) {
        let segments = self.writer.segment_count() + self.writer.surplus_spares();
        self.ctx.metrics.log_segments.set(segments as i64);
    }

    /// Runs idle-time work, such as preallocating segments.
    fn maintain(&mut self) {
        let segments = self.writer.segment_count();
        let result = self.writer.maintain();
        self.report_segments();
        // A long log is recycled in several steps.
        self.wrote = self.writer.segment_count() < segments;
        match result {
            Ok(()) => {}
            Err(error @ LogError::DiskFull { .. }) => {
                tracing::warn!(%error, "no disk space to preallocate a log segment");
            }
            Err(error) => abort(&format!("the log can't be maintained: {error}")),
        }
    }
}

fn is_entry(record: &LogRecord) -> bool {
    matches!(record, LogRecord::Entry { .. })
}
