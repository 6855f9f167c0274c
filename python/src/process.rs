//! The runtime of this process, and values that belong to it.
//!
//! A forked child has the parent's objects but not its threads, and their locks may be held for
//! good. So the child neither uses nor drops them, and starts a runtime of its own.

use std::os::fd::{AsRawFd, RawFd};
use std::sync::{Mutex, MutexGuard, PoisonError};

use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use tokio::net::UnixDatagram;
use tokio::runtime::{Builder, Runtime};

/// The runtime, the id of the process that started it, and its [`runtime_socket`]. Locked only with
/// the GIL, which `fork` holds too.
static RUNTIME: Mutex<Option<(u32, &'static Runtime, RawFd)>> = Mutex::new(None);

/// A value that only the process which created it may use.
pub(crate) struct Owned<T> {
    value: Option<T>,
    process: u32,
    runtime: &'static Runtime,
}

impl Owned<()> {
    /// Starts the runtime unless this process has one.
    pub(crate) fn start(_: Python<'_>) -> PyResult<Self> {
        let (mut current, process) = (lock(&RUNTIME), std::process::id());
        let runtime = match *current {
            Some((owner, runtime, _)) if owner == process => runtime,
            _ => {
                let mut builder = Builder::new_multi_thread();
                builder.worker_threads(1).thread_name("atoll").enable_all();
                let runtime: &Runtime = Box::leak(Box::new(builder.build()?));
                let _context = runtime.enter();
                let socket = Box::leak(Box::new(UnixDatagram::unbound()?));
                *current = Some((process, runtime, socket.as_raw_fd()));
                runtime
            }
        };
        Ok(Self { value: Some(()), process, runtime })
    }
}

impl<T> Owned<T> {
    pub(crate) fn get(&self) -> PyResult<&T> {
        self.value.as_ref().filter(|_| self.process == std::process::id()).ok_or_else(|| {
            PyRuntimeError::new_err(format!(
                "this Atoll object was created in process {}, before a fork: connect again in \
                 this process",
                self.process
            ))
        })
    }

    /// Another value of the same process.
    pub(crate) fn with<U>(&self, value: U) -> Owned<U> {
        Owned { value: Some(value), process: self.process, runtime: self.runtime }
    }

    pub(crate) fn runtime(&self) -> &'static Runtime {
        self.runtime
    }
}

impl<T> Drop for Owned<T> {
    fn drop(&mut self) {
        let value = self.value.take();
        if self.process == std::process::id() {
            // Locks and messages are released by tasks that their `drop` starts.
            let _context = self.runtime.handle().enter();
            drop(value);
        } else {
            std::mem::forget(value);
        }
    }
}

/// An unused socket that the runtime polls. A forked child finds the runtime's connections by it.
#[pyfunction]
pub(crate) fn runtime_socket() -> Option<RawFd> {
    lock(&RUNTIME).map(|(.., socket)| socket)
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
