//! Saves streams as they are at the moment of the snapshot of keys. `stream_views` copies them, or
//! `stream_rounds` before cluster format 4.

use std::time::SystemTime;

use atoll_api::pull_load::PullLoad;
use atoll_cluster::Catalog;
use atoll_cluster::catalog::partitions::Partitions;

use super::error::BackupError;
use super::files::blocks::BlockWriter;
use super::files::folder::Folder;
use super::files::manifest::{DataFile, Key, PULL_FILES, SavedPartitions};
use super::message_file::{CopiedStreams, PreviousFiles};
use super::saved_stream::SavedStream;
use super::stream_sources::StreamSources;
use super::transfer::Backup;
use super::{stream_rounds, stream_views};
use crate::{Bytes, ClusterFormat, ConsumerPosition, KeyspaceId, LoadData, Retention, Snapshot};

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
        } else if sources.catalog.format() >= ClusterFormat::V4 {
            stream_views::copy(&mut sources, previous).await?
        } else {
            stream_rounds::copy(&mut sources, previous).await?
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
        let consumers = saved.info.consumers.iter().cloned().map(ConsumerPosition::from).collect();
        let SavedStream { info, extras, pull, .. } = saved;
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

fn write(folder: &Folder, name: String, blocks: Vec<LoadData>) -> Result<DataFile, BackupError> {
    let mut writer = BlockWriter::create(folder, &name)?;
    for block in blocks {
        writer.write(&block)?;
    }
    Ok(DataFile::new(name, writer.finish()?))
}
