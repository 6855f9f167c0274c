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
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock};

use atoll_base::checksum::crc32c;
use bytes::Bytes;
use foldhash::fast::RandomState;
use lsm_tree::SeqNo;
use quick_cache::UnitWeighter;
use quick_cache::unsync::{Cache, DefaultLifecycle};
use xxhash_rust::xxh3::Xxh3Default;

use super::error::EngineError;
use super::head::HEAD_BYTES;
use super::lsm_errors::io_error;
use super::memtable::Run;
use super::options::{Compression, LsmOptions};
use super::reference::Reference;
use crate::disk::own_entries;

/// Values of this size and more are separated. Each costs a scan one read of a file.
pub(super) const SEPARATED_BYTES_MIN: usize = 1000;
const FOLDER: &str = "values";
const UNFINISHED: &str = "unfinished";
const WRITE_BUFFER_BYTES: usize = 256 << 10;

/// What the value files of all trees share.
pub(super) struct ValueStore {
    /// Whether flushes write value files. Existing ones are read in any case.
    pub(super) is_enabled: AtomicBool,
    compresses: bool,
    next_number: AtomicU64,
    open_files: Mutex<Cache<u64, Arc<File>, UnitWeighter, RandomState>>,
}

impl ValueStore {
    pub(super) fn new(options: &LsmOptions, open_files_max: u64) -> Self {
        let (hasher, lifecycle) = (RandomState::default(), DefaultLifecycle::default());
        let count = open_files_max as usize;
        let open_files = Cache::with(count, open_files_max, UnitWeighter, hasher, lifecycle);
        Self {
            is_enabled: options.separates_values.into(),
            compresses: options.compression == Compression::Lz4,
            next_number: AtomicU64::new(1),
            open_files: Mutex::new(open_files),
        }
    }
}

/// One file. Once it is retired, its last handle deletes it.
pub(super) struct ValueFile {
    number: u64,
    pub(super) path: PathBuf,
    pub(super) bytes: u64,
    /// The hash of all its bytes.
    pub(super) checksum: u128,
    /// Views from this sequence number on don't read it.
    retired_at: OnceLock<SeqNo>,
    store: Arc<ValueStore>,
}

impl ValueFile {
    fn read(&self, reference: &Reference) -> io::Result<Bytes> {
        let invalid = |what: &str| io::Error::new(io::ErrorKind::InvalidData, what);
        let mut stored = vec![0; reference.stored_len as usize];
        self.open()?.read_exact_at(&mut stored, reference.offset)?;
        if crc32c(&stored) != reference.checksum {
            return Err(invalid("checksum mismatch"));
        }
        if reference.stored_len == reference.len {
            return Ok(stored.into());
        }
        let value = lz4_flex::decompress(&stored, reference.len as usize);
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
#[derive(Clone, Default)]
pub(super) struct FileSet(BTreeMap<u64, Arc<ValueFile>>);

impl FileSet {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn contains(&self, number: u64) -> bool {
        self.0.contains_key(&number)
    }

    /// Those that are not retired.
    pub(super) fn in_use(&self) -> impl Iterator<Item = (u64, &ValueFile)> {
        let in_use = self.0.iter().filter(|(_, file)| file.retired_at.get().is_none());
        in_use.map(|(number, file)| (*number, &**file))
    }

    /// The size of those that are not retired.
    pub(super) fn bytes(&self) -> u64 {
        self.in_use().map(|(_, file)| file.bytes).sum()
    }

    /// The value that a table's value is or refers to.
    pub(super) fn resolve(&self, stored: Bytes) -> Result<Bytes, EngineError> {
        Reference::of(&stored)?.map_or(Ok(stored), |reference| self.read(&reference))
    }

    pub(super) fn read(&self, reference: &Reference) -> Result<Bytes, EngineError> {
        use io::ErrorKind::{InvalidData, NotFound, UnexpectedEof};
        let file = self.0.get(&reference.file).ok_or_else(|| missing(reference.file))?;
        file.read(reference).map_err(|error| match error.kind() {
            InvalidData | NotFound | UnexpectedEof => {
                let reason = format!("{} at {}: {error}", file.path.display(), reference.offset);
                EngineError::Damaged { during: "read", reason }
            }
            _ => io_error("read", error),
        })
    }
}

/// The error for a reference to a file that a tree does not have.
pub(super) fn missing(number: u64) -> EngineError {
    EngineError::Damaged { during: "read", reason: format!("value file {number} is missing") }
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
    pub(super) fn open(tree_folder: &Path, store: Arc<ValueStore>) -> io::Result<Self> {
        let (files, new_garbage_bytes) = Default::default();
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
        let mut stored_run = run.clone();
        let values = stored_run.iter_mut().filter_map(|(_, value)| value.as_mut());
        for value in values.filter(|value| value.len() >= SEPARATED_BYTES_MIN) {
            let stored = self.compress(value);
            out.write_all(&stored)?;
            hasher.update(&stored);
            let reference = Reference {
                file: number,
                offset,
                stored_len: u32::try_from(stored.len()).map_err(io::Error::other)?,
                len: u32::try_from(value.len()).map_err(io::Error::other)?,
                checksum: crc32c(&stored),
                head: value.slice(..HEAD_BYTES),
            };
            offset += u64::from(reference.stored_len);
            *value = reference.encode();
        }
        out.into_inner()?.sync_data()?;
        Ok((self.file(number, hasher.digest128(), offset), stored_run))
    }

    /// A value is stored compressed if that saves an eighth.
    fn compress<'a>(&self, value: &'a [u8]) -> Cow<'a, [u8]> {
        let compressed = self.store.compresses.then(|| lz4_flex::compress(value));
        let compressed = compressed.filter(|it| it.len() <= value.len() - value.len() / 8);
        compressed.map_or(Cow::Borrowed(value), Cow::Owned)
    }

    fn file(&self, number: u64, checksum: u128, bytes: u64) -> ValueFile {
        let path = self.folder.join(format!("{number}.{checksum:032x}"));
        let (retired_at, store) = (OnceLock::new(), Arc::clone(&self.store));
        ValueFile { number, path, bytes, checksum, retired_at, store }
    }

    /// Retires files that views from `visible` on don't read (VALUES-1).
    pub(super) fn retire(&self, numbers: impl IntoIterator<Item = u64>, visible: SeqNo) {
        let files = self.files();
        for file in numbers.into_iter().filter_map(|number| files.0.get(&number)) {
            file.retired_at.get_or_init(|| visible);
        }
    }

    /// Deletes the retired files that no view from `oldest` on reads (VALUES-2).
    pub(super) fn delete_unused(&self, oldest: SeqNo) {
        let is_unused = |file: &ValueFile| file.retired_at.get().is_some_and(|at| *at <= oldest);
        if self.files().0.values().any(|file| is_unused(file)) {
            self.change(|files| files.retain(|_, file| !is_unused(file)));
        }
    }

    fn change(&self, change: impl FnOnce(&mut BTreeMap<u64, Arc<ValueFile>>)) {
        let mut current = self.files.write().unwrap_or_else(PoisonError::into_inner);
        let mut next = FileSet::clone(&current);
        change(&mut next.0);
        let before = std::mem::replace(&mut *current, Arc::new(next));
        drop(current);
        // The last handle of a retired file deletes it.
        drop(before);
    }
}
