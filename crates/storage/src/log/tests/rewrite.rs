//! Shards that can't cut their logs, beside a busy one.

use super::*;
use crate::disk::{Disk, OpenMode};

const STUCK: ShardId = ShardId(9);

fn open_rewriting(disk: &MemDisk) -> LogWriter {
    let mut log = open(disk).0;
    log.rewrite_beyond(6);
    log
}

/// Fills a segment with every four entries. Returns the most segments that the log has had.
fn keep_busy(log: &mut LogWriter, indexes: std::ops::Range<u64>) -> usize {
    let counts = indexes.map(|index| {
        let records = [put(1, index, 1, &[0; 850]), start(1, index, 1, StartReason::Cut)];
        assert_eq!(log.write(&batch(&records)).unwrap().entries.len(), 1, "copies aren't reported");
        log.segment_count()
    });
    counts.max().unwrap()
}

fn append(log: &mut LogWriter, lane: &mut ShardLog, entry: Entry) -> Location {
    lane.append(std::slice::from_ref(&entry));
    let written =
        log.write(&batch(&[LogRecord::Entry { shard: STUCK, entry }])).unwrap().entries[0];
    lane.located(written.index, written.term, written.location);
    written.location
}

#[test]
fn shard_that_never_cuts_its_log_keeps_its_entries_and_few_segments() {
    let disk = MemDisk::new(1);
    let mut log = open_rewriting(&disk);
    let mut lane = ShardLog::new(STUCK, 0, Some(log.reader()));
    (1..=4).for_each(|index| _ = append(&mut log, &mut lane, entry(index, 1, b"old")));
    assert!(keep_busy(&mut log, 1..100) <= 8);
    append(&mut log, &mut lane, entry(3, 2, b"new"));
    assert!(keep_busy(&mut log, 100..200) <= 8);
    let expected = [entry(1, 1, b"old"), entry(2, 1, b"old"), entry(3, 2, b"new")];
    assert_eq!(entries(&lane), expected);
    disk.crash_to_synced();
    let recovered = open(&disk).1.shards.remove(&STUCK).unwrap();
    assert_eq!((entries(&recovered.log), recovered.damaged), (expected.to_vec(), None));
}

#[test]
fn long_log_of_a_stopped_shard_takes_a_small_multiple_of_its_size() {
    let mut log = open_rewriting(&MemDisk::new(1));
    for index in 1..=80 {
        log.write(&batch(&[put(STUCK.0, index, 1, &[0; 850])])).unwrap();
    }
    let own = log.segment_count();
    let most = keep_busy(&mut log, 1..800);
    assert!(most <= 3 * own + 8, "{most} segments for {own}");
}

#[test]
fn log_that_is_mostly_needed_is_not_copied() {
    let mut log = open_rewriting(&MemDisk::new(1));
    for index in 1..100 {
        assert!(log.write(&batch(&[put(1, index, 1, &[0; 850])])).unwrap().bytes < 1000);
    }
}

#[test]
fn damaged_entry_keeps_its_segment_until_its_loss_is_recorded() {
    let disk = MemDisk::new(1);
    let mut log = open_rewriting(&disk);
    let mut lane = ShardLog::new(STUCK, 0, None);
    append(&mut log, &mut lane, entry(1, 1, b"intact"));
    let at = append(&mut log, &mut lane, entry(2, 1, b"last"));
    let path = segment::segment_path(Path::new(DIR), at.segment);
    let file = disk.open(&path, OpenMode::Write).unwrap();
    file.write_at(u64::from(at.offset + at.len - 1), b"!").unwrap();
    assert!(keep_busy(&mut log, 1..50) > 12);
    log = open_rewriting(&disk);
    keep_busy(&mut log, 50..100);
    assert!(log.segment_count() <= 8);
    let recovered = open(&disk).1.shards.remove(&STUCK).unwrap();
    assert!(recovered.damaged.is_some());
    assert_eq!(entries(&recovered.log), [entry(1, 1, b"intact")]);
}
