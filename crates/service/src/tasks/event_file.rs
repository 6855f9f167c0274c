//! Keeps the node's events in its data folder.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use atoll_runtime::diagnostics::Diagnostics;
use atoll_runtime::driver::replace_file;
use atoll_runtime::mutex::lock;

const NAME: &str = "EVENTS";
/// The least time between two writes.
const WRITE_PAUSE: Duration = Duration::from_secs(1);
/// After a write has failed, as on a full disk.
const RETRY_PAUSE: Duration = Duration::from_secs(30);

/// The file of a node whose data folder is locked.
pub(crate) struct EventFile {
    diagnostics: Arc<Diagnostics>,
    /// `None` after the last write. A write can't be aborted, so it holds this lock.
    folder: Mutex<Option<PathBuf>>,
}

impl EventFile {
    /// Loads the events of earlier runs.
    pub(crate) fn open(folder: &Path, diagnostics: &Arc<Diagnostics>) -> Arc<Self> {
        let path = folder.join(NAME);
        if std::fs::read(&path).is_ok_and(|file| !diagnostics.events.load(&file)) {
            tracing::warn!(file = %path.display(), "earlier events can't be read and are dropped");
        }
        Arc::new(Self { diagnostics: diagnostics.clone(), folder: Mutex::new(Some(folder.into())) })
    }

    /// Writes the file after each change, until it is dropped.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            self.diagnostics.events.changed.notified().await;
            let this = self.clone();
            let written = tokio::task::spawn_blocking(move || this.write(&lock(&this.folder)));
            if written.await.unwrap_or(false) {
                tokio::time::sleep(WRITE_PAUSE).await;
            } else {
                self.diagnostics.events.changed.notify_one();
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
    }

    /// Writes the file for the last time. Blocks.
    pub(crate) fn close(&self) {
        let folder = lock(&self.folder).take();
        self.write(&folder);
    }

    fn write(&self, folder: &Option<PathBuf>) -> bool {
        let Some(folder) = folder else { return true };
        let written = replace_file(folder, NAME, &self.diagnostics.events.encode());
        written.inspect_err(|error| tracing::warn!(%error, "the events can't be saved")).is_ok()
    }
}
