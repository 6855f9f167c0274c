//! The log's thread on a disk that fills up and has space again.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use atoll_base::{Entry, EntryKind, LaneId, LogIndex, LogWriteId, ShardId, Term};
use atoll_node::{Input, LogWrite};
use atoll_storage::disk::OpenMode;
use atoll_storage::{
    Disk, DiskFile, LogBatch, LogOptions, LogRecord, MemDisk, MemEngine, StartReason, WrittenEntry,
};

use super::*;
use crate::config;
use crate::driver::disk::disk_reserve::DiskReserve;
use crate::driver::metrics::node_metrics::Metrics;
use crate::driver::node::ctx;
use crate::driver::queues::work::LogJob;

const SHARD: ShardId = ShardId(7);
const LANE: LaneId = LaneId(0);
const LONG: Duration = Duration::from_secs(60);

/// Injected disk faults.
#[derive(Default)]
struct Faults {
    /// The number of writes that will fail with a full disk.
    failing_writes: AtomicU64,
}

#[derive(Clone)]
struct FaultyDisk(MemDisk, Arc<Faults>);

struct FaultyFile(Box<dyn DiskFile>, Arc<Faults>);

impl Disk for FaultyDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(FaultyFile(self.0.open(path, mode)?, self.1.clone())))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        self.0.list(dir)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.0.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.0.remove(path)
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.0.create_dir_all(dir)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.0.sync_dir(dir)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.0.exists(path)
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        self.0.free_bytes(path)
    }
}

impl DiskFile for FaultyFile {
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.0.read_at(offset, buf)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let reserve = &self.1.failing_writes;
        if reserve.try_update(SeqCst, SeqCst, |left| left.checked_sub(1)).is_ok() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.0.write_at(offset, bytes)
    }

    fn sync(&self) -> io::Result<()> {
        self.0.sync()
    }

    fn allocate_zeroed(&self, len: u64) -> io::Result<()> {
        self.0.allocate_zeroed(len)
    }

    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }
}

/// A log on a faulty disk, written by its thread.
struct Log {
    disk: MemDisk,
    faults: Arc<Faults>,
    ctx: Arc<NodeContext>,
    running: Running,
    last: u64,
    inbox: Vec<Input>,
    _folder: tempfile::TempDir,
}

fn open(disk: FaultyDisk) -> (LogWriter, u64) {
    let options =
        LogOptions { segment_bytes: 64 << 10, record_bytes_max: 9 << 10, ..LogOptions::default() };
    let (writer, recovered) = LogWriter::open(Arc::new(disk), Path::new("/log"), options).unwrap();
    assert_eq!(recovered.warnings, Vec::<String>::new());
    let last = recovered.shards.get(&SHARD).map_or(0, |shard| shard.log.last_index().0);
    (writer, last)
}

/// A context without a running node.
fn ctx_in(folder: &Path) -> Arc<NodeContext> {
    let command = config::matches_of(clap::Command::new("t").no_binary_name(true));
    let data = format!("--data={}", folder.display());
    let flags = command.try_get_matches_from(["--node-id=1", &data, "--lanes=1"]).unwrap();
    let config = config::load_flags(&flags).unwrap();
    let reserve = DiskReserve::open(folder, 0, 0);
    ctx(&config, 1, Arc::new(MemEngine::new()), Metrics::new().0, reserve)
}

impl Log {
    fn start() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let (disk, faults) = (MemDisk::new(1), Arc::new(Faults::default()));
        let ctx = ctx_in(folder.path());
        let (writer, _) = open(FaultyDisk(disk.clone(), faults.clone()));
        let running = start(writer, ctx.clone()).unwrap();
        Self { disk, faults, ctx, running, last: 0, inbox: Vec::new(), _folder: folder }
    }

    /// Enqueues the next write, as a lane does.
    fn push(&mut self, bytes: usize) {
        self.last += 1;
        let entry = Entry {
            term: Term(1),
            index: LogIndex(self.last),
            kind: EntryKind::Commands,
            payload: vec![7; bytes].into(),
        };
        let batch = LogBatch { records: vec![LogRecord::Entry { shard: SHARD, entry }] };
        let ticket = LogWriteId(self.last);
        self.ctx
            .log
            .push(LogJob { lane: LANE, write: LogWrite { ticket, batch, ..LogWrite::default() } });
    }

    /// Waits until the last write is durable, and checks that writes are reported in order.
    fn written(&mut self) {
        let mailbox = self.ctx.lanes.mailbox(LANE);
        let (mut reported, until) = (0, Instant::now() + LONG);
        while reported < self.last {
            assert!(Instant::now() < until, "{reported} of {} are written", self.last);
            mailbox.take(&mut self.inbox, Some(Duration::from_secs(1)));
            for input in self.inbox.drain(..) {
                let Input::Written { ticket, entries } = input else { continue };
                assert!(reported == 0 || ticket.0 == reported + 1, "{} after {reported}", ticket.0);
                let [WrittenEntry { index, .. }] = entries[..] else { panic!("{entries:?}") };
                assert_eq!(index.0, ticket.0);
                reported = ticket.0;
            }
        }
    }
}

#[tokio::test]
async fn write_retries_until_disk_has_space() {
    let mut log = Log::start();
    log.push(100);
    log.written();
    log.faults.failing_writes.store(3, SeqCst);
    log.push(100);
    let until = Instant::now() + LONG;
    while !log.ctx.disk_full.is_full() {
        assert!(Instant::now() < until, "the full disk is reported");
        std::thread::yield_now();
    }
    log.push(100);
    log.written();
    assert!(!log.ctx.disk_full.is_full());
    log.ctx.log.close();
    log.running.ended().await;
    assert_eq!(open(FaultyDisk(log.disk, Arc::default())).1, log.last, "it holds every write");
}

#[tokio::test]
async fn surplus_segments_are_deleted_one_at_a_time_unless_the_disk_needs_the_space() {
    let folder = tempfile::tempdir().unwrap();
    let (mut writer, _) = open(FaultyDisk(MemDisk::new(1), Arc::default()));
    writer.defer_removals();
    for index in (1..=100).map(LogIndex) {
        let payload = vec![7; 8 << 10].into();
        let entry = Entry { term: Term(1), index, kind: EntryKind::Commands, payload };
        let records = vec![LogRecord::Entry { shard: SHARD, entry }];
        writer.write(&[LogBatch { records }]).unwrap();
    }
    let (first, reason) = (LogIndex(100), StartReason::Cut);
    let cut = LogRecord::LogStart { shard: SHARD, first, prev_term: Term(1), reason };
    writer.write(&[LogBatch { records: vec![cut] }]).unwrap();
    writer.maintain().unwrap();
    let surplus = writer.surplus_spares();
    let mut worker = Worker::new(writer, ctx_in(folder.path()));
    worker.ctx.metrics.disk_free.set(1 << 40);
    worker.next_removal = Instant::now() + LONG;
    worker.remove_surplus();
    assert_eq!(worker.writer.surplus_spares(), surplus);

    worker.ctx.metrics.disk_free.set(3 * worker.ctx.log_segment_bytes);
    let began = Instant::now();
    worker.remove_surplus();
    assert!(worker.writer.surplus_spares() <= 3, "of {surplus}");
    assert!(worker.next_removal >= began + Duration::from_millis(500), "64 MiB at 128 MiB/s");
}
