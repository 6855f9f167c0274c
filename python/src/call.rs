//! A future of the client, and the two ways in which Python waits for it.

use std::io::{Read, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixStream;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::Duration;

use atoll_client::Failure;
use pyo3::IntoPyObjectExt;
use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;

use crate::convert::exception;
use crate::process::{Owned, lock};

/// How often a blocked call lets Python handle signals.
const SIGNAL_INTERVAL: Duration = Duration::from_millis(50);

/// A result that becomes a Python object once the GIL is held.
pub(crate) struct Output(Convert);

type Convert = Box<dyn FnOnce(Python<'_>) -> PyResult<Py<PyAny>> + Send>;
type Work = Pin<Box<dyn Future<Output = Outcome> + Send>>;
type Outcome = Result<Output, Failure>;

/// A call that starts when it is first polled.
#[pyclass(frozen, generic)]
pub(crate) struct Call(Owned<Mutex<Option<Work>>>);

/// The calls of one event loop that can make progress. Its socket is readable while there are any.
#[pyclass(frozen)]
pub(crate) struct Wakeups(Arc<Queue>);

struct Queue {
    tokens: Mutex<Vec<u64>>,
    sender: UnixStream,
    receiver: UnixStream,
}

struct LoopWaker(Arc<Queue>, u64);

struct ThreadWaker(Thread);

impl Output {
    pub(crate) fn new(value: impl for<'py> IntoPyObject<'py> + Send + 'static) -> Self {
        Self(Box::new(|py| value.into_py_any(py)))
    }
}

impl<'py> IntoPyObject<'py> for Output {
    type Target = PyAny;
    type Output = Bound<'py, PyAny>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        Ok(self.0(py)?.into_bound(py))
    }
}

impl<T: Clone> Owned<T> {
    /// A call that runs `work` with a clone of the value.
    pub(crate) fn call<F, R>(&self, work: impl FnOnce(T) -> F) -> PyResult<Call>
    where
        F: Future<Output = Result<R, Failure>> + Send + 'static,
        R: for<'py> IntoPyObject<'py> + Send + 'static,
    {
        let future = work(self.get()?.clone());
        Ok(Call(self.with(Mutex::new(Some(Box::pin(async { future.await.map(Output::new) }))))))
    }
}

#[pymethods]
impl Call {
    /// Blocks without the GIL. If a signal handler raises, the call is cancelled.
    fn wait(&self, py: Python<'_>) -> PyResult<Output> {
        let waker = Arc::new(ThreadWaker(thread::current())).into();
        loop {
            if let Some(outcome) = self.poll_with(&waker)? {
                return outcome.map_err(|failure| exception(py, failure));
            }
            py.detach(|| thread::park_timeout(SIGNAL_INTERVAL));
            // Before the next poll, whose result Python would discard for a pending signal.
            py.check_signals().inspect_err(|_| self.cancel())?;
        }
    }

    /// Returns the result in a tuple, or `None` and later adds `token` to `wakeups`.
    fn poll(&self, py: Python<'_>, wakeups: &Wakeups, token: u64) -> PyResult<Option<(Output,)>> {
        let waker = Arc::new(LoopWaker(Arc::clone(&wakeups.0), token)).into();
        let output = self.poll_with(&waker)?.transpose();
        Ok(output.map_err(|failure| exception(py, failure))?.map(|output| (output,)))
    }

    fn cancel(&self) {
        if let Ok(future) = self.0.get() {
            drop(self.0.with(lock(future).take()));
        }
    }
}

impl Call {
    fn poll_with(&self, waker: &Waker) -> PyResult<Option<Outcome>> {
        let mut slot = lock(self.0.get()?);
        let _context = self.0.runtime().handle().enter();
        let future = slot.as_mut().ok_or_else(|| PyRuntimeError::new_err("the call has ended"))?;
        let Poll::Ready(outcome) = future.as_mut().poll(&mut Context::from_waker(waker)) else {
            return Ok(None);
        };
        *slot = None;
        Ok(Some(outcome))
    }
}

#[pymethods]
impl Wakeups {
    #[new]
    fn new() -> PyResult<Self> {
        let (sender, receiver) = UnixStream::pair()?;
        sender.set_nonblocking(true)?;
        receiver.set_nonblocking(true)?;
        Ok(Self(Arc::new(Queue { tokens: Mutex::default(), sender, receiver })))
    }

    fn fileno(&self) -> RawFd {
        self.0.receiver.as_raw_fd()
    }

    fn take(&self) -> Vec<u64> {
        // Before the tokens are taken, so that the byte for a later one stays in the socket.
        let _ = (&self.0.receiver).read(&mut [0; 64]);
        std::mem::take(&mut lock(&self.0.tokens))
    }
}

impl Wake for LoopWaker {
    fn wake(self: Arc<Self>) {
        let mut tokens = lock(&self.0.tokens);
        tokens.push(self.1);
        let is_first = tokens.len() == 1;
        drop(tokens);
        if is_first {
            // A full socket is readable already.
            let _ = (&self.0.sender).write(&[0]);
        }
    }
}

impl Wake for ThreadWaker {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}
