//! The file with the messages of one stream. An incremental backup continues the copy that the
//! previous backup made.

use std::collections::BTreeMap;

use atoll_backup_files::blocks::{BlockWriter, failed};
use atoll_backup_files::error::BackupError;
use atoll_backup_files::folder::Folder;
use atoll_backup_files::manifest::{DataFile, SavedMessages};
use atoll_backup_files::saved_stream::SavedStream;
use atoll_backup_files::schedule_file::ScheduleFile;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use ring::digest::{SHA256, digest};

use super::transfer::blocking;
use crate::{Bytes, KeyspaceId, LoadData, Message, StreamInfo};

/// The files of the previous backup, by the digest of their stream.
pub(super) type PreviousFiles = BTreeMap<String, DataFile>;
/// The streams of a backup with the files of their messages, by keyspace and name.
pub(super) type CopiedStreams = BTreeMap<(String, Bytes), (SavedStream, DataFile)>;

/// The messages of one stream so far.
pub(super) struct MessageFile {
    name: String,
    stream: Bytes,
    writer: BlockWriter,
    start: SavedMessages,
    /// The offset to copy next.
    pub(super) next: u64,
}

impl MessageFile {
    /// The copy starts where the previous backup ended, if that is still valid.
    pub(super) fn create(
        (folder, number): (&Folder, usize),
        (keyspace, stream): (KeyspaceId, &Bytes),
        now: &SavedStream,
        previous: &PreviousFiles,
    ) -> Result<Self, BackupError> {
        let StreamInfo { birth, first, next, .. } = now.info;
        // An encrypted backup does not show the name.
        let whole = [&keyspace.0.to_le_bytes()[..], &birth.to_le_bytes(), stream].concat();
        let digest = BASE64_STANDARD.encode(digest(&SHA256, &whole));
        let copied = previous.get(&digest).and_then(|file| file.messages.as_ref());
        let copied = copied.filter(|it| it.next <= next && now.fits_copy_after(it.edits));
        let from = copied.map_or(first, |copied| copied.next.max(first));
        let start = SavedMessages { stream: digest, edits: now.edits, first, from, next };
        let name = name_of(number);
        let writer = blocking(|| BlockWriter::create(folder, &name))?;
        Ok(Self { name, stream: stream.clone(), writer, start, next: from })
    }

    /// Removes the files of the stream with this number, if they were created.
    pub(super) fn remove(folder: &Folder, number: usize) -> Result<(), BackupError> {
        [ScheduleFile::name(number as u64), name_of(number)].into_iter().try_for_each(|name| {
            let path = folder.join(name);
            match std::fs::remove_file(&path) {
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
                removed => removed.map_err(failed("removal", &path)),
            }
        })
    }

    /// Appends a block, and returns its bytes.
    pub(super) fn write(&mut self, messages: Vec<Message>) -> Result<u64, BackupError> {
        let block = LoadData::Messages { stream: self.stream.clone(), messages };
        blocking(|| self.writer.write(&block))
    }

    /// `info` is the stream at the moment of the snapshot.
    pub(super) fn finish(self, info: &StreamInfo) -> Result<DataFile, BackupError> {
        let messages = Some(SavedMessages { first: info.first, next: info.next, ..self.start });
        let summary = blocking(|| self.writer.finish())?;
        Ok(DataFile { messages, ..DataFile::new(self.name, summary) })
    }
}

fn name_of(number: usize) -> String {
    format!("messages-{number}")
}
