//! Saves streams as they are at the moment of the snapshot of keys. `stream_views` copies them.

use std::time::SystemTime;

use atoll_backup_files::error::BackupError;
use atoll_backup_files::manifest::{DataFile, Key, SavedPartitions};
use atoll_backup_files::saved_stream::stream_files;
use atoll_cluster::Catalog;
use atoll_cluster::catalog::partitions::Partitions;

use super::message_file::{CopiedStreams, PreviousFiles};
use super::stream_sources::StreamSources;
use super::stream_views;
use super::transfer::Backup;
use crate::{KeyspaceId, Snapshot};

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
        } else {
            stream_views::copy(&mut sources, previous).await?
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
