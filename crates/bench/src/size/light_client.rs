//! One client that puts and gets a small value in turn, on a thread of its own.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Result;
use atoll_base::Histogram;
use atoll_client::Client;

const PAUSE: Duration = Duration::from_millis(20);

/// The calls since the last look.
#[derive(Default)]
pub(super) struct Calls {
    pub(super) latencies: Histogram,
    pub(super) longest: Duration,
    /// The client ends at its first error.
    error: Option<anyhow::Error>,
}

/// The running client. It ends when this is dropped.
pub(super) struct LightClient {
    calls: Arc<Mutex<Calls>>,
    _running: mpsc::Sender<()>,
}

impl LightClient {
    pub(super) fn start(port: u16) -> Self {
        let (calls, (running, stopped)) = (Arc::<Mutex<Calls>>::default(), mpsc::channel());
        let shared = Arc::clone(&calls);
        std::thread::spawn(move || {
            let error = run(port, &shared, &stopped).err();
            shared.lock().unwrap_or_else(PoisonError::into_inner).error = error;
        });
        Self { calls, _running: running }
    }

    /// Fails if a call has failed.
    pub(super) fn take_calls(&self) -> Result<Calls> {
        let mut calls: Calls =
            std::mem::take(&mut self.calls.lock().unwrap_or_else(PoisonError::into_inner));
        calls
            .error
            .take()
            .map_or(Ok(calls), |error| Err(error.context("the light client has failed")))
    }
}

fn run(port: u16, calls: &Mutex<Calls>, stopped: &mpsc::Receiver<()>) -> Result<()> {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let client = runtime.block_on(Client::connect([format!("127.0.0.1:{port}")]))?;
    let keyspace = client.keyspace("default");
    let record = |began: Instant| {
        let (mut calls, took) =
            (calls.lock().unwrap_or_else(PoisonError::into_inner), began.elapsed());
        calls.latencies.record(took);
        calls.longest = calls.longest.max(took);
    };
    while stopped.recv_timeout(PAUSE) == Err(RecvTimeoutError::Timeout) {
        let began = Instant::now();
        runtime.block_on(async { keyspace.put("light", "value").await })?;
        record(began);
        let began = Instant::now();
        runtime.block_on(async { keyspace.get("light").await })?;
        record(began);
    }
    Ok(())
}
