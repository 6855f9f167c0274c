//! The file with the schedules of one stream's index.

use atoll_api::control_op::SavedSchedule;
use atoll_api::pull_load::PullLoad;
use bytes::Bytes;

use crate::blocks::BlockWriter;
use crate::error::BackupError;
use crate::folder::Folder;
use crate::manifest::{DataFile, SCHEDULE_FILES};

/// With the largest messages, a command then has about 850 KiB.
const PER_BLOCK: usize = 48;

/// Writes schedules in blocks.
pub struct ScheduleFile {
    folder: Folder,
    number: u64,
    stream: Bytes,
    pending: Vec<SavedSchedule>,
    /// Present from the first block on.
    writer: Option<BlockWriter>,
}

impl ScheduleFile {
    /// `number` is that of the stream's file of messages.
    pub fn new(folder: &Folder, number: u64, stream: &Bytes) -> Self {
        Self {
            folder: folder.clone(),
            number,
            stream: stream.clone(),
            pending: Vec::new(),
            writer: None,
        }
    }

    /// The name of the file.
    pub fn name(number: u64) -> String {
        format!("{SCHEDULE_FILES}{number}")
    }

    /// Adds a schedule.
    pub fn push(&mut self, schedule: SavedSchedule) -> Result<(), BackupError> {
        self.pending.push(schedule);
        if self.pending.len() == PER_BLOCK { self.flush() } else { Ok(()) }
    }

    /// Returns `None` if there was no schedule.
    pub fn finish(mut self) -> Result<Option<DataFile>, BackupError> {
        self.flush()?;
        let summary = self.writer.map(BlockWriter::finish).transpose()?;
        Ok(summary.map(|it| DataFile::new(Self::name(self.number), it)))
    }

    fn flush(&mut self) -> Result<(), BackupError> {
        if self.pending.is_empty() {
            return Ok(());
        }
        let writer = match &mut self.writer {
            Some(writer) => writer,
            none => none.insert(BlockWriter::create(&self.folder, &Self::name(self.number))?),
        };
        writer
            .write(&PullLoad::Schedules(std::mem::take(&mut self.pending)).to_data(&self.stream))?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_block_of_schedules_stays_in_memory() {
        let temporary = tempfile::tempdir().unwrap();
        let folder = Folder::new(temporary.path());
        for (count, blocks) in [(2, 1), (100 * PER_BLOCK, 100)] {
            let mut file = ScheduleFile::new(&folder, 1, &Bytes::new());
            for _ in 0..count {
                file.push(SavedSchedule {
                    name: "a".into(),
                    record: Bytes::new(),
                    is_paused: false,
                })
                .unwrap();
                assert!(file.pending.len() < PER_BLOCK);
            }
            let file = file.finish().unwrap().unwrap();
            assert_eq!(file.name, "schedules-1");
            let mut reader = file.open(&folder).unwrap();
            assert_eq!(std::iter::from_fn(|| reader.next_block().unwrap()).count(), blocks);
        }
    }
}
