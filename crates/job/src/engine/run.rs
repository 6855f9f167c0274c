//! The output file of a map task: sorted runs, each a sequence of blocks.
//!
//! `docs/formats/job.md` describes the format. A reduce task finds the first block that it needs
//! from the footer, so that it reads only its part of every run. Nothing here is synced: checksums
//! detect damage from a power loss, and the map runs again.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use atoll_base::checksum::crc32c;
use atoll_base::codec::{DecodeError, Reader, Writer};
use atoll_fs::{Disk, DiskFile, OpenMode};
use bytes::Bytes;

use super::yielding::yield_point;
use crate::JobError;

/// Bytes of pairs in a block, unless one pair has more.
pub(crate) const BLOCK_BYTES: usize = 64 << 10;
/// Key bytes that the footer keeps per block. Cuts between parts are never longer, so that a cut
/// compares with a shortened key as with the whole key.
pub(crate) const KEY_BYTES_MAX: usize = 64;
/// Keys in a [`RunSummary`].
const SAMPLE_KEYS: usize = 64;
const HEADER_BYTES: usize = 8;
const TRAILER_BYTES: u64 = 32;
const MAGIC: u32 = 0x6e75_7261;
const VERSION: u32 = 1;

/// A block of a run.
#[derive(Clone, Debug)]
pub(crate) struct Block {
    /// Where its header starts.
    offset: u64,
    /// Bytes of pairs.
    len: u32,
    /// The first key, at most [`KEY_BYTES_MAX`] bytes of it.
    first_key: Bytes,
}

impl Block {
    fn encode(&self, w: &mut Writer) {
        w.varint(self.offset).varint(u64::from(self.len)).bytes(&self.first_key);
    }

    fn decode(r: &mut Reader) -> Result<Self, DecodeError> {
        let (offset, len) = (r.varint("block offset")?, r.varint("block length")? as u32);
        Ok(Self { offset, len, first_key: r.bytes("first key")? })
    }
}

/// The size and key samples of a finished file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RunSummary {
    /// Its length.
    pub bytes: u64,
    /// Keys that are evenly spaced in it, each with the bytes of pairs that it represents.
    pub keys: Vec<(Bytes, u64)>,
}

/// Writes the runs of one attempt.
pub(crate) struct RunWriter {
    file: Box<dyn DiskFile>,
    path: PathBuf,
    attempt: u64,
    offset: u64,
    block: Vec<u8>,
    first_key: Vec<u8>,
    runs: Vec<Vec<Block>>,
}

impl RunWriter {
    pub(crate) fn create(disk: &dyn Disk, path: &Path, attempt: u64) -> Result<Self, JobError> {
        let file = disk.open(path, OpenMode::CreateNew).map_err(JobError::io("create", path))?;
        let mut block = Vec::with_capacity(BLOCK_BYTES + HEADER_BYTES);
        block.resize(HEADER_BYTES, 0);
        let path = path.to_owned();
        Ok(Self { file, path, attempt, offset: 0, block, first_key: Vec::new(), runs: Vec::new() })
    }

    /// Starts a run. Its pairs must follow in the order of their keys.
    pub(crate) fn begin_run(&mut self) {
        self.runs.push(Vec::new());
    }

    pub(crate) fn push(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), JobError> {
        let bytes = key.len() + value.map_or(0, <[u8]>::len) + 2;
        if self.block.len() + bytes > BLOCK_BYTES {
            self.end_block()?;
        }
        if self.block.len() == HEADER_BYTES {
            self.first_key.clear();
            self.first_key.extend_from_slice(&key[..key.len().min(KEY_BYTES_MAX)]);
        }
        push_varint(&mut self.block, key.len());
        push_varint(&mut self.block, value.map_or(0, |value| value.len() + 1));
        self.block.extend_from_slice(key);
        self.block.extend_from_slice(value.unwrap_or_default());
        Ok(())
    }

    pub(crate) fn end_run(&mut self) -> Result<(), JobError> {
        self.end_block()
    }

    fn end_block(&mut self) -> Result<(), JobError> {
        let len = (self.block.len() - HEADER_BYTES) as u32;
        if len == 0 {
            return Ok(());
        }
        yield_point();
        let crc = crc32c(&self.block[HEADER_BYTES..]);
        self.block[..4].copy_from_slice(&len.to_le_bytes());
        self.block[4..HEADER_BYTES].copy_from_slice(&crc.to_le_bytes());
        let first_key = Bytes::copy_from_slice(&self.first_key);
        let run = self.runs.last_mut().expect("pairs are written within a run");
        run.push(Block { offset: self.offset, len, first_key });
        self.write(&self.block)?;
        self.offset += self.block.len() as u64;
        self.block.truncate(HEADER_BYTES);
        Ok(())
    }

    fn write(&self, bytes: &[u8]) -> Result<(), JobError> {
        self.file.write_at(self.offset, bytes).map_err(JobError::io("write", &self.path))
    }

    /// Writes the footer and the trailer.
    pub(crate) fn finish(mut self) -> Result<RunSummary, JobError> {
        let mut footer = Writer::default();
        footer.list(&self.runs, |run, w| _ = w.list(run, Block::encode));
        let footer = footer.finish();
        self.write(&footer)?;
        let mut trailer = Writer::default();
        trailer.u64_fixed(self.offset).u64_fixed(self.attempt);
        trailer.u32_fixed(crc32c(&footer)).u32_fixed(VERSION).u32_fixed(MAGIC);
        let mut trailer = trailer.finish();
        trailer.extend_from_slice(&crc32c(&trailer).to_le_bytes());
        debug_assert_eq!(trailer.len() as u64, TRAILER_BYTES, "the trailer has a fixed length");
        self.offset += footer.len() as u64;
        self.write(&trailer)?;
        Ok(RunSummary { bytes: self.offset + TRAILER_BYTES, keys: sample(&self.runs) })
    }
}

/// First keys of evenly spaced blocks, each with the bytes of pairs that it represents.
fn sample(runs: &[Vec<Block>]) -> Vec<(Bytes, u64)> {
    let blocks: Vec<&Block> = runs.iter().flatten().collect();
    let picked = SAMPLE_KEYS.min(blocks.len());
    let groups = (0..picked).map(|at| {
        let group = at * blocks.len() / picked..(at + 1) * blocks.len() / picked;
        &blocks[group]
    });
    let bytes = |group: &[&Block]| group.iter().map(|block| u64::from(block.len)).sum::<u64>();
    groups.map(|group| (group[0].first_key.clone(), bytes(group))).collect()
}

fn push_varint(out: &mut Vec<u8>, mut value: usize) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

/// The file with the result of a task, which may be on another node.
pub trait ResultFile: Send + Sync {
    /// Its length in bytes.
    fn size(&self) -> u64;

    /// Fills `buffer` with the bytes from `offset` on.
    ///
    /// # Errors
    /// [`JobError::Damaged`] if the task has to run again.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), JobError>;
}

struct LocalFile {
    file: Box<dyn DiskFile>,
    path: PathBuf,
    size: u64,
}

impl ResultFile for LocalFile {
    fn size(&self) -> u64 {
        self.size
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), JobError> {
        let read = self.file.read_at(offset, buffer);
        read.map_err(|error| JobError::damaged(&self.path, error.to_string()))
    }
}

/// The runs of one map task, open for reading.
pub(crate) struct RunFile {
    file: Arc<dyn ResultFile>,
    path: PathBuf,
    runs: Vec<Vec<Block>>,
}

impl RunFile {
    /// Opens a file and reads its footer.
    ///
    /// # Errors
    /// [`JobError::Damaged`] if it is missing, is from another attempt, or is corrupt.
    pub(crate) fn open(disk: &dyn Disk, path: &Path, attempt: u64) -> Result<Self, JobError> {
        let file = disk.open(path, OpenMode::Read);
        Self::of_file(
            file.map_err(|error| JobError::damaged(path, error.to_string()))?,
            path,
            attempt,
        )
    }

    /// As [`Self::open`], for a local file that is already open.
    pub(crate) fn of_file(
        file: Box<dyn DiskFile>,
        path: &Path,
        attempt: u64,
    ) -> Result<Self, JobError> {
        let size = file.len().map_err(|error| JobError::damaged(path, error.to_string()))?;
        Self::new(Arc::new(LocalFile { file, path: path.to_owned(), size }), path, attempt)
    }

    /// As [`Self::open`], for a file on any node. `path` names it in errors.
    pub(crate) fn new(
        file: Arc<dyn ResultFile>,
        path: &Path,
        attempt: u64,
    ) -> Result<Self, JobError> {
        let len = file.size();
        let Some(trailer_at) = len.checked_sub(TRAILER_BYTES) else {
            return Err(JobError::damaged(path, format!("it has only {len} bytes")));
        };
        let read = |from: u64, to: u64| {
            let mut bytes = vec![0; (to - from) as usize];
            file.read_at(from, &mut bytes).map(|()| bytes)
        };
        let trailer = read(trailer_at, len)?;
        let (fields, crc) = trailer.split_at(trailer.len() - 4);
        if crc32c(fields).to_le_bytes() != crc {
            return Err(JobError::damaged(path, "the checksum of its trailer is wrong"));
        }
        let undecodable = |error: DecodeError| JobError::damaged(path, error.to_string());
        let trailer = Trailer::decode(Bytes::copy_from_slice(fields)).map_err(undecodable)?;
        if (trailer.version, trailer.magic) != (VERSION, MAGIC) || trailer.footer_at > trailer_at {
            return Err(JobError::damaged(path, "its trailer is of another format"));
        }
        if trailer.attempt != attempt {
            return Err(JobError::damaged(path, "it is from another attempt"));
        }
        let footer = read(trailer.footer_at, trailer_at)?;
        if crc32c(&footer) != trailer.crc {
            return Err(JobError::damaged(path, "the checksum of its footer is wrong"));
        }
        let runs = decode_footer(Bytes::from(footer)).map_err(undecodable)?;
        Ok(Self { file, path: path.to_owned(), runs })
    }

    /// Memory for reading all its runs at once, not counting pairs that are larger than a block.
    pub(crate) fn buffer_bytes(&self) -> usize {
        let first_blocks = self.runs.iter().filter_map(|run| run.first());
        first_blocks.map(|block| BLOCK_BYTES.min(block.len as usize)).sum()
    }

    pub(crate) fn runs(&self) -> usize {
        self.runs.len()
    }
}

struct Trailer {
    footer_at: u64,
    attempt: u64,
    crc: u32,
    version: u32,
    magic: u32,
}

impl Trailer {
    fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        Ok(Self {
            footer_at: reader.u64_fixed("footer offset")?,
            attempt: reader.u64_fixed("attempt")?,
            crc: reader.u32_fixed("footer checksum")?,
            version: reader.u32_fixed("version")?,
            magic: reader.u32_fixed("magic number")?,
        })
    }
}

fn decode_footer(bytes: Bytes) -> Result<Vec<Vec<Block>>, DecodeError> {
    let mut reader = Reader::new(bytes);
    let runs = reader.list("runs", |r| r.list("blocks", Block::decode))?;
    reader.finish("footer")?;
    Ok(runs)
}

/// Reads the pairs of one run whose keys are in `[from, to)`, in order.
pub(crate) struct RunCursor {
    file: Arc<RunFile>,
    run: usize,
    /// The next block to read.
    next_block: usize,
    block: Vec<u8>,
    /// Where the current pair starts in the block, and where the next one does.
    pair_at: usize,
    at: usize,
    key: (usize, usize),
    value: Option<(usize, usize)>,
    to: Option<Bytes>,
}

impl RunCursor {
    /// Creates a cursor before the first pair; [`RunCursor::advance`] moves to it.
    pub(crate) fn new(
        file: Arc<RunFile>,
        run: usize,
        from: Option<&Bytes>,
        to: Option<Bytes>,
    ) -> Result<Self, JobError> {
        let next_block = from.map_or(0, |from| {
            let before = file.runs[run].partition_point(|block| block.first_key < *from);
            before.saturating_sub(1)
        });
        let (block, key) = (Vec::new(), (0, 0));
        let mut cursor =
            Self { file, run, next_block, block, pair_at: 0, at: 0, key, value: None, to };
        if let Some(from) = from {
            cursor.skip_to(from)?;
        }
        Ok(cursor)
    }

    /// Moves before the first pair whose key is not below `from`.
    fn skip_to(&mut self, from: &[u8]) -> Result<(), JobError> {
        let to = self.to.take();
        while self.advance()? {
            if self.key() >= from {
                self.at = self.pair_at;
                break;
            }
        }
        self.to = to;
        Ok(())
    }

    pub(crate) fn key(&self) -> &[u8] {
        &self.block[self.key.0..self.key.1]
    }

    pub(crate) fn value(&self) -> Option<&[u8]> {
        self.value.map(|(start, end)| &self.block[start..end])
    }

    /// Moves to the next pair. False after the last one.
    pub(crate) fn advance(&mut self) -> Result<bool, JobError> {
        if self.at == self.block.len() && !self.read_block()? {
            return Ok(false);
        }
        self.pair_at = self.at;
        let mut at = self.at;
        let lengths = take_varint(&self.block, &mut at).zip(take_varint(&self.block, &mut at));
        let pair = lengths.and_then(|(key, value)| {
            let key_end = at.checked_add(key)?;
            let value = value.checked_sub(1).map(|len| (key_end, key_end.saturating_add(len)));
            let end = value.map_or(key_end, |(_, end)| end);
            (end <= self.block.len()).then_some(((at, key_end), value, end))
        });
        let Some((key, value, end)) = pair else {
            return Err(JobError::damaged(&self.file.path, "a pair is longer than its block"));
        };
        (self.key, self.value, self.at) = (key, value, end);
        Ok(self.to.as_ref().is_none_or(|to| self.key() < &to[..]))
    }

    fn read_block(&mut self) -> Result<bool, JobError> {
        let Some(block) = self.file.runs[self.run].get(self.next_block) else { return Ok(false) };
        let damaged = |cause: String| JobError::damaged(&self.file.path, cause);
        self.block.resize(block.len as usize + HEADER_BYTES, 0);
        self.file.file.read_at(block.offset, &mut self.block)?;
        let crc = crc32c(&self.block[HEADER_BYTES..]).to_le_bytes();
        if self.block[..4] != block.len.to_le_bytes() || self.block[4..HEADER_BYTES] != crc {
            return Err(damaged(format!("the checksum of the block at {} is wrong", block.offset)));
        }
        self.at = HEADER_BYTES;
        self.next_block += 1;
        Ok(true)
    }
}

fn take_varint(bytes: &[u8], at: &mut usize) -> Option<usize> {
    let mut value = 0_usize;
    for shift in (0..35).step_by(7) {
        let byte = *bytes.get(*at)?;
        *at += 1;
        value |= usize::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use atoll_fs::MemDisk;

    use super::*;

    const ATTEMPT: u64 = 9;
    const FILE: &str = "d/m";

    fn write(disk: &MemDisk, pairs: &[(&[u8], Option<&[u8]>)]) -> RunSummary {
        disk.create_dir_all(Path::new("d")).unwrap();
        let mut writer = RunWriter::create(disk, Path::new(FILE), ATTEMPT).unwrap();
        writer.begin_run();
        for (key, value) in pairs {
            writer.push(key, *value).unwrap();
        }
        writer.end_run().unwrap();
        writer.finish().unwrap()
    }

    fn read(
        disk: &MemDisk,
        from: Option<&[u8]>,
        to: Option<&[u8]>,
    ) -> Vec<(Vec<u8>, Option<Vec<u8>>)> {
        let file = Arc::new(RunFile::open(disk, Path::new(FILE), ATTEMPT).unwrap());
        let (from, to) = (from.map(Bytes::copy_from_slice), to.map(Bytes::copy_from_slice));
        let mut cursor = RunCursor::new(file, 0, from.as_ref(), to).unwrap();
        let mut pairs = Vec::new();
        while cursor.advance().unwrap() {
            pairs.push((cursor.key().to_vec(), cursor.value().map(<[u8]>::to_vec)));
        }
        pairs
    }

    #[test]
    fn every_part_of_a_run_starts_and_ends_at_its_cuts() {
        let disk = MemDisk::new(1);
        // Keys longer than the footer keeps, that differ in the first bytes or after them.
        let long =
            |n: usize| format!("{:03}{}{:02}", n / 4, "x".repeat(KEY_BYTES_MAX), n).into_bytes();
        let value = vec![b'v'; BLOCK_BYTES / 3];
        let keys: Vec<_> = (0..40).map(long).collect();
        let pairs: Vec<_> = keys.iter().map(|key| (&key[..], Some(&value[..]))).collect();
        write(&disk, &pairs);
        for cut in ["", "000", "004x", "0049", "009", "5"] {
            let cut = cut.as_bytes();
            let below = read(&disk, None, Some(cut));
            let above = read(&disk, Some(cut), None);
            assert!(below.iter().all(|(key, _)| &key[..] < cut));
            assert!(above.iter().all(|(key, _)| &key[..] >= cut));
            assert_eq!(below.len() + above.len(), keys.len());
        }
        let cut = &keys[17][..KEY_BYTES_MAX];
        assert_eq!(read(&disk, Some(cut), None).len(), keys.len() - 16);
    }

    #[test]
    fn absent_and_empty_values_differ() {
        let disk = MemDisk::new(1);
        write(&disk, &[(b"", None), (b"a", Some(b"")), (b"a", Some(b"1"))]);
        let values: Vec<_> = read(&disk, None, None).into_iter().map(|(_, value)| value).collect();
        assert_eq!(values, [None, Some(vec![]), Some(b"1".to_vec())]);
    }

    #[test]
    fn every_flipped_bit_is_found() {
        let disk = MemDisk::new(1);
        let summary = write(&disk, &[(b"key", Some(b"value")), (b"other", None)]);
        let file = disk.open(Path::new(FILE), OpenMode::Write).unwrap();
        for at in 0..summary.bytes {
            let mut byte = [0];
            file.read_at(at, &mut byte).unwrap();
            file.write_at(at, &[byte[0] ^ 4]).unwrap();
            let result = RunFile::open(&disk, Path::new(FILE), ATTEMPT).and_then(|file| {
                let mut cursor = RunCursor::new(Arc::new(file), 0, None, None)?;
                while cursor.advance()? {}
                Ok(())
            });
            assert!(matches!(result, Err(JobError::Damaged { .. })), "byte {at}");
            file.write_at(at, &byte).unwrap();
        }
    }

    #[test]
    fn fuzz_run_file() {
        atoll_fuzz::check(Trailer::decode);
        atoll_fuzz::check(decode_footer);
    }
}
