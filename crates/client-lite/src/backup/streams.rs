//! Saves streams as they are at the moment of the snapshot of keys. `stream_views` copies them, or
//! `compat` in a cluster without [`Feature::StreamViews`].

use std::time::SystemTime;

use atoll_api::load_op::UNACKNOWLEDGED_MAX;
use atoll_api::pull_load::{OFFSETS_MAX, PullLoad};
use atoll_backup_files::blocks::BlockWriter;
use atoll_backup_files::error::BackupError;
use atoll_backup_files::folder::Folder;
use atoll_backup_files::manifest::{DataFile, Key, PULL_FILES, SavedPartitions};
use atoll_base::Feature;
use atoll_cluster::Catalog;
use atoll_cluster::catalog::partitions::Partitions;

use super::message_file::{CopiedStreams, PreviousFiles};
use super::saved_stream::SavedStream;
use super::stream_sources::StreamSources;
use super::transfer::Backup;
use super::{compat, stream_views};
use crate::{Bytes, ConsumerPosition, KeyspaceId, LoadData, Retention, Snapshot};

pub(super) struct StreamBackup<'a> {
    sources: StreamSources<'a>,
    copied: CopiedStreams,
    /// When the snapshot was found.
    pub(super) taken_at: SystemTime,
}

impl<'a> StreamBackup<'a> {
    /// Copies the messages of all streams, and returns a snapshot of the same moment.
    pub(super) async fn take(
        transfer: &'a Backup,
        keyspaces: &'a [String],
        previous: PreviousFiles,
    ) -> Result<(Self, Snapshot), BackupError> {
        let mut sources = StreamSources::read(transfer, keyspaces).await?;
        let (snapshot, taken_at, copied) = if keyspaces.is_empty() {
            // Only leaderless keyspaces are saved.
            (transfer.client.snapshot_at(Vec::new()), SystemTime::now(), CopiedStreams::new())
        } else if sources.catalog.format().has(Feature::StreamViews) {
            stream_views::copy(&mut sources, previous).await?
        } else {
            compat::copy(&mut sources, previous).await?
        };
        Ok((Self { sources, copied, taken_at }, snapshot))
    }

    /// The catalog right after the snapshot was found.
    pub(super) fn catalog(&self) -> &Catalog {
        &self.sources.catalog
    }

    /// Names the streams that the snapshot lacks.
    pub(super) fn warnings(&self) -> Vec<String> {
        let warning = |it: &Partitions| {
            let name = it.stream.escape_ascii();
            format!("stream {name} is left out: it was created with partitions during the backup")
        };
        self.sources.left_out.iter().map(warning).collect()
    }

    /// Completes the files of the partitioned streams of a keyspace.
    pub(super) fn finish_partitioned(
        &mut self,
        parent: KeyspaceId,
    ) -> Result<Vec<SavedPartitions>, BackupError> {
        let records = self.sources.partitioned.clone().into_iter().filter(|it| it.parent == parent);
        let save = |record: Partitions| {
            let streams = self.finish(&record.keyspace_name())?;
            Ok(SavedPartitions { stream: Key(record.stream), partitions: record.count, streams })
        };
        records.map(save).collect()
    }

    /// Completes the files of a keyspace: its streams, their messages, their consumers.
    pub(super) fn finish(&mut self, keyspace: &str) -> Result<Vec<DataFile>, BackupError> {
        let streams = self.copied.extract_if(.., |(of, _), _| of == keyspace);
        let streams = streams.map(|((_, name), (saved, file))| (name, saved, Some(file)));
        stream_files(&self.sources.transfer.folder, keyspace, streams.collect())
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
    let mut additions = Vec::new();
    for (stream, saved, messages) in all {
        let SavedStream { info, extras, pull, .. } = saved;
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
        positions.push(LoadData::Consumers { stream, consumers });
    }
    if !streams.is_empty() {
        files.insert(0, write(folder, format!("streams-{keyspace}"), streams)?);
        files.push(write(folder, format!("consumers-{keyspace}"), positions)?);
    }
    if !additions.is_empty() {
        files.push(write(folder, format!("{PULL_FILES}{keyspace}"), additions)?);
    }
    Ok(files)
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
