//! The data files of a backup: checksummed blocks, each the data of one `load` command.

use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::SystemTime;

use atoll_api::{KeyValue, LoadData};
use atoll_base::LeaseId;
use atoll_base::checksum::{crc32c, crc32c_append};
use atoll_base::codec::{DecodeError, Reader, Writer};
use atoll_fs::objects::Upload;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::encryption::{Identity, Recipient};
use super::folder::Folder;
use super::packing::{BLOCK_BYTES_MAX, Counts, Packed, pack};
use crate::error::BackupError;

const HEADER_BYTES: usize = 8;
/// The content of a file's last block.
const END: &[u8] = b"\xff";
/// The first byte of a block of pairs that begins with their expiry times.
const WITH_TIMES: u8 = 0xfe;
/// As [`WITH_TIMES`], with a lease after each time. Only in packed blocks.
const WITH_LEASES: u8 = 0xfb;
/// One large sync at the end would stall the log of a node on the same disk.
const UNSYNCED_BYTES_MAX: u64 = 4 << 20;

/// A pair and the time at which it expires.
pub type SavedPair = (KeyValue, Option<SystemTime>);

/// Key count, size and checksum of a file.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Summary {
    /// The number of keys.
    pub keys: u64,
    /// How many of the keys expire.
    #[serde(default)]
    pub expiring: u64,
    /// The size of the file.
    pub bytes: u64,
    /// The length of the content of the packed blocks before packing.
    #[serde(default, skip_serializing_if = "is_default")]
    pub unpacked_bytes: u64,
    /// Checksum of all block headers, which contain the checksums of the blocks.
    crc32c: u32,
}

impl Summary {
    fn add(&mut self, header: &[u8], content_bytes: usize, counts: Counts) {
        self.bytes += (header.len() + content_bytes) as u64;
        self.crc32c = crc32c_append(self.crc32c, header);
        self.keys += counts.keys;
        self.expiring += counts.expiring;
        self.unpacked_bytes += counts.unpacked_bytes;
    }
}

/// Whether a field is left out of the manifest.
pub(super) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

fn keys_in(data: &LoadData) -> u64 {
    if let LoadData::Pairs(pairs) = data { pairs.len() as u64 } else { 0 }
}

/// Returns a function that makes an error with the operation and the path.
pub fn failed(operation: &str, path: &Path) -> impl Fn(io::Error) -> BackupError + use<> {
    let what = format!("{operation} of {}", path.display());
    move |error| BackupError::local(&what, &error)
}

/// Returns the error for a damaged file.
pub fn damaged(path: &Path, cause: impl std::fmt::Display) -> BackupError {
    BackupError::Local(format!("backup is damaged: {}: {cause}", path.display()))
}

/// Opens a file that only its owner can read for appending.
pub fn open_private(path: &Path) -> io::Result<File> {
    OpenOptions::new().append(true).create(true).mode(0o600).open(path)
}

/// Appends blocks. Holds no open file, because there is one writer per stream.
pub struct BlockWriter {
    path: PathBuf,
    summary: Summary,
    synced_bytes: u64,
    /// `None` if blocks are not packed.
    recipients: Option<Vec<Recipient>>,
    /// Gets the blocks in place of the file. The mutex only makes the writer `Sync`.
    upload: Option<Mutex<Box<dyn Upload>>>,
}

/// The state of a data file after an interrupted backup.
pub enum Recovered {
    /// The file is complete.
    Complete(Summary),
    /// The writer continues after this key.
    Partial(BlockWriter, Option<Bytes>),
}

impl BlockWriter {
    /// Starts an empty file in a local folder.
    pub fn create(folder: &Folder, name: &str) -> Result<Self, BackupError> {
        Self::new(folder, name).truncate(Summary::default())
    }

    /// Starts an object, which appears when it is finished.
    pub fn upload(folder: &Folder, name: &str, upload: Box<dyn Upload>) -> Self {
        Self { upload: Some(upload.into()), ..Self::new(folder, name) }
    }

    fn new(folder: &Folder, name: &str) -> Self {
        let recipients = folder.packs().then(|| folder.recipients.clone());
        let (path, summary) = (folder.join(name), Summary::default());
        Self { path, summary, synced_bytes: 0, recipients, upload: None }
    }

    /// Whether it has no block yet.
    pub fn is_empty(&self) -> bool {
        self.summary.bytes == 0
    }

    /// Continues after the last intact block of a file, which may be missing. An encrypted file
    /// that is incomplete starts over, because its last key can't be read.
    pub fn recover(folder: &Folder, name: &str) -> Result<Recovered, BackupError> {
        let writer = Self::new(folder, name);
        let file = open_private(&writer.path).map_err(failed("creation", &writer.path))?;
        let mut reader = BlockReader::open(folder, name, None)?;
        let (mut intact, mut last_key) = (Summary::default(), None);
        loop {
            match reader.read_block() {
                Ok(Block::Data(LoadData::Pairs(mut pairs))) => {
                    (intact, last_key) = (reader.read, pairs.pop().map(|it| it.key).or(last_key));
                }
                Ok(Block::Encrypted) => {}
                Ok(Block::End) => {
                    file.sync_all().map_err(failed("sync", &writer.path))?;
                    return Ok(Recovered::Complete(reader.read));
                }
                _ => return Ok(Recovered::Partial(writer.truncate(intact)?, last_key)),
            }
        }
    }

    fn truncate(self, summary: Summary) -> Result<Self, BackupError> {
        let cut = open_private(&self.path).and_then(|file| file.set_len(summary.bytes));
        cut.map_err(failed("creation", &self.path))?;
        Ok(Self { summary, ..self })
    }

    /// Appends a block and returns its size before packing.
    pub fn write(&mut self, data: &LoadData) -> Result<u64, BackupError> {
        self.write_encoded(&data.to_bytes(), Counts { keys: keys_in(data), ..Counts::default() })
    }

    /// Appends a block of pairs and returns its size before packing.
    pub fn write_pairs(&mut self, pairs: Vec<SavedPair>) -> Result<u64, BackupError> {
        let (pairs, times): (Vec<_>, Vec<_>) = pairs.into_iter().unzip();
        let (keys, expiring) = (pairs.len() as u64, times.iter().flatten().count() as u64);
        if expiring == 0 {
            return self.write(&LoadData::Pairs(pairs));
        }
        let mut w = Writer::default();
        let has_leases = self.recipients.is_some() && pairs.iter().any(|it| it.lease.is_some());
        w.u8(if has_leases { WITH_LEASES } else { WITH_TIMES }).varint(keys);
        for (pair, time) in pairs.iter().zip(times) {
            w.varint(time.map_or(0, |time| millis(time).max(1)));
            if has_leases {
                w.optional(pair.lease, |w, lease| w.varint(lease.0));
            }
        }
        w.raw(&LoadData::Pairs(pairs).to_bytes());
        self.write_encoded(&w.finish(), Counts { keys, expiring, unpacked_bytes: 0 })
    }

    fn write_encoded(&mut self, content: &[u8], mut counts: Counts) -> Result<u64, BackupError> {
        let mut packed = None;
        if let Some(recipients) = &self.recipients {
            counts.unpacked_bytes = content.len() as u64;
            packed = Some(pack(content, counts, recipients)?);
        }
        let stored = packed.as_deref().unwrap_or(content);
        let length = stored.len().max(content.len());
        if length > BLOCK_BYTES_MAX as usize {
            let text = format!("a block has {length} bytes, limit is {BLOCK_BYTES_MAX}");
            return Err(failed("write", &self.path)(io::Error::other(text)));
        }
        self.append(stored, counts).map_err(failed("write", &self.path))?;
        Ok(content.len() as u64)
    }

    /// Makes the file complete and durable.
    pub fn finish(mut self) -> Result<Summary, BackupError> {
        self.append(END, Counts::default()).map_err(failed("write", &self.path))?;
        let upload = self.upload.map(|it| it.into_inner().unwrap_or_else(PoisonError::into_inner));
        upload.map_or(Ok(()), Upload::finish).map_err(failed("write", &self.path))?;
        Ok(self.summary)
    }

    fn append(&mut self, content: &[u8], counts: Counts) -> io::Result<()> {
        let header = [content.len() as u32, crc32c(content)].map(u32::to_le_bytes).concat();
        self.summary.add(&header, content.len(), counts);
        if let Some(upload) = &mut self.upload {
            let upload = upload.get_mut().unwrap_or_else(PoisonError::into_inner);
            return upload.write_all(&header).and_then(|()| upload.write_all(content));
        }
        let mut file = OpenOptions::new().append(true).open(&self.path)?;
        file.write_all(&header)?;
        file.write_all(content)?;
        if content == END || self.summary.bytes - self.synced_bytes >= UNSYNCED_BYTES_MAX {
            file.sync_data()?;
            self.synced_bytes = self.summary.bytes;
        }
        Ok(())
    }
}

/// Reads and checks the blocks of a file.
pub struct BlockReader {
    path: PathBuf,
    file: Box<dyn Read + Send>,
    size: u64,
    identities: Vec<Identity>,
    expected: Option<Summary>,
    read: Summary,
    block: u64,
    block_bytes: u64,
    /// The expiry times in the block that was read last.
    times: Vec<Option<SystemTime>>,
}

enum Block {
    Data(LoadData),
    /// Its checksum is right, and the reader has no private key.
    Encrypted,
    End,
}

impl BlockReader {
    /// Opens a data file.
    pub fn open(
        folder: &Folder,
        name: &str,
        expected: Option<Summary>,
    ) -> Result<Self, BackupError> {
        let path = folder.join(name);
        let (file, size) = folder.open(name).map_err(failed("read", &path))?;
        Ok(Self { expected, identities: folder.identities.clone(), ..Self::new(path, file, size) })
    }

    fn new(path: PathBuf, file: Box<dyn Read + Send>, size: u64) -> Self {
        let (read, times, identities) = Default::default();
        Self { path, file, size, identities, expected: None, read, block: 0, block_bytes: 0, times }
    }

    /// Checks all blocks. Without a private key, it checks only the checksums of encrypted ones.
    pub fn summary(mut self) -> Result<Summary, BackupError> {
        while !matches!(self.read_block()?, Block::End) {}
        Ok(self.read)
    }

    /// The size of the block that was read last, after unpacking.
    pub fn block_bytes(&self) -> u64 {
        self.block_bytes
    }

    /// The next block; `None` at the end of a complete file.
    pub fn next_block(&mut self) -> Result<Option<LoadData>, BackupError> {
        match self.read_block()? {
            Block::Data(data) => Ok(Some(data)),
            Block::Encrypted => Err(self.bad("is encrypted")),
            Block::End => Ok(None),
        }
    }

    fn read_block(&mut self) -> Result<Block, BackupError> {
        self.block += 1;
        let mut header = [[0; 4]; HEADER_BYTES / 4];
        self.read_exact(header.as_flattened_mut())?;
        let [length, crc] = header.map(u32::from_le_bytes);
        if length > BLOCK_BYTES_MAX {
            return Err(self.bad(format!("has {length} bytes, limit is {BLOCK_BYTES_MAX}")));
        }
        let size = self.size;
        if self.read.bytes + u64::from(length) > size {
            return Err(self.bad("is truncated"));
        }
        let mut content = vec![0; length as usize];
        self.read_exact(&mut content)?;
        if crc32c(&content) != crc {
            return Err(self.bad("has a wrong checksum"));
        }
        let (block, counts) = self.unpack(content.into()).map_err(|cause| self.bad(cause))?;
        self.read.add(header.as_flattened(), length as usize, counts);
        let differs = size != self.read.bytes || self.expected.is_some_and(|all| all != self.read);
        if matches!(block, Block::End) && differs {
            return Err(damaged(&self.path, "it is not the file that backup.json describes"));
        }
        Ok(block)
    }

    fn unpack(&mut self, mut content: Bytes) -> Result<(Block, Counts), String> {
        let malformed = |error| format!("cannot be decoded: {error}");
        let mut counts = Counts::default();
        if content == END {
            return Ok((Block::End, counts));
        }
        if let Some(packed) = Packed::decode(&content).map_err(malformed)? {
            counts = packed.counts;
            if packed.is_encrypted && self.identities.is_empty() {
                return Ok((Block::Encrypted, counts));
            }
            content = packed.unpack(&self.identities)?;
        }
        self.block_bytes = content.len() as u64;
        let data = self.decode(content).map_err(malformed)?;
        counts.keys = keys_in(&data);
        counts.expiring = self.times.iter().flatten().count() as u64;
        Ok((Block::Data(data), counts))
    }

    /// The next block of a file of pairs.
    pub fn next_pairs(&mut self) -> Result<Option<Vec<SavedPair>>, BackupError> {
        let Some(block) = self.next_block()? else { return Ok(None) };
        let LoadData::Pairs(pairs) = block else { return Err(self.bad("has no keys")) };
        let mut times = self.times.drain(..);
        Ok(Some(pairs.into_iter().map(|pair| (pair, times.next().flatten())).collect()))
    }

    fn decode(&mut self, content: Bytes) -> Result<LoadData, DecodeError> {
        self.times.clear();
        let Some(kind @ (WITH_TIMES | WITH_LEASES)) = content.first().copied() else {
            return LoadData::from_bytes(content);
        };
        let (mut r, mut leases) = (Reader::new(content.slice(1..)), Vec::new());
        for _ in 0..r.varint("expiry times")? {
            let ms = r.varint("expiry time")?;
            self.times.push((ms > 0).then(|| from_millis(ms)));
            if kind == WITH_LEASES {
                leases.push(r.optional("lease", Reader::varint)?.map(LeaseId));
            }
        }
        let mut data = LoadData::from_bytes(r.rest())?;
        if let LoadData::Pairs(pairs) = &mut data {
            pairs.iter_mut().zip(leases).for_each(|(pair, lease)| pair.lease = lease);
        }
        Ok(data)
    }

    fn read_exact(&mut self, buffer: &mut [u8]) -> Result<(), BackupError> {
        self.file.read_exact(buffer).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => self.bad("is truncated"),
            _ => failed("read", &self.path)(error),
        })
    }

    fn bad(&self, cause: impl std::fmt::Display) -> BackupError {
        damaged(&self.path, format!("block {} {cause}", self.block))
    }
}

/// A time as the files store it: in milliseconds since 1970.
#[must_use]
pub fn millis(time: SystemTime) -> u64 {
    let elapsed = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX)
}

/// The time this many milliseconds after 1970.
#[must_use]
pub fn from_millis(ms: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + std::time::Duration::from_millis(ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_blocks() {
        let reader = |bytes: Vec<u8>| {
            let size = bytes.len() as u64;
            BlockReader::new(PathBuf::new(), Box::new(io::Cursor::new(bytes)), size)
        };
        let block = |content: &[u8]| {
            let header = [content.len() as u32, crc32c(content)].map(u32::to_le_bytes);
            [header.as_flattened(), content].concat()
        };
        let pair = atoll_api::KeyValue { key: "k".into(), value: "v".into(), ..Default::default() };
        let pairs = LoadData::Pairs(vec![pair]).to_bytes().to_vec();
        let with_time = [&[WITH_TIMES, 1, 1], &pairs[..]].concat();
        let with_lease = [&[WITH_LEASES, 1, 1, 1, 7], &pairs[..]].concat();
        let leased = reader(block(&with_lease)).next_pairs().unwrap().unwrap();
        assert_eq!(leased[0].0.lease, Some(LeaseId(7)));
        atoll_fuzz::check_from([block(&pairs)], |file| reader(file.to_vec()).next_block());
        atoll_fuzz::check_from([pairs, with_time, with_lease], |content| {
            reader(block(&content)).next_pairs()
        });
    }
}
