//! Keys and values, scans, watches, counters, sets and the cache.

use std::sync::Arc;
use std::time::Duration;

use atoll_client::{
    Bytes, Cached, Code, Failure, Increment, KeyValue, LeaseId, Previous, PutOp, WatchPosition,
    Written,
};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::PyCapsule;

use crate::call::Call;
use crate::convert::{Data, Range, Seconds, set};
use crate::cursor::{Cursor, Source};
use crate::locks::{self, Claim, Held, Lease};
use crate::process::Owned;
use crate::streams::Stream;

#[pyclass(frozen)]
pub(crate) struct Keyspace(pub(crate) Owned<atoll_client::Keyspace>);

#[pyclass(frozen)]
pub(crate) struct Cache(pub(crate) Owned<Cached>);

/// A range that can be read many times.
#[pyclass(frozen)]
pub(crate) struct Scan(Owned<Arc<dyn Fn() -> atoll_client::Scan + Send + Sync>>);

#[derive(FromPyObject, Clone, Copy)]
#[pyo3(from_item_all)]
pub(crate) struct ScanOptions {
    limit: Option<u64>,
    reverse: bool,
    keys_only: bool,
    #[pyo3(default)]
    max_age: Option<Seconds>,
}

/// The fields of `atoll.Entry`.
pub(crate) fn entry(kv: KeyValue) -> (Bytes, Bytes, u64, u64, u64) {
    (kv.key, kv.value, kv.mod_revision.0, kv.create_revision.0, kv.version)
}

fn written(it: Written) -> (u32, u32, bool) {
    (it.copies, it.replicas, it.has_quorum)
}

/// The arguments of a put: the write, and its time to live.
pub(crate) struct Put(pub(crate) PutOp, pub(crate) Option<Duration>);

impl<'py> FromPyObject<'_, 'py> for Put {
    type Error = PyErr;

    fn extract(value: Borrowed<'_, 'py, PyAny>) -> PyResult<Self> {
        type Arguments<'py> = (Data, Data, Option<Seconds>, Option<Bound<'py, Lease>>, bool);
        let (key, value, ttl, lease, ignore_lease): Arguments<'py> = value.extract()?;
        let lease: Option<LeaseId> = lease.map(|lease| lease.get().id);
        if ttl.is_some() && lease.is_some() {
            return Err(PyValueError::new_err("a key has a ttl or a lease, not both"));
        }
        if ignore_lease && (ttl.is_some() || lease.is_some()) {
            return Err(PyValueError::new_err("keep_ttl excludes a new ttl or lease"));
        }
        if ttl.is_some_and(|ttl| ttl.0.is_zero()) {
            return Err(PyValueError::new_err("the ttl is 0; None means that a key stays"));
        }
        let put = PutOp { key: key.0, value: value.0, lease, ignore_lease, ..PutOp::default() };
        Ok(Self(put, ttl.map(|it| it.0)))
    }
}

/// The arguments of an increment.
pub(crate) struct Addition(pub(crate) Increment);

impl FromPyObject<'_, '_> for Addition {
    type Error = PyErr;

    fn extract(value: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        type Arguments = (Data, i64, Option<i64>, Option<i64>, Option<Seconds>);
        let (key, amount, min, max, ttl): Arguments = value.extract()?;
        let mut increment = Increment::new(key, amount);
        (increment.min, increment.max, increment.ttl_ms) = (min, max, ttl.map(Seconds::millis));
        Ok(Self(increment))
    }
}

#[pymethods]
impl Keyspace {
    fn guarded_by(&self, held: &Held) -> PyResult<Self> {
        Ok(Self(self.0.with(self.0.get()?.clone().guarded_by(held.guard.clone()))))
    }

    fn with_timeout(&self, timeout: Seconds) -> PyResult<Self> {
        Ok(Self(self.0.with(self.0.get()?.clone().with_timeout(timeout.0))))
    }

    fn get(&self, key: Data) -> PyResult<Call> {
        self.0.call(|it| async move { Ok(it.get(key).await?.map(|kv| kv.value)) })
    }

    fn get_stale(&self, key: Data, max_age: Seconds) -> PyResult<Call> {
        self.0.call(|it| async move {
            Ok(it.get_stale(key, Some(max_age.0)).await?.kv.map(|kv| kv.value))
        })
    }

    fn entry(&self, key: Data) -> PyResult<Call> {
        self.0.call(|it| async move { Ok(it.get(key).await?.map(entry)) })
    }

    fn put(&self, put: Put) -> PyResult<Call> {
        let Put(put, ttl) = put;
        self.0.call(|it| async move {
            match ttl {
                Some(ttl) => it.put_op_with_ttl(put, ttl).await.map(drop),
                None => it.put_with(put).await.map(drop),
            }
        })
    }

    fn increment(&self, addition: Addition) -> PyResult<Call> {
        self.0.call(|it| async move { it.increment_with(addition.0).await })
    }

    fn put_many(&self, pairs: Vec<(Data, Data)>) -> PyResult<Call> {
        self.0.call(|it| async move {
            let batch = pairs.into_iter().fold(it.batch(), |all, (key, value)| all.put(key, value));
            batch.commit().await.map(|it| it.parts)
        })
    }

    fn delete(&self, key: Data) -> PyResult<Call> {
        self.0.call(|it| async move { it.delete(key).await })
    }

    fn delete_range(&self, range: Range<'_>, atomic: bool) -> PyResult<Call> {
        let keys = range.keys()?;
        self.0.call(|it| async move {
            match keys.is_empty() {
                true => Ok(0),
                false if atomic => Ok(it.delete_range(keys, Previous::Drop).await?.count),
                false => it.delete_in_batches(keys).await,
            }
        })
    }

    fn scan(&self, range: Range<'_>, options: ScanOptions) -> PyResult<Scan> {
        let (keyspace, keys) = (self.0.get()?.clone(), range.keys()?);
        Ok(Scan::new(&self.0, options, move || keyspace.scan(keys.clone())))
    }

    fn watch(&self, range: Range<'_>, position: Option<String>) -> PyResult<Call> {
        let (keys, owner) = (range.keys()?, self.0.with(()));
        if keys.is_empty() {
            return Err(PyValueError::new_err("the range to watch is empty"));
        }
        self.0.call(|it| async move {
            let position = position.map(|text| text.parse::<WatchPosition>()).transpose();
            let position =
                position.map_err(|error| Failure::new(Code::InvalidArgument, error.to_string()))?;
            let watch = set(it.watch(keys).with_previous(), position, |it, at| it.resume(at));
            let watch = watch.start().await?;
            Ok((watch.position().to_string(), Cursor::new(&owner, Source::Watch(watch))))
        })
    }

    fn versions(&self, key: Data) -> PyResult<Call> {
        self.0.call(|it| async move {
            let found = it.versions(key).await?;
            Ok((found.values, found.context.to_string(), found.has_quorum))
        })
    }

    fn put_copies(&self, key: Data, value: Data) -> PyResult<Call> {
        self.0.call(|it| async move { it.put_copies(key, value).await.map(written) })
    }

    fn put_after(&self, context: String, key: Data, value: Data) -> PyResult<Call> {
        self.0.call(
            |it| async move { it.put_after(&context.parse()?, key, value).await.map(written) },
        )
    }

    fn delete_after(&self, context: String, key: Data) -> PyResult<Call> {
        self.0.call(|it| async move { it.delete_after(&context.parse()?, key).await.map(written) })
    }

    fn add(&self, key: Data, amount: i64) -> PyResult<Call> {
        self.0.call(|it| async move { it.add(key, amount).await.map(written) })
    }

    fn counter(&self, key: Data) -> PyResult<Call> {
        self.0.call(|it| async move { it.counter(key).await })
    }

    fn insert(&self, key: Data, element: Data) -> PyResult<Call> {
        self.0.call(|it| async move { it.insert(key, element).await.map(written) })
    }

    fn remove(&self, key: Data, element: Data) -> PyResult<Call> {
        self.0.call(|it| async move { it.remove(key, element).await })
    }

    fn elements(&self, key: Data) -> PyResult<Call> {
        self.0.call(|it| async move { it.elements(key).await })
    }

    fn grant_lease(&self, ttl: Seconds, key: Option<Data>) -> PyResult<Call> {
        let owner = self.0.with(());
        self.0
            .call(|it| Lease::grant(owner, key.map_or(it.leases(), |key| it.leases_for(key)), ttl))
    }

    fn lock(&self, claim: Claim, shared: bool) -> PyResult<Call> {
        let owner = self.0.with(());
        self.0.call(|it| locks::lock(owner, it, claim, shared))
    }

    fn acquire_permits(&self, claim: Claim, permits: u64) -> PyResult<Call> {
        let owner = self.0.with(());
        self.0.call(|it| locks::acquire_permits(owner, it, claim, permits))
    }

    fn set_semaphore_limit(&self, name: Data, permits: u64) -> PyResult<Call> {
        self.0.call(|it| async move { it.semaphore(name).set_limit(permits).await })
    }

    fn campaign(&self, claim: Claim, value: Data) -> PyResult<Call> {
        let owner = self.0.with(());
        self.0.call(|it| locks::campaign(owner, it, claim, value))
    }

    fn leader(&self, name: Data) -> PyResult<Call> {
        self.0.call(|it| async move { Ok(it.election(name).leader().await?.map(|it| it.value)) })
    }

    fn observe(&self, name: Data) -> PyResult<Cursor> {
        Ok(Cursor::new(&self.0, Source::Election(self.0.get()?.election(name).observe())))
    }

    fn streams(&self) -> PyResult<Call> {
        self.0.call(|it| async move { it.streams().await })
    }

    fn stream(&self, name: Data) -> PyResult<Stream> {
        Ok(Stream(self.0.with(self.0.get()?.stream(name))))
    }
}

impl Scan {
    pub(crate) fn new<T>(
        owner: &Owned<T>,
        ScanOptions { limit, reverse, keys_only, max_age }: ScanOptions,
        start: impl Fn() -> atoll_client::Scan + Send + Sync + 'static,
    ) -> Self {
        Self(owner.with(Arc::new(move || {
            let scan = set(start(), limit, |it, limit| it.limit(limit));
            let scan = set(scan, max_age, |it, age| it.stale(Some(age.0)));
            let scan = if reverse { scan.descending() } else { scan };
            if keys_only { scan.keys_only() } else { scan }
        })))
    }
}

#[pymethods]
impl Scan {
    fn pages(&self) -> PyResult<Cursor> {
        Ok(Cursor::new(&self.0, Source::Scan(self.0.get()?())))
    }

    fn count(&self) -> PyResult<Call> {
        self.0.call(|start| start().count())
    }

    fn arrow_stream<'py>(&self, py: Python<'py>, text: bool) -> PyResult<Bound<'py, PyCapsule>> {
        let stream = crate::arrow::stream(&self.0, self.0.get()?(), text);
        PyCapsule::new_with_value(py, stream, c"arrow_array_stream")
    }
}

#[pymethods]
impl Cache {
    fn get(&self, key: Data) -> PyResult<Call> {
        self.0.call(|it| async move { Ok(it.get(key.0).await?.map(|kv| kv.value)) })
    }

    fn put(&self, key: Data, value: Data) -> PyResult<Call> {
        self.0.call(|it| async move { it.put(key, value).await.map(drop) })
    }

    fn delete(&self, key: Data) -> PyResult<Call> {
        self.0.call(|it| async move { it.delete(key).await })
    }

    fn stats(&self) -> PyResult<(u64, u64, u64, u64, u64)> {
        let stats = self.0.get()?.stats();
        Ok((stats.hits, stats.misses, stats.invalidated, stats.evicted, stats.bytes))
    }
}
