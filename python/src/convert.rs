//! Arguments from Python, and exceptions to it.

use std::time::Duration;

use atoll_client::{Bytes, Code, Failure, Happened, Keys, Retry};
use pyo3::exceptions::{PyTypeError, PyValueError};
use pyo3::prelude::*;
use pyo3::types::{PyByteArray, PyBytes, PyMemoryView, PyString};

/// Longer times would overflow the clock.
const DURATION_MAX: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

/// A `str`, as UTF-8, or bytes.
pub(crate) struct Data(pub(crate) Bytes);

/// A number of seconds, or a `timedelta`.
#[derive(Clone, Copy)]
pub(crate) struct Seconds(pub(crate) Duration);

/// An `atoll.Backoff`.
pub(crate) struct Backoff(pub(crate) atoll_client::Backoff);

/// A prefix, a start and an end; a key is in the range if it satisfies those that are given.
#[derive(FromPyObject)]
pub(crate) struct Range<'py>(Bound<'py, PyAny>, Bound<'py, PyAny>, Bound<'py, PyAny>);

impl FromPyObject<'_, '_> for Data {
    type Error = PyErr;

    fn extract(value: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        let copy = |bytes: &[u8]| Ok(Self(Bytes::copy_from_slice(bytes)));
        if let Ok(bytes) = value.cast::<PyBytes>() {
            copy(bytes.as_bytes())
        } else if let Ok(text) = value.cast::<PyString>() {
            copy(text.to_str()?.as_bytes())
        } else if value.is_instance_of::<PyByteArray>() || value.is_instance_of::<PyMemoryView>() {
            copy(value.py().get_type::<PyBytes>().call1((value,))?.cast::<PyBytes>()?.as_bytes())
        } else {
            let kind = value.get_type().name()?;
            Err(PyTypeError::new_err(format!("expected str or bytes, got {kind}")))
        }
    }
}

impl From<Data> for Bytes {
    fn from(data: Data) -> Self {
        data.0
    }
}

impl FromPyObject<'_, '_> for Seconds {
    type Error = PyErr;

    fn extract(value: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        let seconds: f64 = match value.hasattr("total_seconds")? {
            true => value.call_method0("total_seconds")?.extract()?,
            false => value.extract()?,
        };
        let duration = Duration::try_from_secs_f64(seconds).ok().filter(|it| *it <= DURATION_MAX);
        duration.map(Self).ok_or_else(|| {
            PyValueError::new_err(format!("a time must be 0 seconds to 100 years, got {seconds}"))
        })
    }
}

impl Seconds {
    /// Rounded up, so that a short time does not become none.
    pub(crate) fn millis(self) -> u64 {
        self.0.as_nanos().div_ceil(1_000_000) as u64
    }
}

impl FromPyObject<'_, '_> for Backoff {
    type Error = PyErr;

    fn extract(value: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        if !value.hasattr("jitter")? {
            let kind = value.get_type().name()?;
            return Err(PyTypeError::new_err(format!("expected atoll.Backoff, got {kind}")));
        }
        let Seconds(first) = value.getattr("first")?.extract()?;
        let max: Option<Seconds> = value.getattr("max")?.extract()?;
        let max = max.map_or(first.max(atoll_client::Backoff::default().max), |it| it.0);
        let jitter = value.getattr("jitter")?.extract()?;
        let backoff = atoll_client::Backoff { first, max, jitter };
        backoff.check().map_err(|failure| exception(value.py(), failure))?;
        Ok(Self(backoff))
    }
}

impl Range<'_> {
    pub(crate) fn keys(&self) -> PyResult<Keys> {
        let bytes =
            |it: &Bound<'_, PyAny>| it.extract::<Option<Data>>().map(|it| it.map(|it| it.0));
        let prefix = Keys::prefix(bytes(&self.0)?.unwrap_or_default());
        let start = bytes(&self.1)?.unwrap_or_default().max(prefix.start().clone());
        let end = bytes(&self.2)?.into_iter().chain(prefix.end().cloned()).min();
        Ok(Keys::new(start, end))
    }
}

/// Applies an optional argument to a builder.
pub(crate) fn set<B, T>(builder: B, value: Option<T>, apply: impl FnOnce(B, T) -> B) -> B {
    match value {
        Some(value) => apply(builder, value),
        None => builder,
    }
}

/// The value that a name stands for.
pub(crate) fn choose<T: Copy>(what: &str, name: &str, choices: &[(&str, T)]) -> PyResult<T> {
    choices.iter().find(|it| it.0 == name).map(|it| it.1).ok_or_else(|| {
        let names: Vec<_> = choices.iter().map(|it| it.0).collect();
        PyValueError::new_err(format!("{what} is {name:?}, expected {}", names.join(", ")))
    })
}

/// For the use of an object after its end.
pub(crate) fn ended(text: &str) -> Failure {
    Failure::new(Code::PreconditionFailed, text)
}

/// The subclass of `atoll.Error` for a failure.
pub(crate) fn exception(py: Python<'_>, failure: Failure) -> PyErr {
    let happened = match failure.happened {
        Happened::No => "no",
        Happened::Maybe => "maybe",
        Happened::Yes => "yes",
    };
    let (retry, after) = match failure.retry {
        Retry::Now => ("now", Some(0.0)),
        Retry::After(pause) => ("after", Some(pause.as_secs_f64())),
        Retry::Never => ("never", None),
    };
    let create = if atoll_client::Increment::is_out_of_bounds(&failure) {
        "OutOfBounds"
    } else if atoll_client::Versions::is_conflict(&failure) {
        "ConcurrentValues"
    } else {
        "_create"
    };
    let arguments = (failure.message, failure.code.name(), happened, retry, after);
    let error = py.import("atoll.errors").and_then(|it| it.call_method1(create, arguments));
    error.map_or_else(|error| error, PyErr::from_value)
}
