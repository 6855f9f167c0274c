//! Keeps large values outside the tables, so that compactions don't copy them.
//!
//! A flush writes the large values of a tree to one new *value file*, and gives the tables a
//! [`Reference`] for each. The file is durable before the redo file names it, and never changes.
//! `engine::value_collector` frees the space of values that are overwritten or deleted.
//!
//! - VALUES-1 A file is *retired* only when no key's newest entry and no redo file refers to it.
//! - VALUES-2 A retired file is deleted only when no view can read an older entry.
//!
//! Reference: Lu and others 2016 (WiscKey).

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, RwLock};

use atoll_base::checksum::crc32c;
use atoll_base::{ClusterFormat, Feature};
use bytes::Bytes;
use foldhash::fast::RandomState;
use lsm_tree::SeqNo;
use quick_cache::UnitWeighter;
use quick_cache::unsync::{Cache, DefaultLifecycle};
use rustix::io::Errno;
use xxhash_rust::xxh3::Xxh3Default;

use super::damage::{DAMAGED_VALUES_MAX, DamagedValue, is_placeholder};
use super::error::EngineError;
use super::head::{HEAD_BYTES, Head};
use super::lsm_errors::{io_error, is_damage};
use super::memtable::Run;
use super::options::{Compression, LsmOptions};
use super::reference::Reference;
use super::tree::Tree;
use crate::disk::own_entries;

/// Values of this size and more are separated. Each costs a scan one read of a file.
const SEPARATED_BYTES_MIN: usize = 1000;
const FOLDER: &str = "values";
const UNFINISHED: &str = "unfinished";
const WRITE_BUFFER_BYTES: usize = 256 << 10;
/// A value counts as damaged after so many failed reads in a row.
pub(super) const READ_ATTEMPTS: usize = 3;

/// Whether a flush puts this value into a value file.
pub(super) fn is_separable(value: &[u8]) -> bool {
    value.len() >= SEPARATED_BYTES_MIN && !is_placeholder(value)
}

/// Damaged values by key, each with its reference unless it is a placeholder.
type DamagedValues = BTreeMap<(Tree, Bytes), (DamagedValue, Option<Reference>)>;

/// What the value files of all trees share.
pub(super) struct ValueStore {
    /// The cluster's format, which decides what flushes write. Files of all formats are read.
    format: AtomicU64,
    compresses: bool,
    next_number: AtomicU64,
    open_files: Mutex<Cache<u64, Arc<File>, UnitWeighter, RandomState>>,
    damaged: Mutex<DamagedValues>,
}

impl ValueStore {
    pub(super) fn new(options: &LsmOptions, open_files_max: u64) -> Self {
        let (hasher, lifecycle) = (RandomState::default(), DefaultLifecycle::default());
        let open_files = Cache::with(open_files_max, UnitWeighter, hasher, lifecycle);
        Self {
            format: options.format.0.into(),
            compresses: options.compression != Compression::None,
            next_number: AtomicU64::new(1),
            open_files: Mutex::new(open_files),
            damaged: Mutex::default(),
        }
    }

    pub(super) fn format(&self) -> ClusterFormat {
        ClusterFormat(self.format.load(Relaxed))
    }

    pub(super) fn set_format(&self, format: ClusterFormat) {
        self.format.store(format.0, Relaxed);
    }

    /// The damaged values that reads have met. Their keys may have been written since.
    pub(super) fn damaged(&self) -> MutexGuard<'_, DamagedValues> {
        self.damaged.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn note_damaged(&self, value: &DamagedValue, reference: Option<&Reference>) {
        let mut damaged = self.damaged();
        let place = (value.tree, value.key.clone());
        // Only a listed value can be fetched from a peer, so the one that is needed now gets a place.
        if damaged.len() >= DAMAGED_VALUES_MAX && !damaged.contains_key(&place) {
            damaged.pop_last();
        }
        damaged.insert(place, (value.clone(), reference.cloned()));
    }

    /// Notes a value if it is a placeholder. Those in the history need no repair.
    pub(super) fn note_placeholder(&self, tree: Tree, key: &[u8], stored: &Bytes) {
        if let Some(mut value) = DamagedValue::of_placeholder(tree, key, stored)
            && !matches!(tree, Tree::History(_))
        {
            // The head would keep the whole placeholder in memory.
            value.head.bytes = Bytes::copy_from_slice(&value.head.bytes);
            self.note_damaged(&value, None);
        }
    }
}

/// The pause before a read is repeated after an I/O error.
const IO_ERROR_PAUSE: std::time::Duration = std::time::Duration::from_millis(50);

/// One file. Once it is retired, its last handle deletes it.
pub(super) struct ValueFile {
    number: u64,
    pub(super) path: PathBuf,
    pub(super) bytes: u64,
    /// The hash of all its bytes.
    pub(super) checksum: u128,
    /// Views from this sequence number on don't read it.
    retired_at: OnceLock<SeqNo>,
    /// A read or a verification has failed, so collections move its intact values away.
    pub(super) is_damaged: AtomicBool,
    store: Arc<ValueStore>,
}

/// Repeats a read that fails, and calls `before_retry` with each error that it does not return.
pub(super) fn with_retries<T>(
    mut read: impl FnMut() -> io::Result<T>,
    before_retry: impl Fn(&io::Error),
) -> io::Result<T> {
    for _ in 1..READ_ATTEMPTS {
        match read() {
            Ok(found) => return Ok(found),
            Err(error) => {
                before_retry(&error);
                // A device may fail for a moment, while other errors don't pass by waiting.
                if Errno::from_io_error(&error) == Some(Errno::IO) {
                    std::thread::sleep(IO_ERROR_PAUSE);
                }
            }
        }
    }
    read()
}

impl ValueFile {
    fn read(&self, reference: &Reference) -> io::Result<Bytes> {
        with_retries(|| self.read_once(reference), |error| self.close_after(error))
    }

    /// Closes this file, or all value files if the process can open no more.
    fn close_after(&self, error: &io::Error) {
        let mut cache = self.store.open_files.lock().unwrap_or_else(PoisonError::into_inner);
        match Errno::from_io_error(error) {
            Some(Errno::MFILE | Errno::NFILE) => cache.clear(),
            _ => drop(cache.remove(&self.number)),
        }
    }

    fn read_once(&self, reference: &Reference) -> io::Result<Bytes> {
        let invalid = |what: &str| io::Error::new(io::ErrorKind::InvalidData, what);
        let mut stored = vec![0; reference.stored_len as usize];
        self.open()?.read_exact_at(&mut stored, reference.offset)?;
        if crc32c(&stored) != reference.checksum {
            return Err(invalid("checksum mismatch"));
        }
        if !reference.is_compressed() {
            return Ok(stored.into());
        }
        let value = lz4_flex::block::decompress(&stored, reference.len as usize);
        value.map(Bytes::from).map_err(|error| invalid(&error.to_string()))
    }

    fn open(&self) -> io::Result<Arc<File>> {
        let cache = || self.store.open_files.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(file) = cache().get(&self.number) {
            return Ok(Arc::clone(file));
        }
        let file = Arc::new(File::open(&self.path)?);
        cache().insert(self.number, Arc::clone(&file));
        Ok(file)
    }
}

impl Drop for ValueFile {
    fn drop(&mut self) {
        let mut cache = self.store.open_files.lock().unwrap_or_else(PoisonError::into_inner);
        // Closing a deleted file takes long, so it happens without the lock.
        let open_file = cache.remove(&self.number);
        drop(cache);
        drop(open_file);
        if self.retired_at.get().is_some() {
            // The collection after the next start deletes what is left.
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// The value files of a tree at one moment, by number. None is deleted while it is here.
#[derive(Clone)]
pub(super) struct FileSet {
    tree: Tree,
    by_number: BTreeMap<u64, Arc<ValueFile>>,
    store: Arc<ValueStore>,
}

impl FileSet {
    pub(super) fn is_empty(&self) -> bool {
        self.by_number.is_empty()
    }

    pub(super) fn contains(&self, number: u64) -> bool {
        self.by_number.contains_key(&number)
    }

    /// The files that are not retired.
    pub(super) fn in_use(&self) -> impl Iterator<Item = (u64, &ValueFile)> {
        let in_use = self.by_number.iter().filter(|(_, file)| file.retired_at.get().is_none());
        in_use.map(|(number, file)| (*number, &**file))
    }

    /// The size of the files that are not retired.
    pub(super) fn bytes(&self) -> u64 {
        self.in_use().map(|(_, file)| file.bytes).sum()
    }

    /// The number of those in use that are known to be damaged.
    pub(super) fn damaged_count(&self) -> usize {
        self.in_use().filter(|(_, file)| file.is_damaged.load(Relaxed)).count()
    }

    /// The value that the table's value of `key` is or refers to.
    pub(super) fn resolve(&self, key: &[u8], stored: Bytes) -> Result<Bytes, EngineError> {
        self.store.note_placeholder(self.tree, key, &stored);
        Reference::of(&stored)?.map_or(Ok(stored), |reference| self.read(key, &reference))
    }

    /// A run with the values that its references stand for.
    pub(super) fn resolve_run(&self, run: &Run) -> Result<Run, EngineError> {
        let resolved = run.iter().map(|(key, stored)| {
            let value = stored.clone().map(|stored| self.resolve(key, stored)).transpose()?;
            Ok((key.clone(), value))
        });
        resolved.collect()
    }

    pub(super) fn read(&self, key: &[u8], reference: &Reference) -> Result<Bytes, EngineError> {
        let Some(file) = self.by_number.get(&reference.file) else {
            let reason = format!("value file {} is missing", reference.file);
            return Err(self.damaged(key, reference, reason));
        };
        match file.read(reference) {
            Ok(value) => {
                if file.is_damaged.load(Relaxed) {
                    // An earlier error has passed.
                    self.store.damaged().remove(&(self.tree, Bytes::copy_from_slice(key)));
                }
                Ok(value)
            }
            Err(error) if is_damage(&error) => {
                file.is_damaged.store(true, Relaxed);
                let reason = format!("{} at {}: {error}", file.path.display(), reference.offset);
                Err(self.damaged(key, reference, reason))
            }
            Err(error) => Err(io_error("read", error)),
        }
    }

    /// Notes a damaged value, and returns the error for its read.
    fn damaged(&self, key: &[u8], reference: &Reference, reason: String) -> EngineError {
        let value = DamagedValue {
            tree: self.tree,
            key: Bytes::copy_from_slice(key),
            head: Head { bytes: reference.head.clone(), value_len: reference.len as usize },
            checksum: reference.value_checksum(),
            is_placeholder: false,
            reason,
        };
        self.store.note_damaged(&value, Some(reference));
        EngineError::DamagedValue(Box::new(value))
    }
}

/// The value files of one tree.
pub(super) struct ValueFiles {
    folder: PathBuf,
    store: Arc<ValueStore>,
    /// Replaced, never changed, so that a reader keeps the files that it began with.
    files: RwLock<Arc<FileSet>>,
    /// An estimate of the bytes that have become garbage since the last count began.
    pub(super) new_garbage_bytes: AtomicU64,
}

impl ValueFiles {
    /// Finds the files in the folder of a tree, and removes unfinished ones.
    pub(super) fn open(tree: Tree, tree_folder: &Path, store: Arc<ValueStore>) -> io::Result<Self> {
        let files = FileSet { tree, by_number: BTreeMap::new(), store: Arc::clone(&store) };
        let files = RwLock::new(Arc::new(files));
        let new_garbage_bytes = AtomicU64::new(0);
        let this = Self { folder: tree_folder.join(FOLDER), store, files, new_garbage_bytes };
        if !this.folder.try_exists()? {
            return Ok(this);
        }
        let mut found = Vec::new();
        for entry in own_entries(&this.folder)? {
            let name = entry.file_name();
            let Some((number, suffix)) = name.to_str().and_then(|it| it.split_once('.')) else {
                continue;
            };
            if suffix == UNFINISHED {
                fs::remove_file(entry.path())?;
            } else if let (Ok(number), Ok(hash)) =
                (number.parse(), u128::from_str_radix(suffix, 16))
            {
                this.store.next_number.fetch_max(u64::saturating_add(number, 1), Relaxed);
                found.push(this.file(number, hash, entry.metadata()?.len()));
            }
        }
        this.change(|files| files.extend(found.into_iter().map(|it| (it.number, Arc::new(it)))));
        Ok(this)
    }

    pub(super) fn files(&self) -> Arc<FileSet> {
        Arc::clone(&self.files.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Durably writes the large values of `run` to a new file. Returns its number, and the run with
    /// references in their place.
    pub(super) fn separate(&self, run: &Run) -> io::Result<(u64, Run)> {
        let tree_folder = self.folder.parent().expect("the folder is in that of its tree");
        // An earlier attempt may have made the folder without syncing its parent.
        if self.files().is_empty() {
            fs::create_dir_all(&self.folder)?;
            File::open(tree_folder)?.sync_all()?;
        }
        let number = self.store.next_number.fetch_add(1, Relaxed);
        let mut path = self.folder.join(format!("{number}.{UNFINISHED}"));
        let written = self.write(&path, number, run).and_then(|(file, stored)| {
            fs::rename(&path, &file.path)?;
            path.clone_from(&file.path);
            File::open(&self.folder)?.sync_all()?;
            Ok((file, stored))
        });
        // The disk is probably full, so free the space.
        let (file, stored) = written.inspect_err(|_| _ = fs::remove_file(&path))?;
        self.change(|files| _ = files.insert(number, Arc::new(file)));
        Ok((number, stored))
    }

    fn write(&self, path: &Path, number: u64, run: &Run) -> io::Result<(ValueFile, Run)> {
        let mut out = BufWriter::with_capacity(WRITE_BUFFER_BYTES, File::create(path)?);
        let (mut offset, mut hasher) = (0, Xxh3Default::new());
        let checksums_uncompressed = self.store.format().has(Feature::UncompressedChecksums);
        let mut stored_run = run.clone();
        let values = stored_run.iter_mut().filter_map(|(_, value)| value.as_mut());
        for value in values.filter(|value| is_separable(value)) {
            let stored = self.compress(value);
            out.write_all(&stored)?;
            hasher.update(&stored);
            let needs_second_checksum = checksums_uncompressed && stored.len() < value.len();
            let reference = Reference {
                file: number,
                offset,
                stored_len: u32::try_from(stored.len()).map_err(io::Error::other)?,
                len: u32::try_from(value.len()).map_err(io::Error::other)?,
                checksum: crc32c(&stored),
                head: value.slice(..HEAD_BYTES),
                uncompressed_checksum: needs_second_checksum.then(|| crc32c(value)),
            };
            offset += u64::from(reference.stored_len);
            *value = reference.encode();
        }
        out.into_inner()?.sync_data()?;
        Ok((self.file(number, hasher.digest128(), offset), stored_run))
    }

    /// A value is stored compressed if that saves an eighth.
    fn compress<'a>(&self, value: &'a [u8]) -> Cow<'a, [u8]> {
        let compressed = self.store.compresses.then(|| lz4_flex::block::compress(value));
        let compressed = compressed.filter(|it| it.len() <= value.len() - value.len() / 8);
        compressed.map_or(Cow::Borrowed(value), Cow::Owned)
    }

    fn file(&self, number: u64, checksum: u128, bytes: u64) -> ValueFile {
        let path = self.folder.join(format!("{number}.{checksum:032x}"));
        let (retired_at, store) = (OnceLock::new(), Arc::clone(&self.store));
        ValueFile { number, path, bytes, checksum, retired_at, is_damaged: false.into(), store }
    }

    /// Retires files that views from `visible` on don't read (VALUES-1).
    pub(super) fn retire(&self, numbers: impl IntoIterator<Item = u64>, visible: SeqNo) {
        let files = self.files();
        for file in numbers.into_iter().filter_map(|number| files.by_number.get(&number)) {
            file.retired_at.get_or_init(|| visible);
        }
    }

    /// Deletes the retired files that no view from `oldest` on reads (VALUES-2).
    pub(super) fn delete_unused(&self, oldest: SeqNo) {
        let is_unused = |file: &ValueFile| file.retired_at.get().is_some_and(|at| *at <= oldest);
        if self.files().by_number.values().any(|file| is_unused(file)) {
            self.change(|files| files.retain(|_, file| !is_unused(file)));
        }
    }

    fn change(&self, change: impl FnOnce(&mut BTreeMap<u64, Arc<ValueFile>>)) {
        let mut current = self.files.write().unwrap_or_else(PoisonError::into_inner);
        let mut next = FileSet::clone(&current);
        change(&mut next.by_number);
        let before = std::mem::replace(&mut *current, Arc::new(next));
        drop(current);
        // The last handle of a retired file deletes it.
        drop(before);
    }
}
