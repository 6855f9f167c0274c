//! Runs the client's retry loop for a function that Python calls.
//!
//! The client's closure passes each attempt to Python and waits to be told how the function ended.

use std::pin::Pin;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use atoll_client::{Client, Code, Failure, Happened};
use pyo3::prelude::*;
use tokio::sync::{Mutex, mpsc, oneshot};

use crate::call::Call;
use crate::convert::{Data, Range, Seconds, exception, set};
use crate::delivery::Delivery;
use crate::keyspace::{Addition, Put};
use crate::locks::Held;
use crate::process::Owned;
use crate::streams::{JobName, Naming, Publish};

#[pyclass(frozen)]
pub(crate) struct Attempts(Owned<Arc<Mutex<State>>>);

#[pyclass(frozen)]
pub(crate) struct Transaction(pub(crate) Owned<atoll_client::Transaction>);

#[pyclass(frozen)]
pub(crate) struct Publication(atoll_client::Publication);

#[pyclass(frozen)]
pub(crate) struct Cancellation(atoll_client::Cancellation);

struct State {
    retries: Pin<Box<dyn Future<Output = Result<(), Failure>> + Send>>,
    started: mpsc::Receiver<(atoll_client::Transaction, oneshot::Sender<Outcome>)>,
    /// Ends the current attempt.
    commit: Option<oneshot::Sender<Outcome>>,
}

type Outcome = Result<(), Failure>;

/// Stands for the function's exception, which Python keeps.
fn raised(code: Code) -> Failure {
    Failure::new(code, "the function raised an exception").with_happened(Happened::No)
}

impl Attempts {
    pub(crate) fn new(owner: &Owned<Client>) -> PyResult<Self> {
        let (client, (start, started)) = (owner.get()?.clone(), mpsc::channel(1));
        let attempt = move |transaction| {
            let (commit, committed) = oneshot::channel();
            // The previous attempt was received before it ended, so there is room.
            let _ = start.try_send((transaction, commit));
            async { committed.await.unwrap_or_else(|_| Err(raised(Code::Internal))) }
        };
        let retries = Box::pin(async move { client.transaction(attempt).await });
        Ok(Self(owner.with(Arc::new(Mutex::new(State { retries, started, commit: None })))))
    }
}

#[pymethods]
impl Attempts {
    /// Ends the current attempt, if there is one. Returns the next, or `None` if this one counts.
    /// `is_late` says that the function has raised a timeout, which conflicts may have caused.
    fn next(&self, has_succeeded: bool, is_late: bool) -> PyResult<Call> {
        let owner = self.0.with(());
        let raised = raised(if is_late { Code::DeadlineExceeded } else { Code::Internal });
        self.0.call(|state| async move {
            let State { retries, started, commit } = &mut *state.lock().await;
            if let Some(commit) = commit.take() {
                let _ = commit.send(if has_succeeded { Ok(()) } else { Err(raised.clone()) });
            }
            tokio::select! {
                biased;
                result = retries => match result {
                    Err(failure) if failure != raised => Err(failure),
                    _ => Ok(None),
                },
                Some((transaction, next)) = started.recv() => {
                    *commit = Some(next);
                    Ok(Some(Transaction(owner.with(transaction))))
                }
            }
        })
    }

    /// Gives up the current attempt, so that others need not wait for its turn on a key to run out.
    fn close(&self) {
        if let Ok(state) = self.0.get()
            && let Ok(mut state) = state.try_lock()
        {
            state.retries = Box::pin(std::future::pending());
        }
    }
}

#[pymethods]
impl Transaction {
    fn get(&self, keyspace: String, key: Data) -> PyResult<Call> {
        self.0.call(|it| async move { it.get(&keyspace, key).await })
    }

    fn scan(
        &self,
        keyspace: &str,
        range: Range<'_>,
        limit: Option<u64>,
        reverse: bool,
        keys_only: bool,
    ) -> PyResult<Call> {
        let scan = set(self.0.get()?.scan(keyspace, range.keys()?), limit, |it, n| it.limit(n));
        let scan = if reverse { scan.descending() } else { scan };
        let scan = if keys_only { scan.keys_only() } else { scan };
        self.0.call(|_| scan.collect())
    }

    fn put(&self, keyspace: &str, put: Put) -> PyResult<()> {
        match put {
            Put(put, Some(ttl)) => self.0.get()?.put_op_with_ttl(keyspace, put, ttl),
            Put(put, None) => self.0.get()?.put_with(keyspace, put),
        }
        Ok(())
    }

    fn increment(&self, keyspace: &str, addition: Addition) -> PyResult<()> {
        self.0.get()?.increment(keyspace, addition.0);
        Ok(())
    }

    fn delete(&self, keyspace: &str, key: Data) -> PyResult<()> {
        self.0.get()?.delete(keyspace, key);
        Ok(())
    }

    fn delete_range(&self, keyspace: &str, range: Range<'_>) -> PyResult<()> {
        self.0.get()?.delete_range(keyspace, range.keys()?);
        Ok(())
    }

    fn publish(&self, keyspace: &str, stream: Data, message: Publish) -> PyResult<Publication> {
        Ok(Publication(self.0.get()?.publish_with_result(keyspace, stream, message.0)))
    }

    /// `at` counts from 1970.
    fn publish_at(
        &self,
        keyspace: &str,
        stream: Data,
        message: Publish,
        at: Seconds,
    ) -> PyResult<Publication> {
        Ok(Publication(self.0.get()?.publish_at(keyspace, stream, message.0, UNIX_EPOCH + at.0)))
    }

    fn publish_named(
        &self,
        keyspace: &str,
        stream: Data,
        message: Publish,
        at: Option<Seconds>,
        naming: Naming,
    ) -> PyResult<Publication> {
        Ok(Publication(self.0.get()?.publish_named_job(keyspace, stream, naming.job(message, at))))
    }

    fn cancel_named_job(&self, keyspace: &str, stream: Data, name: Data) -> PyResult<Cancellation> {
        Ok(Cancellation(self.0.get()?.cancel_named_job(keyspace, stream, name)))
    }

    fn cancel_job(&self, keyspace: &str, stream: Data, job: JobName) -> PyResult<Cancellation> {
        Ok(Cancellation(self.0.get()?.cancel_job(keyspace, stream, job.0)))
    }

    fn ack(&self, py: Python<'_>, delivery: &Delivery) -> PyResult<()> {
        let transaction = self.0.get()?;
        delivery.settle_in(|it| transaction.ack(it))?.map_err(|failure| exception(py, failure))
    }

    fn nak(
        &self,
        py: Python<'_>,
        delivery: &Delivery,
        delay: Option<Seconds>,
        reason: &str,
    ) -> PyResult<()> {
        let (transaction, pause) = (self.0.get()?, delay.map(|it| it.0));
        let added = delivery.settle_in(|it| transaction.nak_with_reason(it, pause, reason))?;
        added.map_err(|failure| exception(py, failure))
    }

    fn reject(&self, py: Python<'_>, delivery: &Delivery, reason: &str) -> PyResult<()> {
        let transaction = self.0.get()?;
        let added = delivery.settle_in(|it| transaction.reject(it, reason))?;
        added.map_err(|failure| exception(py, failure))
    }

    /// `at` counts from 1970.
    fn postpone(
        &self,
        py: Python<'_>,
        delivery: &Delivery,
        delay: Seconds,
        at: Option<Seconds>,
    ) -> PyResult<()> {
        let transaction = self.0.get()?;
        let added = delivery.settle_in(|it| match at {
            Some(at) => transaction.postpone_until(it, UNIX_EPOCH + at.0),
            None => transaction.postpone(it, delay.0),
        })?;
        added.map_err(|failure| exception(py, failure))
    }

    fn guarded_by(&self, held: &Held) -> PyResult<()> {
        self.0.get()?.guarded_by(held.guard.clone());
        Ok(())
    }
}

#[pymethods]
impl Cancellation {
    fn is_cancelled(&self) -> Option<bool> {
        self.0.is_cancelled()
    }
}

#[pymethods]
impl Publication {
    fn job_id(&self) -> Option<String> {
        self.0.job_id().map(|it| it.to_string())
    }

    /// The fields of `atoll.Published`, after the commit.
    fn result(&self) -> Option<(u64, bool)> {
        self.0.appended().map(|it| (it.offset, it.duplicate))
    }
}
