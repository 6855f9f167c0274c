//! The folders of the engine's trees, and the list that names them.
//!
//! The layout is that of the library fjall, with which the first releases wrote their folders. The
//! list is a tree itself, in folder 0.
//! See `docs/formats/engine.md`.
//!
//! A tree's folder is complete before the list names it, and is deleted only after the list has
//! ceased to. So a folder without a name is garbage, and a name without a folder is damage.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::Duration;

use atoll_base::KeyspaceId;
use lsm_tree::{
    AbstractTree, AnyTree, Config, Guard, Result, SeqNo, SequenceNumberCounter, UserValue,
};

use super::error::EngineError;
use super::layout::LongPairs;
use super::lsm_errors::error;
use super::memtable::Run;
use super::reference::Reference;
use super::shared_tree::{FLUSH_WAIT, SharedTree};
use super::table_set::{StoredEntries, TableSet};
use super::tree::{KeyRange, Tree};
use super::value_files::{ValueFiles, ValueStore};
use crate::disk::own_entries;

const LIST_NUMBER: u64 = 0;
/// The list is merged into one table when it has more.
const LIST_TABLES_MAX: usize = 4;
const TABLE_BYTES: u64 = 64 << 20;

/// A single empty file of this name marks a folder that fjall no longer writes.
const JOURNAL: &str = "0.jnl";

pub(super) type Trees = BTreeMap<Tree, Arc<StoredTree>>;

/// Completes the settings of a tree, and opens it.
pub(super) type OpenTree = Box<dyn Fn(Config, Tree) -> Result<SharedTree> + Send + Sync>;

/// An open tree. Once it is dropped from the list, its last handle deletes its files.
pub(super) struct StoredTree {
    tree: SharedTree,
    /// What readers use. It has every flush that has ended, but may lack the last compaction.
    published: RwLock<Arc<TableSet>>,
    /// The set before it, while a view may be older than `published`.
    previous: Mutex<Option<Arc<TableSet>>>,
    /// Is held while the next set is made, so that an older one can't replace it.
    publishing: Mutex<()>,
    visible_seqno: SequenceNumberCounter,
    number: u64,
    /// An estimate of the bytes that tombstones have made garbage, since that was last removed.
    pub(super) deleted_bytes: AtomicU64,
    pub(super) values: ValueFiles,
    folder: TreeFolder,
}

struct TreeFolder {
    path: PathBuf,
    is_dropped: AtomicBool,
}

impl StoredTree {
    pub(super) fn path(&self) -> &Path {
        &self.folder.path
    }

    /// The library's tree, for one use. The layout can't change while the handle exists.
    pub(super) fn lsm(&self) -> AnyTree {
        self.tree.handle()
    }

    /// The library's tree, with the layout for a compaction.
    pub(super) fn writer(&self, wait: Duration) -> AnyTree {
        self.tree.writer(LongPairs::default(), wait)
    }

    /// Durably adds a run to level 0.
    pub(super) fn ingest(&self, run: Run) -> Result<()> {
        let writer = self.tree.writer(LongPairs::of(&run), FLUSH_WAIT);
        let mut table = writer.ingestion()?;
        for (key, value) in run {
            match value {
                Some(value) => table.write(key, value)?,
                None => table.write_tombstone(key)?,
            }
        }
        let finished = table.finish();
        self.publish();
        finished
    }

    /// Lets readers use the newest tables, so that those which were replaced can be deleted.
    pub(super) fn publish(&self) {
        let _publishing = self.publishing.lock().unwrap_or_else(PoisonError::into_inner);
        if self.lsm().current_version().id() == self.published().id {
            return;
        }
        let newest = Arc::new(TableSet::newest(&self.lsm(), &self.visible_seqno));
        let mut published = self.published.write().unwrap_or_else(PoisonError::into_inner);
        let before = std::mem::replace(&mut *published, newest);
        let before = self.previous().replace(before);
        // Dropping a set may delete files, for which readers must not wait.
        drop(published);
        drop(before);
    }

    /// Drops the previous set if views from `oldest` on don't need it.
    pub(super) fn release_previous(&self, oldest: SeqNo) {
        if oldest >= self.published().first_seqno {
            let previous = self.previous().take();
            drop(previous);
        }
    }

    fn previous(&self) -> MutexGuard<'_, Option<Arc<TableSet>>> {
        self.previous.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn published(&self) -> Arc<TableSet> {
        Arc::clone(&self.published.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// The stored value of `key` for a view at `seqno`. Only a view that is older than the last change
    /// of the tree may have to wait for a sync.
    pub(super) fn get_at(&self, key: &[u8], seqno: SeqNo) -> Result<Option<UserValue>> {
        let tables = self.published();
        if seqno >= tables.first_seqno {
            tables.get(key, seqno)
        } else {
            self.lsm().get(key, seqno)
        }
    }

    /// The same for the entries of a range. A view that is older than the last two changes gets no
    /// tombstones.
    pub(super) fn range_at(&self, range: KeyRange<'_>, seqno: SeqNo) -> StoredEntries {
        let tables = self.published();
        if seqno >= tables.first_seqno {
            return tables.range(range, seqno);
        }
        let previous = self.previous().clone();
        if let Some(tables) = previous.filter(|it| seqno >= it.first_seqno) {
            return tables.range(range, seqno);
        }
        let pairs = self.lsm().range::<&[u8], _>(range, seqno, None).map(Guard::into_inner);
        Box::new(pairs.map(|pair| pair.map(|(key, value)| (key, Some(value)))))
    }

    /// The reference that is the newest entry of `key`, if it is one.
    pub(super) fn newest_reference(
        &self,
        key: &[u8],
    ) -> std::result::Result<Option<Reference>, EngineError> {
        let stored = self.lsm().get(key, SeqNo::MAX).map_err(|e| error("get", e))?;
        stored.map_or(Ok(None), |stored| Reference::of(&stored.into()))
    }

    /// The size of its tables and its value files.
    pub(super) fn disk_bytes(&self) -> u64 {
        self.published().bytes + self.values.files().bytes()
    }
}

impl Drop for StoredTree {
    fn drop(&mut self) {
        if self.folder.is_dropped.load(Relaxed) {
            // Otherwise the cache of open files would keep their space in use.
            let version = self.lsm().current_version();
            version.iter_tables().for_each(|table| table.is_deleted.store(true, Relaxed));
        }
    }
}

impl Drop for TreeFolder {
    fn drop(&mut self) {
        if self.is_dropped.load(Relaxed) {
            // The next start deletes what is left.
            let _ = fs::remove_dir_all(&self.path);
        }
    }
}

/// Creates, opens and drops trees.
pub(super) struct TreeList {
    root: PathBuf,
    list: AnyTree,
    next_number: AtomicU64,
    /// All trees share their sequence numbers, so that one number is a view of all.
    next_seqno: SequenceNumberCounter,
    visible_seqno: SequenceNumberCounter,
    open: OpenTree,
    pub(super) values: Arc<ValueStore>,
}

impl TreeList {
    /// Whether `root` has a list.
    pub(super) fn exists(root: &Path) -> io::Result<bool> {
        is_tree(&folder_of(root, LIST_NUMBER))
    }

    /// Opens or creates the list in `root`, and opens its trees.
    pub(super) fn open(
        root: &Path,
        visible_seqno: SequenceNumberCounter,
        open: OpenTree,
        values: Arc<ValueStore>,
    ) -> Result<(Self, Trees)> {
        fs::create_dir_all(root)?;
        let next_seqno = SequenceNumberCounter::default();
        let list =
            Config::new(folder_of(root, LIST_NUMBER), next_seqno.clone(), visible_seqno.clone());
        let (root, list, next_number) = (root.to_owned(), list.open()?, AtomicU64::new(1));
        let this = Self { root, list, next_number, next_seqno, visible_seqno, open, values };
        this.skip_seqnos_of(&this.list);

        let journals = this.journals()?;
        let is_own = matches!(&journals[..], [(_, 0)]);
        let (mut trees, mut lost) = (Trees::new(), Vec::new());
        let names = this.names()?;
        for (&number, name) in &names {
            this.next_number.fetch_max(number + 1, Relaxed);
            if !is_tree(&folder_of(&this.root, number))? {
                // Fjall left such a name after a crash, and wrote the tree again.
                lost.push(number);
            } else if let Some(tree) = tree_named(name) {
                trees.insert(tree, Arc::new(this.open_tree(number, tree)?));
            }
        }
        if let Some(number) = lost.first().filter(|_| is_own) {
            let text = format!("the folder of tree {number} is missing");
            return Err(io::Error::new(io::ErrorKind::InvalidData, text).into());
        }
        this.delete_unlisted(&names)?;
        if !is_own {
            lost.iter().try_for_each(|number| this.write_entry(*number, None))?;
            this.take_over(journals)?;
        }
        Ok((this, trees))
    }

    /// Marks a new folder, or one that fjall has written, as this build's.
    fn take_over(&self, journals: Vec<(PathBuf, u64)>) -> Result<()> {
        merge_into_one_table(&self.list)?;
        File::open(&self.root)?.sync_all()?;
        File::create(self.root.join(JOURNAL))?.sync_all()?;
        for (path, _) in journals.iter().filter(|(path, _)| !path.ends_with(JOURNAL)) {
            fs::remove_file(path)?;
        }
        for folder in self.root.ancestors().take(2) {
            File::open(folder)?.sync_all()?;
        }
        Ok(())
    }

    /// Fjall's journals, and their lengths.
    fn journals(&self) -> io::Result<Vec<(PathBuf, u64)>> {
        let paths = own_entries(&self.root)?.into_iter().map(|entry| entry.path());
        let journals = paths.filter(|path| path.extension().is_some_and(|it| it == "jnl"));
        journals.map(|path| Ok((path.clone(), path.metadata()?.len()))).collect()
    }

    fn names(&self) -> Result<BTreeMap<u64, String>> {
        let mut names = BTreeMap::new();
        for entry in self.list.prefix("n", SeqNo::MAX, None) {
            let (key, name) = entry.into_inner()?;
            let number = key.last_chunk().ok_or(lsm_tree::Error::Unrecoverable)?;
            names.insert(u64::from_be_bytes(*number), String::from_utf8_lossy(&name).into_owned());
        }
        Ok(names)
    }

    fn delete_unlisted(&self, names: &BTreeMap<u64, String>) -> io::Result<()> {
        for entry in own_entries(&self.root.join("keyspaces"))? {
            let number = entry.file_name().to_str().and_then(|name| name.parse().ok());
            if let Some(number) = number.filter(|it| *it != LIST_NUMBER && !names.contains_key(it))
            {
                self.next_number.fetch_max(number + 1, Relaxed);
                fs::remove_dir_all(entry.path())?;
            }
        }
        Ok(())
    }

    fn open_tree(&self, number: u64, tree: Tree) -> Result<StoredTree> {
        let path = folder_of(&self.root, number);
        // The library resolves a relative default path, and panics if the working folder is deleted.
        if self.root.is_absolute() && std::env::current_dir().is_err() {
            std::env::set_current_dir(&self.root)?;
        }
        let config = Config::new(&path, self.next_seqno.clone(), self.visible_seqno.clone());
        let values = ValueFiles::open(tree, &path, Arc::clone(&self.values))?;
        let shared = (self.open)(config, tree)?;
        let tree = shared.handle();
        self.skip_seqnos_of(&tree);
        // Without a better estimate, each tombstone hides a value of the average size.
        let (tombstones, items) = (tree.tombstone_count(), tree.approximate_len() as u64);
        let deleted_bytes = tree.disk_space() / (items - tombstones).max(1) * tombstones;
        let folder = TreeFolder { path, is_dropped: false.into() };
        Ok(StoredTree {
            published: RwLock::new(Arc::new(TableSet::newest(&tree, &self.visible_seqno))),
            previous: Mutex::default(),
            publishing: Mutex::default(),
            visible_seqno: self.visible_seqno.clone(),
            tree: shared,
            number,
            deleted_bytes: deleted_bytes.into(),
            values,
            folder,
        })
    }

    fn skip_seqnos_of(&self, tree: &AnyTree) {
        let next = tree.get_highest_persisted_seqno().unwrap_or(0) + 1;
        self.next_seqno.fetch_max(next);
        self.visible_seqno.fetch_max(next);
    }

    /// Creates an empty tree, durably.
    pub(super) fn create(&self, tree: Tree) -> Result<StoredTree> {
        let created = self.open_tree(self.next_number.fetch_add(1, Relaxed), tree)?;
        File::open(self.root.join("keyspaces"))?.sync_all()?;
        self.write_entry(created.number, Some(&tree_name(tree)))?;
        Ok(created)
    }

    /// Drops a tree from the list, durably.
    pub(super) fn remove(&self, tree: &StoredTree) -> Result<()> {
        self.write_entry(tree.number, None)?;
        tree.folder.is_dropped.store(true, Relaxed);
        Ok(())
    }

    /// Sets or deletes the name of a tree. After an error the list is as before.
    fn write_entry(&self, number: u64, name: Option<&str>) -> Result<()> {
        if self.list.table_count() >= LIST_TABLES_MAX {
            merge_into_one_table(&self.list)?;
        }
        let key = [&b"n"[..], &number.to_be_bytes()].concat();
        let mut table = self.list.ingestion()?;
        match name {
            Some(name) => table.write(key, name.as_bytes())?,
            None => table.write_tombstone(key)?,
        }
        table.finish()
    }
}

/// For a tree that has no views.
fn merge_into_one_table(tree: &AnyTree) -> Result<()> {
    if tree.table_count() > 1 { tree.major_compact(TABLE_BYTES, SeqNo::MAX) } else { Ok(()) }
}

fn folder_of(root: &Path, number: u64) -> PathBuf {
    root.join("keyspaces").join(number.to_string())
}

fn is_tree(folder: &Path) -> io::Result<bool> {
    folder.join(lsm_tree::file::CURRENT_VERSION_FILE).try_exists()
}

fn tree_name(tree: Tree) -> String {
    match tree {
        Tree::Meta => "meta".to_owned(),
        Tree::Current(keyspace) => format!("current-{keyspace}"),
        Tree::History(keyspace) => format!("history-{keyspace}"),
        Tree::Messages(keyspace) => format!("messages-{keyspace}"),
    }
}

fn tree_named(name: &str) -> Option<Tree> {
    let keyspace = |number: &str| number.parse().ok().map(KeyspaceId);
    match name.split_once('-') {
        None if name == "meta" => Some(Tree::Meta),
        Some(("current", number)) => keyspace(number).map(Tree::Current),
        Some(("history", number)) => keyspace(number).map(Tree::History),
        Some(("messages", number)) => keyspace(number).map(Tree::Messages),
        _ => None,
    }
}
