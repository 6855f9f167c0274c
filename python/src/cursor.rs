//! Everything that Python iterates over.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use atoll_client::{
    Bytes, Consumer, Event, EventKind, Failure, MessageReader, Observation, Received, Scan,
    SubjectMessage, Subscription, Watch, WorkInProgress,
};
use pyo3::prelude::*;
use tokio::sync::{Mutex, watch};

use crate::call::{Call, Output};
use crate::convert::Seconds;
use crate::delivery::Delivery;
use crate::keyspace::entry;
use crate::mapreduce::JobOutput;
use crate::process::Owned;
use crate::streams::message;

/// A source of items, which another thread or task may close while it is read.
#[pyclass(frozen, generic)]
pub(crate) struct Cursor(Owned<Arc<Shared>>);

struct Shared {
    source: Mutex<Option<Box<Source>>>,
    is_closed: watch::Sender<bool>,
    has_crashed: AtomicBool,
    is_draining: watch::Sender<bool>,
    /// When the loop of a draining worker stops waiting for its messages.
    drain_deadline: OnceLock<Instant>,
    /// Whether a task is returning the messages of a closed worker.
    is_leaving: watch::Sender<bool>,
    /// Only a worker has it.
    work: Option<WorkInProgress>,
}

#[allow(clippy::large_enum_variant, reason = "it is boxed as a whole")]
pub(crate) enum Source {
    Scan(Scan),
    Watch(Watch),
    Election(Observation),
    Messages(MessageReader),
    /// With the worker's time to live.
    Consumer(Consumer, Duration),
    Subscription(Subscription),
    JobOutput(JobOutput),
}

impl Cursor {
    pub(crate) fn new<T>(owner: &Owned<T>, source: Source) -> Self {
        let work = match &source {
            Source::Consumer(consumer, _) => Some(consumer.work_in_progress()),
            _ => None,
        };
        let source = Mutex::new(Some(Box::new(source)));
        let (is_closed, has_crashed, is_draining, drain_deadline, is_leaving) = Default::default();
        Self(owner.with(Arc::new(Shared {
            source,
            is_closed,
            has_crashed,
            is_draining,
            drain_deadline,
            is_leaving,
            work,
        })))
    }
}

#[pymethods]
impl Cursor {
    /// The next item; `None` at the end, after `close`, and after `timeout`. A watch returns its
    /// position after `timeout`.
    fn next(&self, timeout: Option<Seconds>) -> PyResult<Call> {
        let owner = self.0.with(());
        self.0.call(|shared| async move {
            let _reader = Reader(&shared);
            let next = async {
                match &mut *shared.source.lock().await {
                    Some(source) => source.next(owner).await,
                    None => Ok(None),
                }
            };
            let next_or_drained = async {
                let mut is_draining = shared.is_draining.subscribe();
                let item = tokio::select! {
                    biased;
                    _ = is_draining.wait_for(|it| *it) => None,
                    item = next => Some(item),
                };
                if item.is_none() {
                    let left = |it: &Instant| Seconds(it.saturating_duration_since(Instant::now()));
                    let _ = shared.work_finished(shared.drain_deadline.get().map(left)).await;
                }
                item
            };
            let timed_out = async {
                match timeout {
                    Some(timeout) => tokio::time::sleep(timeout.0).await,
                    None => std::future::pending().await,
                }
            };
            let mut is_closed = shared.is_closed.subscribe();
            let item = tokio::select! {
                biased;
                _ = is_closed.wait_for(|it| *it) => None,
                item = next_or_drained => item,
                () = timed_out => Some(Ok(shared.progress())),
            };
            match item {
                Some(item) => item,
                None => shared.close().await.map(|()| None),
            }
        })
    }

    /// Hands out no more messages. `next` closes the worker once the program has none, or after `timeout`.
    fn begin_drain(&self, timeout: Option<Seconds>) -> PyResult<()> {
        if let Some(deadline) = timeout.and_then(|it| Instant::now().checked_add(it.0)) {
            let _ = self.0.get()?.drain_deadline.set(deadline);
        }
        self.0.get()?.is_draining.send_replace(true);
        Ok(())
    }

    fn work_finished(&self, timeout: Option<Seconds>) -> PyResult<Call> {
        self.0.call(|shared| async move {
            let finished = shared.work_finished(timeout).await;
            // `close` needs the source from its reader, which can't run during a signal handler.
            // Waiting in the lock's queue would keep that reader from closing the worker.
            let until = Instant::now() + Duration::from_secs(1);
            while shared.source.try_lock().is_err() && Instant::now() < until {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            finished
        })
    }

    /// With `has_crashed`, the messages that a worker has handed out fail.
    fn close(&self, has_crashed: bool) -> PyResult<Call> {
        self.0.call(|shared| async move {
            shared.has_crashed.fetch_or(has_crashed, Ordering::Relaxed);
            shared.close().await
        })
    }
}

/// Completes a `close` that was left to a reader, if that reader is cancelled.
struct Reader<'a>(&'a Shared);

impl Drop for Reader<'_> {
    fn drop(&mut self) {
        if *self.0.is_closed.borrow()
            && let Ok(mut source) = self.0.source.try_lock()
        {
            *source = None;
        }
    }
}

impl Shared {
    async fn work_finished(&self, timeout: Option<Seconds>) -> Result<(), Failure> {
        let Some(work) = &self.work else { return Ok(()) };
        work.finished(timeout.map(|it| it.0)).await
    }

    /// Leaves the source to a reader that has it, and does not wait for that: in a signal handler,
    /// the reader is further up the same stack.
    async fn close(&self) -> Result<(), Failure> {
        self.is_closed.send_replace(true);
        let source = self.source.try_lock().ok().and_then(|mut source| {
            let is_worker = matches!(source.as_deref(), Some(Source::Consumer(..)));
            self.is_leaving.send_modify(|it| *it |= is_worker);
            source.take()
        });
        let Some(Source::Consumer(consumer, _)) = source.map(|source| *source) else {
            let _ = self.is_leaving.subscribe().wait_for(|it| !*it).await;
            return Ok(());
        };
        let has_crashed = self.has_crashed.load(Ordering::Relaxed);
        let is_leaving = self.is_leaving.clone();
        // A task goes on while this call is cancelled, or interrupted by a handler that waits for it.
        let task = tokio::spawn(async move {
            let left = match has_crashed {
                true => consumer.close_after_crash(Vec::new()).await,
                false => consumer.close().await,
            };
            is_leaving.send_replace(false);
            left
        });
        task.await.unwrap_or(Ok(()))
    }

    /// A watch's position advances without events too. An old one may be compacted.
    fn progress(&self) -> Option<Output> {
        match self.source.try_lock().ok()?.as_deref()? {
            Source::Watch(watch) => Some(Output::new((None::<u8>, watch.position().to_string()))),
            _ => None,
        }
    }
}

impl Source {
    /// Cancel safe: yes.
    async fn next(&mut self, owner: Owned<()>) -> Result<Option<Output>, Failure> {
        Ok(match self {
            Self::Scan(scan) => {
                let page = scan.next_page().await?;
                page.map(|it| Output::new(it.kvs.into_iter().map(entry).collect::<Vec<_>>()))
            }
            Self::Watch(watch) => watch.next().await.transpose()?.map(|changes| {
                let events: Vec<_> = changes.events.into_iter().map(event).collect();
                Output::new((events, watch.position().to_string()))
            }),
            Self::Election(leaders) => {
                Some(Output::new((leaders.next().await?.map(|it| it.value),)))
            }
            Self::Messages(reader) => {
                let next = reader.next().await.transpose()?;
                let position = reader.position().map(|it| it.to_string());
                next.map(|it| {
                    Output::new((message(it, reader.partition()), reader.skipped(), position))
                })
            }
            Self::Consumer(consumer, ttl) => {
                consumer.next().await.transpose()?.map(|mut delivery| {
                    let (message, failures) = (
                        message(delivery.take_message(), delivery.partition()),
                        delivery.failures(),
                    );
                    let id = delivery.job_id().to_string();
                    Output::new((message, failures, Delivery::new(&owner, delivery, *ttl), id))
                })
            }
            Self::Subscription(subscription) => Some(match subscription.next().await? {
                Received::Message(it) => Output::new((subject_message(it), 0)),
                Received::Lost(count) => Output::new((None::<u8>, count)),
            }),
            Self::JobOutput(output) => output.next().await?.map(Output::new),
        })
    }
}

/// The fields of `atoll.Event`.
fn event(event: Event) -> (Bytes, Option<Bytes>, Option<Bytes>, u64) {
    let value = match event.kind {
        EventKind::Put(record) => Some(record.value),
        EventKind::Delete => None,
    };
    (event.key, value, event.previous.map(|it| it.value), event.revision.0)
}

/// The fields of `atoll.SubjectMessage`.
pub(crate) fn subject_message(
    it: SubjectMessage,
) -> (String, Bytes, Option<String>, Vec<(String, String)>) {
    (it.subject, it.payload, Some(it.reply).filter(|reply| !reply.is_empty()), it.headers)
}
