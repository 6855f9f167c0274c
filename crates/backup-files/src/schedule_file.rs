//! The file with the schedules of one stream's index.

use atoll_api::control_op::SavedSchedule;
use atoll_api::pull_load::PullLoad;
use bytes::Bytes;

use crate::blocks::BlockWriter;
use crate::error::BackupError;
use crate::folder::Folder;
use crate::manifest::{CONTROL_FILES, DataFile, SCHEDULE_FILES};

/// With the largest messages, a command then has about 850 KiB.
const PER_BLOCK: usize = 48;

/// Writes schedules so that format 5 can restore them, if it can hold them. It keeps them in memory
/// only until that is decided, which takes about 2 MiB.
pub struct ScheduleFile {
    folder: Folder,
    number: u64,
    stream: Bytes,
    pending: Vec<SavedSchedule>,
    /// Present once the schedules need format 6.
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

    /// The file's names for format 5 and for format 6.
    pub fn names(number: u64) -> [String; 2] {
        // No keyspace has such a name.
        [format!("{CONTROL_FILES}n={number}"), format!("{SCHEDULE_FILES}{number}")]
    }

    /// Adds a schedule.
    pub fn push(&mut self, schedule: SavedSchedule) -> Result<(), BackupError> {
        self.pending.push(schedule);
        if self.pending.len().is_multiple_of(PER_BLOCK) { self.flush() } else { Ok(()) }
    }

    /// Returns `None` if there was no schedule.
    pub fn finish(mut self) -> Result<Option<DataFile>, BackupError> {
        self.flush()?;
        let [of_controls, of_schedules] = Self::names(self.number);
        if let Some(writer) = self.writer {
            return Ok(Some(DataFile::new(of_schedules, writer.finish()?)));
        }
        if self.pending.is_empty() {
            return Ok(None);
        }
        let mut writer = BlockWriter::create(&self.folder, &of_controls)?;
        for schedule in self.pending {
            writer.write(&PullLoad::Control(schedule.into_control()).to_data(&self.stream))?;
        }
        Ok(Some(DataFile::new(of_controls, writer.finish()?)))
    }

    fn flush(&mut self) -> Result<(), BackupError> {
        if self.writer.is_none() && !SavedSchedule::fit_in_controls(&self.pending) {
            let [_, name] = Self::names(self.number);
            self.writer = Some(BlockWriter::create(&self.folder, &name)?);
        }
        let Some(writer) = &mut self.writer else { return Ok(()) };
        for some in std::mem::take(&mut self.pending).chunks(PER_BLOCK) {
            writer.write(&PullLoad::Schedules(some.to_vec()).to_data(&self.stream))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_paused_or_many_schedules_need_the_index_and_few_stay_in_memory() {
        let temporary = tempfile::tempdir().unwrap();
        let folder = Folder::new(temporary.path());
        for (count, is_paused, name, blocks) in [
            (2, false, "controls-n=1", 2),
            (2, true, "schedules-1", 1),
            (100 * PER_BLOCK, false, "schedules-1", 100),
        ] {
            let mut file = ScheduleFile::new(&folder, 1, &Bytes::new());
            for _ in 0..count {
                file.push(SavedSchedule { name: "a".into(), record: Bytes::new(), is_paused })
                    .unwrap();
                assert!(file.pending.len() < SavedSchedule::IN_MEMORY_COUNT_MAX + PER_BLOCK);
            }
            let file = file.finish().unwrap().unwrap();
            assert_eq!(file.name, name);
            let mut reader = file.open(&folder).unwrap();
            assert_eq!(std::iter::from_fn(|| reader.next_block().unwrap()).count(), blocks);
        }
    }
}
