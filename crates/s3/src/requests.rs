//! Runs requests on a thread of their own, so that any thread can wait for them: one that has no
//! runtime, or the only one of its runtime.

use std::io;
use std::sync::mpsc;

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;
use tokio::task::AbortHandle;

/// The thread ends when this is dropped.
pub(super) struct Requests {
    runtime: Handle,
    _stop: oneshot::Sender<()>,
}

/// A running request. Dropping it cancels the request.
pub(super) struct Pending<T> {
    result: mpsc::Receiver<T>,
    task: AbortHandle,
}

impl Requests {
    pub(super) fn start() -> io::Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let (handle, (stop, stopped)) = (runtime.handle().clone(), oneshot::channel());
        std::thread::Builder::new()
            .name("s3".to_owned())
            .spawn(move || runtime.block_on(stopped))?;
        Ok(Self { runtime: handle, _stop: stop })
    }

    pub(super) fn spawn<T: Send + 'static>(
        &self,
        request: impl Future<Output = T> + Send + 'static,
    ) -> Pending<T> {
        let (sender, result) = mpsc::sync_channel(1);
        let task = self.runtime.spawn(async move { drop(sender.send(request.await)) });
        Pending { result, task: task.abort_handle() }
    }
}

impl<T> Pending<T> {
    pub(super) fn wait(self) -> io::Result<T> {
        self.result.recv().map_err(|_| io::Error::other("the request ended without a result"))
    }
}

impl<T> Drop for Pending<T> {
    fn drop(&mut self) {
        self.task.abort();
    }
}
