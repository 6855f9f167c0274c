//! `atoll._native`: the Rust client for the Python package, whose classes wrap the ones here.
//!
//! A method that waits returns a [`call::Call`], a future that has not started. The blocking API
//! polls it on the caller's thread and the asyncio API on the event loop's, so an interrupted call
//! is a dropped future, as in Rust. One background thread per process serves the connections, and
//! never takes the GIL. [`process`] makes objects safe to inherit through `fork`.

mod arrow;
mod call;
mod client;
mod convert;
mod cursor;
mod delivery;
mod keyspace;
mod locks;
mod mapreduce;
mod process;
mod runner;
mod streams;
mod transaction;

// The handling of forks relies on the GIL, and no test runs without it.
#[pyo3::pymodule(gil_used = true)]
mod _native {
    #[pymodule_export]
    use crate::{
        call::{Call, Wakeups},
        client::{Client, Snapshot, connect, read_password},
        cursor::Cursor,
        delivery::Delivery,
        keyspace::{Cache, Keyspace, Scan},
        locks::{Held, Lease},
        mapreduce::Job,
        process::runtime_socket,
        runner::{Handling, Runner, work},
        streams::{JobStatus, Stream},
        transaction::{Attempts, Cancellation, Publication, Transaction},
    };
}
