//! Streams and their consumers.

use std::sync::{Arc, Mutex};

use atoll_client::{
    Bytes, Failure, Header, Message, NewMessage, Retention, StreamOptions, StreamPosition,
};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

use crate::call::Call;
use crate::convert::{Data, Seconds, ended, set};
use crate::cursor::{Cursor, Source};
use crate::process::{Owned, lock};

#[pyclass(frozen)]
pub(crate) struct Stream(pub(crate) Owned<atoll_client::Stream>);

/// A delivery, until it is acknowledged or reported as failed.
#[pyclass(frozen)]
pub(crate) struct Delivery(pub(crate) Owned<Arc<Mutex<Option<atoll_client::Delivery>>>>);

/// The arguments of a publish.
pub(crate) struct Publish(pub(crate) NewMessage);

#[derive(FromPyObject)]
#[pyo3(from_item_all)]
pub(crate) struct CreateOptions {
    work: bool,
    max_age: Option<Seconds>,
    max_bytes: Option<u64>,
    max_messages: Option<u64>,
    subjects: Vec<String>,
    partitions: Option<u32>,
}

#[derive(FromPyObject)]
#[pyo3(from_item_all)]
pub(crate) struct ConsumeOptions {
    prefetch: u64,
    start: Option<Start>,
    by_key: bool,
    tries: Option<u64>,
    hold: Option<Seconds>,
    ttl: Seconds,
}

/// Where to begin: an offset, or the text of a position.
pub(crate) enum Start {
    Offset(u64),
    Position(StreamPosition),
}

impl FromPyObject<'_, '_> for Start {
    type Error = PyErr;

    fn extract(value: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        match value.extract::<&str>().map(str::parse::<StreamPosition>) {
            Ok(Ok(position)) => Ok(Self::Position(position)),
            Ok(Err(error)) => Err(PyValueError::new_err(error.to_string())),
            Err(_) => value.extract().map(Self::Offset),
        }
    }
}

impl FromPyObject<'_, '_> for Publish {
    type Error = PyErr;

    fn extract(value: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        type Arguments = (Data, Data, Option<Data>, Vec<(Data, Data)>, Seconds);
        let (body, key, id, headers, delay): Arguments = value.extract()?;
        Ok(Self(NewMessage {
            subject: Bytes::new(),
            key: key.0,
            id: id.map(Bytes::from),
            headers: headers.into_iter().map(|(name, value)| (name.0, value.0)).collect(),
            body: body.0,
            delay_ms: delay.millis(),
        }))
    }
}

/// The fields of `atoll.Message`.
pub(crate) fn message(
    it: Message,
    partition: Option<u32>,
) -> (Bytes, Bytes, u64, f64, Bytes, Vec<Header>, Option<u32>) {
    (it.body, it.key, it.offset, it.appended_at.0 as f64 / 1e3, it.subject, it.headers, partition)
}

#[pymethods]
impl Stream {
    fn create(&self, given: CreateOptions) -> PyResult<Call> {
        let options = StreamOptions {
            retention: if given.work { Retention::Work } else { Retention::Limits },
            max_age_ms: given.max_age.map(Seconds::millis),
            max_bytes: given.max_bytes.unwrap_or(StreamOptions::default().max_bytes),
            max_messages: given.max_messages,
        };
        if given.partitions.is_some() && !given.subjects.is_empty() {
            return Err(PyValueError::new_err("a stream has subjects or partitions, not both"));
        }
        self.0.call(|it| async move {
            match given.partitions {
                Some(count) => it.create_with_partitions(options, count).await,
                None => it.create_with_subjects(options, &given.subjects).await,
            }
        })
    }

    fn delete(&self) -> PyResult<Call> {
        self.0.call(|it| async move { it.delete().await })
    }

    fn publish(&self, message: Publish) -> PyResult<Call> {
        self.0.call(
            |it| async move { it.publish(message.0).await.map(|it| (it.offset, it.duplicate)) },
        )
    }

    fn count(&self) -> PyResult<Call> {
        self.0.call(|it| async move { Ok(it.status().await?.messages) })
    }

    fn redrive(&self, limit: Option<u64>) -> PyResult<Call> {
        self.0.call(|it| async move { it.redrive(limit).await })
    }

    fn read(&self, start: Option<Start>, follow: bool) -> PyResult<Cursor> {
        let read = set(self.0.get()?.read(), start, |it, start| match start {
            Start::Offset(offset) => it.from(offset),
            Start::Position(position) => it.resume(position),
        });
        let read = if follow { read.follow() } else { read };
        Ok(Cursor::new(&self.0, Source::Messages(read.start())))
    }

    fn consume(&self, name: Data, options: ConsumeOptions) -> PyResult<Call> {
        let ConsumeOptions { prefetch, start, by_key, tries, hold, ttl } = options;
        let owner = self.0.with(());
        self.0.call(|stream| async move {
            let worker = stream.consumer(name).prefetch(prefetch).ttl(ttl.0);
            let worker = set(worker, start, |it, start| match start {
                Start::Offset(offset) => it.from(offset),
                Start::Position(position) => it.from_position(position),
            });
            let worker = set(worker, tries, |it, tries| it.tries(tries));
            let worker = set(worker, hold, |it, hold| it.hold(hold.0));
            let worker = if by_key { worker.by_key() } else { worker };
            Ok(Cursor::new(&owner, Source::Consumer(worker.start().await?)))
        })
    }
}

impl Delivery {
    pub(crate) fn new(owner: &Owned<()>, delivery: atoll_client::Delivery) -> Self {
        Self(owner.with(Arc::new(Mutex::new(Some(delivery)))))
    }
}

#[pymethods]
impl Delivery {
    fn ack(&self) -> PyResult<Call> {
        self.0.call(|slot| async move {
            let delivery = lock(&slot).take().ok_or_else(settled)?;
            delivery.try_ack().await.inspect_err(|_| *lock(&slot) = Some(delivery))
        })
    }

    fn nak(&self, delay: Option<Seconds>) -> PyResult<Call> {
        self.0.call(|slot| async move {
            let delivery = lock(&slot).take().ok_or_else(settled)?;
            let result = delivery.try_nak(delay.map(|it| it.0)).await;
            result.inspect_err(|_| *lock(&slot) = Some(delivery))
        })
    }
}

pub(crate) fn settled() -> Failure {
    ended("ack or nak was already called for this message")
}
