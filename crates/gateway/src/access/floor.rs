//! The revision of the newest change of users that a node has seen, kept in its data folder.
//!
//! A restarted node begins with the catalog that its engine had flushed, or with none. Without this
//! file it would serve with older rights, or without any check, until it has caught up.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::auth::Auth;
use atoll_runtime::backoff;
use tokio::sync::watch;

const FILE: &str = "auth-revision";
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(5);

pub(super) struct Floor {
    folder: PathBuf,
    /// As of the start; `None` if the node had never seen a catalog.
    revision: Option<u64>,
}

impl Floor {
    pub(super) fn read(folder: &Path) -> Self {
        let text = std::fs::read_to_string(folder.join(FILE)).unwrap_or_default();
        Self { folder: folder.to_owned(), revision: text.trim().parse().ok() }
    }

    /// Returns whether clients may be served with these users; `None`: without a catalog.
    pub(super) fn admits(&self, auth: Option<&Auth>) -> bool {
        match auth {
            Some(auth) => Some(auth.revision.0) >= self.revision,
            None => self.revision == Some(0),
        }
    }

    /// Stores each new revision.
    pub(super) async fn follow(&self, mut view: watch::Receiver<Option<Arc<Auth>>>) {
        let mut backoff = backoff::up_to(RETRY_PAUSE_MAX);
        let mut stored = self.revision;
        loop {
            let seen = view.borrow_and_update().as_ref().map(|auth| auth.revision.0);
            if let Some(revision) = seen.filter(|_| seen > stored) {
                let folder = self.folder.clone();
                let written = tokio::task::spawn_blocking(move || write(&folder, revision)).await;
                if let Err(error) = written.map_err(io::Error::other).flatten() {
                    tracing::warn!(%error, "write of {FILE} in the data folder failed");
                    tokio::time::sleep(backoff.pause()).await;
                    continue;
                }
                stored = seen;
                backoff.reset();
            }
            if view.changed().await.is_err() {
                return;
            }
        }
    }
}

fn write(folder: &Path, revision: u64) -> io::Result<()> {
    atoll_runtime::driver::replace_file(folder, FILE, format!("{revision}\n").as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restarted_node_admits_no_older_users() {
        let folder = tempfile::tempdir().unwrap();
        let admitted = || {
            let at =
                |revision| Auth { revision: atoll_base::Revision(revision), ..Auth::default() };
            let floor = Floor::read(folder.path());
            [None, Some(at(0)), Some(at(7))].map(|auth| floor.admits(auth.as_ref()))
        };
        assert_eq!(admitted(), [false, true, true]);
        write(folder.path(), 0).unwrap();
        assert_eq!(admitted(), [true, true, true]);
        write(folder.path(), 7).unwrap();
        assert_eq!(admitted(), [false, false, true]);
    }
}
