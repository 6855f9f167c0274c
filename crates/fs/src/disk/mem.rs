//! An in-memory disk with seeded fault injection.
//!
//! Each file has visible and durable contents. A write changes the visible ones and stays pending
//! until a sync. In [`MemDisk::crash`] the seed decides whether each pending write survives fully,
//! in some sectors or not at all. Directory changes work the same way, except that they survive in
//! order, as on a journaling file system.
//!
//! Clones share the disk. Every call on a file opened before a crash fails, so that a killed node
//! can't write to the disk after its restart.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use atoll_base::Rng;

use super::content::Content;
use super::{Disk, DiskFile, OpenMode};

/// The unit that is written atomically under power loss.
pub const SECTOR_BYTES: usize = 512;

type FileId = u64;

/// Operation counts of a disk.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct DiskCounts {
    /// Calls of `write_at`.
    pub writes: u64,
    /// Bytes given to `write_at`.
    pub written_bytes: u64,
    /// Calls of `sync`.
    pub syncs: u64,
    /// Calls of `sync_dir`.
    pub dir_syncs: u64,
}

/// A disk in memory with seeded faults. Clones are the same disk.
#[derive(Clone)]
pub struct MemDisk {
    state: Arc<Mutex<State>>,
}

struct State {
    rng: Rng,
    files: BTreeMap<FileId, FileState>,
    names: BTreeMap<PathBuf, FileId>,
    durable_names: BTreeMap<PathBuf, FileId>,
    pending_names: Vec<NameChange>,
    dirs: BTreeSet<PathBuf>,
    next_file: FileId,
    /// Incremented by every crash, which invalidates open files.
    generation: u64,
    capacity: u64,
    failing_syncs: u64,
    sync_error: io::ErrorKind,
    short_writes: u64,
    stall: Option<Duration>,
    counts: DiskCounts,
}

#[derive(Default)]
struct FileState {
    /// What readers see.
    visible: Content,
    /// The contents as of the last sync.
    durable: Content,
    /// Changes since the last sync, in order.
    pending: Vec<Change>,
}

enum Change {
    Write { offset: usize, bytes: Vec<u8> },
    SetLen(usize),
}

#[derive(Clone)]
enum NameChange {
    Create(PathBuf, FileId),
    Rename(PathBuf, PathBuf),
    Remove(PathBuf),
}

impl NameChange {
    fn apply(&self, names: &mut BTreeMap<PathBuf, FileId>) {
        match self {
            Self::Create(path, file) => {
                names.insert(path.clone(), *file);
            }
            Self::Rename(from, to) => {
                if let Some(file) = names.remove(from) {
                    names.insert(to.clone(), file);
                }
            }
            Self::Remove(path) => {
                names.remove(path);
            }
        }
    }

    /// True when the change affects `dir`.
    fn touches(&self, dir: &Path) -> bool {
        let inside = |path: &PathBuf| path.parent() == Some(dir);
        match self {
            Self::Create(path, _) | Self::Remove(path) => inside(path),
            Self::Rename(from, to) => inside(from) || inside(to),
        }
    }
}

impl MemDisk {
    /// An empty disk without a limit, whose crashes `seed` decides.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let state = State {
            rng: Rng::new(seed),
            files: BTreeMap::new(),
            names: BTreeMap::new(),
            durable_names: BTreeMap::new(),
            pending_names: Vec::new(),
            dirs: BTreeSet::new(),
            next_file: 0,
            generation: 0,
            capacity: u64::MAX,
            failing_syncs: 0,
            sync_error: io::ErrorKind::Other,
            short_writes: 0,
            stall: None,
            counts: DiskCounts::default(),
        };
        Self { state: Arc::new(Mutex::new(state)) }
    }

    /// Simulates a power loss: the seed decides whether each unsynced change survives, is torn or
    /// is lost. Invalidates open files.
    pub fn crash(&self) {
        let state = &mut *self.lock();
        state.generation += 1;
        let kept = state.rng.range(0, state.pending_names.len() as u64 + 1) as usize;
        for change in state.pending_names.drain(..).take(kept) {
            change.apply(&mut state.durable_names);
        }
        state.names = state.durable_names.clone();
        let named: BTreeSet<FileId> = state.names.values().copied().collect();
        state.files.retain(|id, _| named.contains(id));
        for file in state.files.values_mut() {
            file.crash(&mut state.rng);
        }
    }

    /// Simulates a power loss that drops all unsynced changes.
    pub fn crash_to_synced(&self) {
        let state = &mut *self.lock();
        state.generation += 1;
        state.pending_names.clear();
        state.names = state.durable_names.clone();
        let named: BTreeSet<FileId> = state.names.values().copied().collect();
        state.files.retain(|id, _| named.contains(id));
        for file in state.files.values_mut() {
            file.pending.clear();
            file.visible.clone_from(&file.durable);
        }
    }

    /// Simulates a killed process: invalidates open files; unsynced changes stay pending.
    pub fn kill(&self) {
        self.lock().generation += 1;
    }

    /// Marks unsynced writes as clean, as Linux does after a failed fsync: readers still see them,
    /// but no sync makes them durable. [`MemDisk::crash_to_synced`] loses them.
    pub fn mark_pages_clean(&self) {
        self.lock().files.values_mut().for_each(|file| file.pending.clear());
    }

    /// An independent copy of the visible contents.
    #[must_use]
    pub fn fork(&self, seed: u64) -> Self {
        let copy = Self::new(seed);
        {
            let from = self.lock();
            let to = &mut *copy.lock();
            for (id, file) in &from.files {
                let (visible, durable) = (file.visible.clone(), file.visible.clone());
                to.files.insert(*id, FileState { visible, durable, pending: Vec::new() });
            }
            to.names.clone_from(&from.names);
            to.durable_names.clone_from(&from.names);
            to.dirs.clone_from(&from.dirs);
            to.next_file = from.next_file;
            to.capacity = from.capacity;
        }
        copy
    }

    /// Flips one bit of the byte at `offset`, in the visible and the durable contents.
    ///
    /// # Errors
    /// `NotFound`, or `UnexpectedEof` when the file is shorter.
    pub fn flip_bit(&self, path: &Path, offset: u64, bit: u8) -> io::Result<()> {
        self.damage(path, offset, 1, |bytes| bytes[0] ^= 1 << (bit % 8))
    }

    /// Corrupts bytes in the visible and the durable contents.
    ///
    /// # Errors
    /// As [`MemDisk::flip_bit`].
    pub fn overwrite(&self, path: &Path, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.damage(path, offset, bytes.len(), |old| old.copy_from_slice(&bytes[..old.len()]))
    }

    /// Limits the sum of all files' lengths; beyond it writes fail with `StorageFull`.
    pub fn limit_capacity(&self, bytes: u64) {
        self.lock().capacity = bytes;
    }

    /// Makes the next `count` syncs fail.
    pub fn fail_syncs(&self, count: u64) {
        self.fail_syncs_with(count, io::ErrorKind::Other);
    }

    /// Makes the next `count` syncs fail with an error of this kind.
    pub fn fail_syncs_with(&self, count: u64, kind: io::ErrorKind) {
        let mut state = self.lock();
        (state.failing_syncs, state.sync_error) = (count, kind);
    }

    /// Makes each of the next `count` writes stop somewhere and fail with `StorageFull`, as on a
    /// file system that allocates late.
    pub fn cut_writes_short(&self, count: u64) {
        self.lock().short_writes = count;
    }

    /// How much longer than usual each operation takes at present.
    #[must_use]
    pub fn stall(&self) -> Option<Duration> {
        self.lock().stall
    }

    /// The operation counts so far.
    #[must_use]
    pub fn counts(&self) -> DiskCounts {
        self.lock().counts
    }

    /// What readers see of a file.
    ///
    /// # Errors
    /// `NotFound`.
    pub fn contents(&self, path: &Path) -> io::Result<Vec<u8>> {
        let mut state = self.lock();
        let id = state.find(path)?;
        Ok(state.file(id).visible.to_vec())
    }

    fn damage(
        &self,
        path: &Path,
        offset: u64,
        len: usize,
        change: impl Fn(&mut [u8]),
    ) -> io::Result<()> {
        let mut state = self.lock();
        let id = state.find(path)?;
        let file = state.file(id);
        let at = offset as usize;
        let mut bytes = vec![0; len];
        file.visible.read(at, &mut bytes).ok_or(io::ErrorKind::UnexpectedEof)?;
        change(&mut bytes);
        file.visible.write(at, &bytes);
        // The durable contents may be shorter than the visible ones.
        bytes.truncate(file.durable.len().saturating_sub(at));
        if !bytes.is_empty() && file.durable.read(at, &mut bytes).is_some() {
            change(&mut bytes);
            file.durable.write(at, &bytes);
        }
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no code panics while it holds the disk's lock")
    }
}

impl State {
    fn find(&self, path: &Path) -> io::Result<FileId> {
        self.names.get(path).copied().ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn file(&mut self, id: FileId) -> &mut FileState {
        self.files.entry(id).or_default()
    }

    fn used(&self) -> u64 {
        self.names
            .values()
            .filter_map(|id| self.files.get(id))
            .map(|f| f.visible.len() as u64)
            .sum()
    }

    fn change_name(&mut self, change: NameChange) {
        change.apply(&mut self.names);
        self.pending_names.push(change);
    }

    fn reserve(&self, file_len: usize, needed: u64) -> io::Result<()> {
        let more = needed.saturating_sub(file_len as u64);
        if more > 0 && self.used().saturating_add(more) > self.capacity {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }
}

impl FileState {
    fn change(&mut self, change: Change) {
        change.apply(&mut self.visible);
        self.pending.push(change);
    }

    fn sync(&mut self) {
        for change in self.pending.drain(..) {
            change.apply(&mut self.durable);
        }
    }

    fn crash(&mut self, rng: &mut Rng) {
        if self.pending.is_empty() {
            return; // everything is durable
        }
        for change in self.pending.drain(..) {
            match rng.below(3) {
                0 => {}
                1 => change.apply(&mut self.durable),
                _ => change.tear(&mut self.durable, rng),
            }
        }
        self.visible.clone_from(&self.durable);
    }
}

impl Change {
    fn apply(&self, content: &mut Content) {
        match self {
            Self::SetLen(len) => content.resize(*len),
            Self::Write { offset, bytes } => content.write(*offset, bytes),
        }
    }

    /// Lets each sector survive on its own.
    fn tear(&self, content: &mut Content, rng: &mut Rng) {
        let Self::Write { offset, bytes } = self else { return };
        let mut at = 0;
        while at < bytes.len() {
            let sector_end = (*offset + at) / SECTOR_BYTES * SECTOR_BYTES + SECTOR_BYTES;
            let end = (sector_end - *offset).min(bytes.len());
            if rng.chance(1, 2) {
                content.write(*offset + at, &bytes[at..end]);
            }
            at = end;
        }
    }
}

impl Disk for MemDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn DiskFile>> {
        let mut state = self.lock();
        let id = match (mode, state.names.get(path).copied()) {
            (OpenMode::CreateNew, Some(_)) => return Err(io::ErrorKind::AlreadyExists.into()),
            (OpenMode::CreateNew, None) => {
                if path.parent().is_some_and(|dir| !state.dirs.contains(dir)) {
                    return Err(io::ErrorKind::NotFound.into());
                }
                let id = state.next_file;
                state.next_file += 1;
                state.files.insert(id, FileState::default());
                state.change_name(NameChange::Create(path.to_path_buf(), id));
                id
            }
            (_, found) => found.ok_or(io::ErrorKind::NotFound)?,
        };
        let generation = state.generation;
        drop(state);
        Ok(Box::new(MemFile { disk: self.clone(), id, generation, mode }))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        let state = self.lock();
        if !state.dirs.contains(dir) {
            return Err(io::ErrorKind::NotFound.into());
        }
        Ok(state.names.keys().filter(|path| path.parent() == Some(dir)).cloned().collect())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.lock();
        state.find(from)?;
        state.change_name(NameChange::Rename(from.to_path_buf(), to.to_path_buf()));
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut state = self.lock();
        state.find(path)?;
        state.change_name(NameChange::Remove(path.to_path_buf()));
        Ok(())
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.lock();
        state.dirs.extend(dir.ancestors().map(Path::to_path_buf));
        Ok(())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let state = &mut *self.lock();
        state.counts.dir_syncs += 1;
        // Changes survive in order, so this also syncs earlier changes of other folders.
        let own = state.pending_names.iter().rposition(|change| change.touches(dir));
        for change in state.pending_names.drain(..own.map_or(0, |last| last + 1)) {
            change.apply(&mut state.durable_names);
        }
        Ok(())
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        let state = self.lock();
        Ok(state.names.contains_key(path) || state.dirs.contains(path))
    }

    fn free_bytes(&self, _path: &Path) -> io::Result<u64> {
        let state = self.lock();
        Ok(state.capacity.saturating_sub(state.used()))
    }
}

struct MemFile {
    disk: MemDisk,
    id: FileId,
    generation: u64,
    mode: OpenMode,
}

impl MemFile {
    fn lock(&self) -> io::Result<MutexGuard<'_, State>> {
        let state = self.disk.lock();
        if state.generation == self.generation {
            return Ok(state);
        }
        Err(io::Error::other("the process that opened this file is dead"))
    }

    fn lock_for_write(&self) -> io::Result<MutexGuard<'_, State>> {
        if self.mode == OpenMode::Read {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        self.lock()
    }
}

impl DiskFile for MemFile {
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        let mut state = self.lock()?;
        let found = state.file(self.id).visible.read(offset as usize, buf);
        found.ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut state = self.lock_for_write()?;
        state.counts.writes += 1;
        state.counts.written_bytes += bytes.len() as u64;
        let len = state.file(self.id).visible.len();
        state.reserve(len, offset + bytes.len() as u64)?;
        let mut bytes = bytes.to_vec();
        let is_short = state.short_writes > 0;
        if is_short {
            state.short_writes -= 1;
            let kept = state.rng.below(bytes.len() as u64 + 1) as usize;
            bytes.truncate(kept);
        }
        state.file(self.id).change(Change::Write { offset: offset as usize, bytes });
        if is_short { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    }

    fn sync(&self) -> io::Result<()> {
        let mut state = self.lock()?;
        state.counts.syncs += 1;
        if state.failing_syncs > 0 {
            state.failing_syncs -= 1;
            return Err(io::Error::new(
                state.sync_error,
                "the disk could not make its writes durable",
            ));
        }
        state.file(self.id).sync();
        Ok(())
    }

    fn allocate_zeroed(&self, len: u64) -> io::Result<()> {
        let mut state = self.lock_for_write()?;
        let old = state.file(self.id).visible.len();
        state.reserve(old, len)?;
        let file = state.file(self.id);
        file.change(Change::SetLen(0));
        file.change(Change::SetLen(len as usize));
        drop(state);
        self.sync()
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.lock()?.file(self.id).visible.len() as u64)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut state = self.lock_for_write()?;
        let old = state.file(self.id).visible.len();
        state.reserve(old, len)?;
        state.file(self.id).change(Change::SetLen(len as usize));
        Ok(())
    }
}
