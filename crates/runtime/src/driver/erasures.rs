//! The requests to erase deleted values: those for this node's log, which wait until the log thread
//! takes them, and those of clients for all nodes, which outlive a restart in a file.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::Mutex;

use atoll_base::{Code, Failure};
use tokio::sync::{oneshot, watch};

use super::disk::identity::replace_file;
use crate::mutex::lock;

/// The file in the data folder that lists the keyspaces which are yet to be erased, one on each line.
const FILE: &str = "ERASURES";

pub(super) type Waiter = oneshot::Sender<Result<(), Failure>>;

/// The erasures that wait to begin.
pub struct Erasures {
    /// The data folder. The lock orders the changes of the file.
    folder: Mutex<PathBuf>,
    waiters: Mutex<Vec<Waiter>>,
    /// The keyspaces in which clients of this node have asked for an erasure on all nodes.
    pub keyspaces: watch::Sender<BTreeSet<String>>,
}

impl Erasures {
    pub(super) fn new(folder: PathBuf) -> Self {
        Self {
            folder: folder.into(),
            waiters: Mutex::default(),
            keyspaces: watch::Sender::default(),
        }
    }

    /// Adds these keyspaces, and those that an earlier run has left, durably. It blocks.
    ///
    /// # Errors
    /// If the file can't be read or written.
    pub fn add_keyspaces(&self, names: &[&str]) -> io::Result<()> {
        let folder = lock(&self.folder);
        let stored = match std::fs::read_to_string(folder.join(FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            read => read?,
        };
        let all =
            BTreeSet::from_iter(stored.lines().chain(names.iter().copied()).map(String::from));
        if all.len() > stored.lines().count() {
            replace_file(&folder, FILE, lines(&all).as_bytes())?;
        }
        self.keyspaces.send_modify(|it| it.extend(all));
        Ok(())
    }

    /// Leaves only the keyspaces in the file that have been added since an erasure began. It blocks.
    ///
    /// # Errors
    /// If the file can't be written.
    pub fn forget_erased(&self) -> io::Result<()> {
        let folder = lock(&self.folder);
        let left = lines(&self.keyspaces.borrow());
        replace_file(&folder, FILE, left.as_bytes())
    }

    /// Queues an erasure of the log at once, and returns a future of its result.
    pub(super) fn request(&self) -> impl Future<Output = Result<(), Failure>> + use<> {
        let (waiter, result) = oneshot::channel();
        lock(&self.waiters).push(waiter);
        async {
            let stopping = |_| Err(Failure::new(Code::ShuttingDown, "the node is stopping"));
            result.await.unwrap_or_else(stopping)
        }
    }

    pub(super) fn take_waiters(&self) -> Vec<Waiter> {
        std::mem::take(&mut *lock(&self.waiters))
    }
}

fn lines(names: &BTreeSet<String>) -> String {
    names.iter().flat_map(|name| [name, "\n"]).collect()
}
