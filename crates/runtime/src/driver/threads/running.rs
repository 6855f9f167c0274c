//! The handle of a node's background thread.

use std::thread::JoinHandle;

/// A thread that works until its queue is closed and empty.
pub(crate) struct Running(JoinHandle<()>);

impl Running {
    pub(super) fn start(
        name: String,
        work: impl FnOnce() + Send + 'static,
    ) -> std::io::Result<Self> {
        Ok(Self(std::thread::Builder::new().name(name).spawn(work)?))
    }

    /// Waits for the thread to exit. A panic aborts the process, so it is never observed here.
    pub(crate) async fn ended(self) {
        let _ = tokio::task::spawn_blocking(move || self.join()).await;
    }

    /// The same for a thread that may block.
    pub(super) fn join(self) {
        drop(self.0.join());
    }
}
