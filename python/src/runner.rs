//! A runner of the Rust client, whose handler passes each job to Python and waits for its end.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};

use atoll_client::{Code, Failure, HandlerError, NeverRetry, RetryLater, RunningJob};
use pyo3::prelude::*;
use pyo3::types::PyTuple;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot, watch};
use tokio::time::timeout;

use crate::call::{Call, Output};
use crate::convert::{Backoff, Data, Seconds, exception, set};
use crate::process::{Owned, lock};
use crate::streams::{Stream, message};
use crate::transaction::Transaction;

/// Each of at most 1,024 slots has a start and a cancel for its handler, and both for `on_dead`.
const EVENTS_MAX: usize = 4096;
/// The most errors that wait for `on_error`.
const REPORTS_MAX: usize = 2048;
/// How long a runner that has stopped waits for `on_error`.
const REPORTS_TIMEOUT: Duration = Duration::from_secs(1);

#[pyclass(frozen)]
pub(crate) struct Runner(Owned<Arc<Shared>>);

/// A job, and the means to end the future of its handler or of its `on_dead`.
#[pyclass(frozen)]
pub(crate) struct Handling(Owned<(RunningJob, Mutex<Option<Pending>>)>);

#[derive(FromPyObject)]
#[pyo3(from_item_all)]
pub(crate) struct WorkOptions {
    concurrency: u64,
    consumer: Data,
    weights: Option<Vec<f64>>,
    by_key: bool,
    tries: Option<u64>,
    hold: Option<Seconds>,
    ttl: Seconds,
    in_transaction: bool,
    has_on_dead: bool,
}

/// An exception of Python: its text as a last error, the exception itself, and its job.
#[derive(FromPyObject)]
pub(crate) struct Raised(String, Py<PyAny>, Py<PyAny>);

struct Shared {
    runner: atoll_client::Runner,
    bridge: Arc<Bridge>,
    events: tokio::sync::Mutex<mpsc::Receiver<Event>>,
    reports: tokio::sync::Mutex<mpsc::Receiver<Report>>,
    /// The runner has stopped, and Python has handled all its reports.
    has_reported: watch::Sender<bool>,
}

/// What the callbacks of the Rust runner share.
struct Bridge {
    owner: Owned<()>,
    events: mpsc::Sender<Event>,
    reports: mpsc::Sender<Report>,
    /// Names each run. A job has several after a conflict, and one more for `on_dead`.
    runs: AtomicU64,
    /// The reports that found their queue full.
    dropped: AtomicU64,
    /// The exception of each job's last run, by stream and id. The Rust runner judges an error by
    /// its type, so the exception waits here until that error is reported or the run is repeated.
    raised: Mutex<BTreeMap<(usize, String), Raised>>,
}

/// A function that runs in Python. It keeps its slot even after its future was dropped.
struct Pending {
    end: oneshot::Sender<(Result<(), HandlerError>, Option<Raised>)>,
    _slot: Option<Arc<OwnedSemaphorePermit>>,
}

/// The arguments of a function of Python. Only those of `on_dead` have a last error.
struct Run {
    job: RunningJob,
    transaction: Option<atoll_client::Transaction>,
    last_error: Option<String>,
}

enum Event {
    Start(u64, Run, Pending),
    /// It keeps the slot, so that the number of events is limited.
    Cancel(u64, Option<Arc<OwnedSemaphorePermit>>),
}

/// The arguments for a call of `on_error`.
enum Report {
    Failure(Box<(Failure, Option<Handling>)>),
    Raised(Raised),
}

/// Tells Python to cancel a handler, unless it has ended.
struct CancelOnDrop(mpsc::Sender<Event>, Option<Event>);

/// Starts a runner.
#[pyfunction]
pub(crate) fn work(
    streams: Vec<PyRef<'_, Stream>>,
    options: WorkOptions,
    backoff: Option<Backoff>,
) -> PyResult<Call> {
    let Some(first) = streams.first() else {
        return Err(pyo3::exceptions::PyValueError::new_err("a runner needs at least one stream"));
    };
    let streams = streams.iter().map(|it| it.0.get().cloned()).collect::<PyResult<Vec<_>>>()?;
    let owner = first.0.with(());
    first.0.call(|first| async move {
        let (event_sender, events) = mpsc::channel(EVENTS_MAX);
        let (report_sender, reports) = mpsc::channel(REPORTS_MAX);
        let bridge = Arc::new(Bridge {
            owner: owner.with(()),
            events: event_sender,
            reports: report_sender,
            runs: AtomicU64::new(0),
            dropped: AtomicU64::new(0),
            raised: Mutex::default(),
        });
        let builder = bridge.builder(first.keyspace().client(), streams, &options);
        let WorkOptions { concurrency, consumer, weights, by_key, tries, hold, ttl, .. } = options;
        let builder = builder.concurrency(concurrency).consumer(consumer).ttl(ttl.0);
        let builder = set(builder, weights, |it, weights| it.weights(weights));
        let builder = set(builder, tries, |it, tries| it.tries(tries));
        let builder = set(builder, backoff, |it, backoff| it.backoff(backoff.0));
        let builder = set(builder, hold, |it, hold| it.hold(hold.0));
        let builder = if by_key { builder.by_key() } else { builder };
        Ok(Runner(owner.with(Arc::new(Shared {
            runner: builder.start().await?,
            bridge,
            events: tokio::sync::Mutex::new(events),
            reports: tokio::sync::Mutex::new(reports),
            has_reported: watch::Sender::new(false),
        }))))
    })
}

impl Bridge {
    /// A runner whose callbacks all lead to Python.
    fn builder(
        self: &Arc<Self>,
        client: &atoll_client::Client,
        streams: Vec<atoll_client::Stream>,
        options: &WorkOptions,
    ) -> atoll_client::RunnerBuilder {
        let bridge = Arc::clone(self);
        let run = move |job, transaction, last_error| {
            Arc::clone(&bridge).run(Run { job, transaction, last_error })
        };
        let on_dead = run.clone();
        let mut builder = if options.in_transaction {
            client.work_in_transaction(streams, move |txn, job| run(job, Some(txn), None))
        } else {
            client.work(streams, move |job| run(job, None, None))
        };
        if options.has_on_dead {
            builder = builder.on_dead(move |txn, job, error| on_dead(job, Some(txn), Some(error)));
        }
        let bridge = Arc::clone(self);
        builder.on_error(move |error, job| bridge.report(error, job))
    }

    async fn run(self: Arc<Self>, run: Run) -> Result<(), HandlerError> {
        let key = key_of(&run.job);
        lock(&self.raised).remove(&key);
        let name = self.runs.fetch_add(1, Ordering::Relaxed);
        let slot = run.job.keep_slot();
        let (end, ended) = oneshot::channel();
        let pending = Pending { end, _slot: slot.clone() };
        // A run that Python does not get, or drops, is not the job's fault.
        let not_run = || RetryLater::after(Duration::ZERO);
        self.events.try_send(Event::Start(name, run, pending)).map_err(|_| not_run())?;
        let mut cancel = CancelOnDrop(self.events.clone(), Some(Event::Cancel(name, slot)));
        let end = ended.await;
        cancel.1 = None;
        let (result, raised) = end.map_err(|_| not_run())?;
        if let Some(raised) = raised {
            lock(&self.raised).insert(key, raised);
        }
        result
    }

    fn report(&self, error: &(dyn Error + 'static), job: Option<&RunningJob>) {
        let chain = || std::iter::successors(Some(error), |&it| it.source());
        let raised = job.and_then(|it| lock(&self.raised).remove(&key_of(it)));
        let report = match raised {
            Some(raised) if chain().any(|it| text_of(it) == raised.0) => Report::Raised(raised),
            _ => {
                let failure = chain().find_map(|it| it.downcast_ref().cloned());
                let failure =
                    failure.unwrap_or_else(|| Failure::new(Code::Internal, text_of(error)));
                let job = job.map(|it| Handling(self.owner.with((it.clone(), Mutex::new(None)))));
                Report::Failure(Box::new((failure, job)))
            }
        };
        if self.reports.try_send(report).is_err() {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }
}

fn key_of(job: &RunningJob) -> (usize, String) {
    (job.queue(), job.job_id().to_string())
}

fn text_of(error: &(dyn Error + 'static)) -> String {
    error.downcast_ref::<Failure>().map_or_else(|| error.to_string(), |it| it.message.clone())
}

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        if let Some(event) = self.1.take() {
            let _ = self.0.try_send(event);
        }
    }
}

#[pymethods]
impl Runner {
    /// The next event: the name of a run, and for a start its job, its transaction and the last error
    /// for `on_dead`. A cancel has only the name. `None` once the runner has stopped.
    fn next(&self) -> PyResult<Call> {
        self.0.call(|shared| async move {
            let event = shared.receive(&shared.events).await;
            let owner = &shared.bridge.owner;
            Ok(event.map(|event| match event {
                Event::Start(name, run, pending) => {
                    let job = Handling(owner.with((run.job, Mutex::new(Some(pending)))));
                    let transaction = run.transaction.map(|it| Transaction(owner.with(it)));
                    (name, Some((job, transaction, run.last_error)))
                }
                Event::Cancel(name, _slot) => (name, None),
            }))
        })
    }

    /// How many errors were left out since the last call, because too many waited.
    fn take_dropped(&self) -> PyResult<u64> {
        Ok(self.0.get()?.bridge.dropped.swap(0, Ordering::Relaxed))
    }

    /// The next error with its job. `None` once the runner has stopped.
    fn next_report(&self) -> PyResult<Call> {
        self.0.call(|shared| async move {
            let report = shared.receive(&shared.reports).await;
            shared.has_reported.send_replace(report.is_none());
            Ok(report)
        })
    }

    fn begin_stop(&self, grace: Seconds) -> PyResult<()> {
        self.0.get()?.runner.begin_stop(grace.0);
        Ok(())
    }

    fn wait(&self) -> PyResult<Call> {
        self.0.call(|shared| async move {
            shared.runner.wait().await;
            let _ =
                timeout(REPORTS_TIMEOUT, shared.has_reported.subscribe().wait_for(|it| *it)).await;
            Ok(())
        })
    }
}

impl Shared {
    /// `None` if the runner has stopped and the queue is empty.
    async fn receive<T>(&self, queue: &tokio::sync::Mutex<mpsc::Receiver<T>>) -> Option<T> {
        let mut queue = queue.lock().await;
        tokio::select! {
            biased;
            Some(item) = queue.recv() => Some(item),
            () = self.runner.wait() => None,
        }
    }
}

#[pymethods]
impl Handling {
    /// The fields of the message, the failures, the job's id, and the position of its stream.
    fn fields(&self) -> PyResult<Output> {
        let job = &self.0.get()?.0;
        let id = job.job_id();
        let message = message(job.message().clone(), id.partition);
        Ok(Output::new((message, job.failures(), id.to_string(), job.queue())))
    }

    fn traceparent(&self) -> PyResult<Option<String>> {
        Ok(self.0.get()?.0.message().traceparent().map(str::to_owned))
    }

    /// The fields of `atoll.Joined`.
    fn joined(&self) -> PyResult<Option<(u64, u64)>> {
        Ok(self.0.get()?.0.message().joined().map(|it| (it.jobs, it.dead)))
    }

    fn keeps_outcome(&self) -> PyResult<bool> {
        Ok(self.0.get()?.0.keeps_outcome())
    }

    fn progress(&self, value: Data) -> PyResult<Call> {
        let job = self.0.with(self.0.get()?.0.clone());
        job.call(|job| async move { job.progress(value).await })
    }

    /// Whether the handler has been told to stop. Python may not have got that event yet.
    fn is_cancelled(&self) -> PyResult<bool> {
        Ok(lock(&self.0.get()?.1).as_ref().is_none_or(|it| it.end.is_closed()))
    }

    fn succeed(&self, result: Option<Data>) -> PyResult<()> {
        if let Some(result) = result {
            self.0.get()?.0.set_result(result);
        }
        self.end(Ok(()), None)
    }

    /// `code` is that of an `atoll.Error`.
    fn fail(&self, raised: Raised, code: Option<&str>) -> PyResult<()> {
        let text = raised.0.clone();
        let error = match Code::ALL.iter().find(|it| Some(it.name()) == code) {
            Some(code) => Failure::new(*code, text).into(),
            None => text.into(),
        };
        self.end(Err(error), Some(raised))
    }

    fn reject(&self, raised: Raised) -> PyResult<()> {
        self.end(Err(NeverRetry::new(raised.0.clone()).into()), Some(raised))
    }

    /// `at` counts from 1970.
    fn postpone(&self, delay: Seconds, at: Option<Seconds>) -> PyResult<()> {
        let later = at.map_or(RetryLater::after(delay.0), |it| RetryLater::at(UNIX_EPOCH + it.0));
        self.end(Err(later.into()), None)
    }
}

impl Handling {
    /// Only the first end counts.
    fn end(&self, result: Result<(), HandlerError>, raised: Option<Raised>) -> PyResult<()> {
        if let Some(pending) = lock(&self.0.get()?.1).take() {
            // The job may be lost by now.
            let _ = pending.end.send((result, raised));
        }
        Ok(())
    }
}

impl<'py> IntoPyObject<'py> for Report {
    type Target = PyTuple;
    type Output = Bound<'py, PyTuple>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        match self {
            Self::Failure(report) => {
                let (failure, job) = *report;
                (exception(py, failure).into_value(py), job).into_pyobject(py)
            }
            Self::Raised(Raised(_, error, job)) => (error, job).into_pyobject(py),
        }
    }
}
