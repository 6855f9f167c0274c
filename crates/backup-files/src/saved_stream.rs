//! The positions of a stream and its consumers, and the files that hold them.

use atoll_api::control_op::SavedControl;
use atoll_api::load_op::UNACKNOWLEDGED_MAX;
use atoll_api::pull_load::{ERRORS_MAX, OFFSETS_MAX, PullLoad};
use atoll_api::pull_op::{Acks, Extras, Keep};
use atoll_api::pull_query::{Described, PullInfo};
use atoll_api::queue_op::{SavedError, SavedPostponement};
use atoll_api::{ConsumerPosition, LoadData, Retention, StreamInfo};
use bytes::Bytes;

use crate::blocks::BlockWriter;
use crate::error::BackupError;
use crate::folder::Folder;
use crate::manifest::{CONTROL_FILES, DataFile, ERROR_FILES, POSTPONED_FILES, PULL_FILES};

/// A stream without its messages.
#[derive(Clone)]
pub struct SavedStream {
    /// Its options, offsets and consumers.
    pub info: StreamInfo,
    /// As [`Described::extras`].
    pub extras: Option<Extras>,
    /// As [`Described::edits`].
    pub edits: u64,
    /// Whether messages were removed after the first one that is kept.
    pub has_gaps: bool,
    /// By name.
    pub pull: Vec<PullInfo>,
    /// How many pull consumers it has, with those that are left out.
    pub consumer_count: u64,
    /// Its schedules, and the pauses and limits of its consumers.
    pub controls: Vec<SavedControl>,
    /// The last errors of jobs, in pages with the name of their consumer.
    pub errors: Vec<(Bytes, Vec<SavedError>)>,
    /// The times of postponed jobs, in the same way.
    pub postponed: Vec<(Bytes, Vec<SavedPostponement>)>,
    /// The file with the schedules that are not among `controls`.
    pub schedules: Option<DataFile>,
}

impl SavedStream {
    /// Leaves out the consumers that only serve one reader: they expire and take no acks.
    #[must_use]
    pub fn new(mut info: StreamInfo, described: Described, mut pull: Vec<PullInfo>) -> Self {
        let is_reader = |it: &mut PullInfo| it.options.idle_ms > 0 && it.options.acks == Acks::None;
        for reader in pull.extract_if(.., is_reader) {
            info.consumers.retain(|consumer| consumer.name != reader.name);
        }
        let has_gaps = described.next.saturating_sub(described.messages) > described.first;
        let Described { extras, edits, consumers: consumer_count, .. } = described;
        Self {
            info,
            extras,
            edits,
            has_gaps,
            pull,
            consumer_count,
            controls: Vec::new(),
            errors: Vec::new(),
            postponed: Vec::new(),
            schedules: None,
        }
    }

    /// Whether a copy that began after this many edits can be continued: a restore must leave out
    /// exactly those of its messages that were removed since.
    pub fn fits_copy_after(&self, edits: u64) -> bool {
        // Without extras, an edit has changed a message.
        if self.extras.is_none() && self.edits != edits {
            return false;
        }
        !self.has_gaps || self.edits == edits && !self.removes_settled()
    }

    /// Whether an acknowledgement can remove a message.
    fn removes_settled(&self) -> bool {
        self.info.options.retention == Retention::Work
            || self.extras.as_ref().is_some_and(|it| it.keep != Keep::Limits)
    }
}

/// Writes the files of streams and of consumers. Returns them and those of the messages, in the
/// order of loading.
pub fn stream_files(
    folder: &Folder,
    keyspace: &str,
    all: Vec<(Bytes, SavedStream, Option<DataFile>)>,
) -> Result<Vec<DataFile>, BackupError> {
    let (mut streams, mut files, mut positions) = (Vec::new(), Vec::new(), Vec::new());
    let (mut additions, mut controls) = (Vec::new(), Vec::new());
    let mut schedule_files = Vec::new();
    let mut errors = Vec::new();
    let mut postponed = Vec::new();
    for (stream, saved, messages) in all {
        postponed.extend(postponements(&stream, &saved));
        let SavedStream {
            info,
            extras,
            pull,
            controls: own_controls,
            errors: pages,
            schedules,
            ..
        } = saved;
        for (consumer, page) in pages {
            for some in page.chunks(ERRORS_MAX) {
                errors.push(PullLoad::Errors(consumer.clone(), some.to_vec()).to_data(&stream));
            }
        }
        let mut consumers: Vec<_> =
            info.consumers.into_iter().map(ConsumerPosition::from).collect();
        for position in &mut consumers {
            additions.extend(split_off_offsets(&stream, position));
        }
        streams.push(LoadData::Stream {
            stream: stream.clone(),
            options: info.options,
            first: info.first,
        });
        files.extend(messages);
        additions.extend(pull.into_iter().map(|it| PullLoad::Consumer(it).to_data(&stream)));
        if let Some(extras) = &extras {
            streams.push(PullLoad::Extras(extras.clone()).to_data(&stream));
            additions.push(PullLoad::End.to_data(&stream));
        }
        if info.options.retention == Retention::Work || extras.is_some() {
            // Its last messages may be removed; their offsets stay used.
            let (stream, options) = (stream.clone(), info.options);
            positions.push(LoadData::Stream { stream, options, first: info.next });
        }
        controls.extend(own_controls.into_iter().map(|it| PullLoad::Control(it).to_data(&stream)));
        schedule_files.extend(schedules);
        positions.push(LoadData::Consumers { stream, consumers });
    }
    if !streams.is_empty() {
        files.insert(0, write(folder, format!("streams-{keyspace}"), streams)?);
        files.push(write(folder, format!("consumers-{keyspace}"), positions)?);
    }
    if !additions.is_empty() {
        files.push(write(folder, format!("{PULL_FILES}{keyspace}"), additions)?);
    }
    if !errors.is_empty() {
        files.push(write(folder, format!("{ERROR_FILES}{keyspace}"), errors)?);
    }
    if !postponed.is_empty() {
        files.push(write(folder, format!("{POSTPONED_FILES}{keyspace}"), postponed)?);
    }
    // They come last, because a schedule publishes as soon as it is loaded.
    if !controls.is_empty() {
        files.push(write(folder, format!("{CONTROL_FILES}{keyspace}"), controls)?);
    }
    files.extend(schedule_files);
    Ok(files)
}

fn postponements(stream: &Bytes, saved: &SavedStream) -> impl Iterator<Item = LoadData> {
    saved.postponed.iter().flat_map(move |(consumer, page)| {
        let parts = page.chunks(OFFSETS_MAX);
        parts.map(move |some| PullLoad::Postponed(consumer.clone(), some.to_vec()).to_data(stream))
    })
}

/// If a position has too many offsets for one command, moves its cursor back to the first one, and
/// returns the additions that advance it again.
fn split_off_offsets(stream: &Bytes, position: &mut ConsumerPosition) -> Vec<LoadData> {
    if position.unacknowledged.len() <= UNACKNOWLEDGED_MAX {
        return Vec::new();
    }
    let all = std::mem::take(&mut position.unacknowledged);
    let end = std::mem::replace(&mut position.cursor, all[0]);
    let cursors = all.iter().copied().step_by(OFFSETS_MAX).skip(1).chain([end]);
    let addition = |(offsets, cursor): (&[u64], u64)| {
        let (consumer, offsets) = (position.name.clone(), offsets.to_vec());
        PullLoad::Unacknowledged { consumer, offsets, cursor }.to_data(stream)
    };
    all.chunks(OFFSETS_MAX).zip(cursors).map(addition).collect()
}

fn write(folder: &Folder, name: String, blocks: Vec<LoadData>) -> Result<DataFile, BackupError> {
    let mut writer = BlockWriter::create(folder, &name)?;
    for block in blocks {
        writer.write(&block)?;
    }
    Ok(DataFile::new(name, writer.finish()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn additions_have_the_offsets_of_a_large_position() {
        let all: Vec<u64> = (5..).step_by(2).take(UNACKNOWLEDGED_MAX + 1).collect();
        let mut position = ConsumerPosition {
            name: "c".into(),
            by_key: false,
            tries: 0,
            hold_ms: 0,
            cursor: 1 << 30,
            unacknowledged: all.clone(),
        };
        for data in split_off_offsets(&"s".into(), &mut position) {
            let LoadData::Messages { messages, .. } = data else { panic!("{data:?}") };
            let Some(Ok(PullLoad::Unacknowledged { offsets, cursor, .. })) =
                PullLoad::of(&messages)
            else {
                panic!("{messages:?}")
            };
            assert!(offsets[0] == position.cursor && offsets.len() <= OFFSETS_MAX);
            position.unacknowledged.extend(offsets);
            position.cursor = cursor;
        }
        assert!(position.unacknowledged == all && position.cursor == 1 << 30);
    }
}
