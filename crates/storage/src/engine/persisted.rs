//! A small file that counts persists, to detect an engine that lost one.
//!
//! Two slots of 512 bytes, used in turn, so that a torn write spares the one before. The format is
//! in `docs/formats/engine.md`.

use std::io;
use std::path::Path;

use atoll_base::checksum::crc32c;

use crate::disk::{Disk, DiskFile, OpenMode};

const FILE_NAME: &str = "persisted";
const MAGIC: &[u8; 8] = b"ATOLLPER";
const SLOT_BYTES: usize = 512;

/// The open file and its newest count.
pub(crate) struct PersistedMark {
    file: Box<dyn DiskFile>,
    count: u64,
    meta_version: u64,
    needs_redo: bool,
}

impl PersistedMark {
    pub(crate) fn open(disk: &dyn Disk, dir: &Path) -> io::Result<Self> {
        let path = dir.join(FILE_NAME);
        if !disk.exists(&path)? {
            let file = disk.open(&path, OpenMode::CreateNew)?;
            file.allocate_zeroed(2 * SLOT_BYTES as u64)?;
            disk.sync_dir(dir)?;
            return Ok(Self { file, count: 0, meta_version: 0, needs_redo: false });
        }
        let file = disk.open(&path, OpenMode::Write)?;
        if file.len()? != 2 * SLOT_BYTES as u64 {
            // A crash came between making the file and filling it: nothing was counted yet.
            file.allocate_zeroed(2 * SLOT_BYTES as u64)?;
        }
        let mut slots = [0; 2 * SLOT_BYTES];
        file.read_at(0, &mut slots)?;
        let newest = slots.chunks(SLOT_BYTES).filter_map(decode).max();
        let (count, meta_version, needs_redo) = newest.unwrap_or_default();
        Ok(Self { file, count, meta_version, needs_redo })
    }

    /// How many persists were acknowledged, at least.
    pub(crate) fn count(&self) -> u64 {
        self.count
    }

    /// The number of the manifest that the tree `Meta` had at that persist; 0 if it is unknown.
    pub(crate) fn meta_version(&self) -> u64 {
        self.meta_version
    }

    /// Whether acknowledged changes are in the redo file only.
    pub(crate) fn needs_redo(&self) -> bool {
        self.needs_redo
    }

    /// Durably records that persist `count` is complete.
    pub(crate) fn record(&mut self, count: u64, meta_version: u64) -> io::Result<()> {
        self.write(count, meta_version, false)
    }

    /// Durably records a persist that has postponed changes. The count stays, so that every build
    /// takes the redo file for that of an interrupted flush.
    pub(crate) fn record_partial(&mut self, meta_version: u64) -> io::Result<()> {
        self.write(self.count, meta_version, true)
    }

    fn write(&mut self, count: u64, meta_version: u64, needs_redo: bool) -> io::Result<()> {
        let mut slot = [0; SLOT_BYTES];
        slot[..8].copy_from_slice(MAGIC);
        slot[8..16].copy_from_slice(&count.to_le_bytes());
        slot[20..28].copy_from_slice(&meta_version.to_le_bytes());
        slot[32] = u8::from(needs_redo);
        for end in [16, 28].into_iter().chain(needs_redo.then_some(40)) {
            let crc = crc32c(&slot[..end]);
            slot[end..end + 4].copy_from_slice(&crc.to_le_bytes());
        }
        // A partial persist leaves the slot of the last complete one alone.
        self.file.write_at((count + u64::from(needs_redo)) % 2 * SLOT_BYTES as u64, &slot)?;
        self.file.sync()?;
        (self.count, self.meta_version, self.needs_redo) = (count, meta_version, needs_redo);
        Ok(())
    }
}

/// Returns the count, the version of `Meta` and whether the redo file is needed. Older builds write
/// only the first of these, or the first two.
fn decode(slot: &[u8]) -> Option<(u64, u64, bool)> {
    let number_before = |end: usize| {
        let crc = u32::from_le_bytes(*slot[end..].first_chunk()?);
        (crc == crc32c(&slot[..end])).then_some(u64::from_le_bytes(*slot[..end].last_chunk()?))
    };
    let count = number_before(16).filter(|_| &slot[..8] == MAGIC)?;
    Some((count, number_before(28).unwrap_or(0), number_before(40) == Some(1)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::MemDisk;

    #[test]
    fn a_torn_count_leaves_the_one_before() {
        let dir = Path::new("/e");
        for seed in 0..20 {
            let disk = MemDisk::new(seed);
            disk.create_dir_all(dir).unwrap();
            let mut mark = PersistedMark::open(&disk, dir).unwrap();
            assert_eq!(mark.count(), 0);
            for count in 1..=5 {
                mark.record(count, 2 * count).unwrap();
            }
            assert_eq!(PersistedMark::open(&disk, dir).unwrap().count(), 5);
            disk.overwrite(&dir.join(FILE_NAME), 0, &[0xaa; 20]).unwrap();
            assert_eq!(PersistedMark::open(&disk, dir).unwrap().count(), 5);
            disk.overwrite(&dir.join(FILE_NAME), 512, &[0xaa; 20]).unwrap();
            assert_eq!(PersistedMark::open(&disk, dir).unwrap().count(), 0);
        }
    }

    #[test]
    fn fuzz_slot() {
        let mut sample = [&MAGIC[..], &[1; 8]].concat();
        sample.extend(crc32c(&sample).to_le_bytes());
        // The caller always reads a whole slot.
        atoll_fuzz::check_from([sample], |bytes| {
            decode(&[&bytes[..], &[0; SLOT_BYTES]].concat()[..SLOT_BYTES])
        });
    }
}
