//! One node: a lane with its log and engine, which complete their work at random times.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use atoll_base::{ClusterFormat, LaneId, NodeId, Rng, Time, Timestamp};
use atoll_node::{
    Input, Lane, LaneConfig, LaneStart, Limits, LogWrite, Maintenance, Output, RaftSettings,
};
use atoll_storage::log::{LogOptions, LogWriter};
use atoll_storage::{MemDisk, MemEngine};

pub(super) struct Node {
    id: NodeId,
    /// How far its wall clock is ahead, in milliseconds.
    skew: u64,
    pub(super) disk: MemDisk,
    pub(super) engine: MemEngine,
    /// The next start finds a damaged section in the log.
    pub(super) is_log_damaged: bool,
    pub(super) process: Option<Process>,
}

pub(super) struct Process {
    pub(super) lane: Lane,
    pub(super) inputs: Vec<Input>,
    pub(super) writes: VecDeque<LogWrite>,
    log: LogWriter,
    /// The lane's request, and the last batch that it covers.
    persisting: Option<(u64, u64)>,
}

impl Node {
    pub(super) fn new(id: NodeId, rng: &mut Rng) -> Self {
        let (disk, engine) = (MemDisk::new(rng.next_u64()), MemEngine::new());
        Self { id, skew: rng.below(1_000_000), disk, engine, is_log_damaged: false, process: None }
    }

    pub(super) fn start(&mut self, now: Time, log_keep_entries: u64, rng: &mut Rng) {
        let options = LogOptions {
            segment_bytes: 32 << 10,
            record_bytes_max: 8 << 10,
            ..LogOptions::default()
        };
        let opened = LogWriter::open(Arc::new(self.disk.clone()), Path::new("log"), options);
        let (log, recovered) = opened.expect("the disk has no faults");
        let persist_interval = Duration::from_millis(rng.range(100, 1000));
        let config = LaneConfig {
            node: self.id,
            lane: LaneId(0),
            lanes: 1,
            seed: rng.next_u64(),
            raft: RaftSettings::default(),
            limits: Limits {
                snapshot_chunk_bytes: rng.range(30, 600) as usize,
                ..Limits::default()
            },
            maintenance: Maintenance {
                persist_interval,
                log_keep_entries,
                ..Maintenance::default()
            },
        };
        let start = LaneStart {
            engine: Arc::new(self.engine.clone()),
            log: log.reader(),
            recovered: recovered.shards,
            lost: self.is_log_damaged.then(|| "the log is unreadable".to_owned()),
            founding: Vec::new(),
        };
        let lane = Lane::open(config, now, start).expect("the engine has no faults");
        let (inputs, writes) = (vec![Input::Format(ClusterFormat::NEWEST)], VecDeque::new());
        self.process = Some(Process { lane, inputs, writes, log, persisting: None });
    }

    pub(super) fn wall(&self, now: Time) -> Timestamp {
        Timestamp(self.skew + now.0 / 1_000_000)
    }

    /// Simulates a power loss.
    pub(super) fn crash(&mut self, rng: &mut Rng) {
        self.process = None;
        self.disk.crash();
        self.engine.crash(rng);
    }

    pub(super) fn deliver(&mut self, input: Input) {
        if let Some(process) = &mut self.process {
            process.inputs.push(input);
        }
    }

    /// Runs a turn if one is due, then lets the disk and the engine make some progress.
    pub(super) fn step(&mut self, now: Time, rng: &mut Rng) -> Output {
        let mut output = Output::default();
        let Some(process) = &mut self.process else { return output };
        let Process { lane, inputs, writes, log, persisting } = process;
        if !inputs.is_empty() || lane.next_deadline().is_some_and(|at| at <= now) {
            lane.turn(now, Timestamp(self.skew + now.0 / 1_000_000), inputs, &mut output);
        }
        if let Some(request) = output.persist {
            *persisting = Some((request, self.engine.newest_batch()));
        }
        while let Some(write) = writes.pop_front_if(|_| rng.chance(1, 2)) {
            let entries = log.write(&[write.batch]).expect("the disk has no faults").entries;
            inputs.push(Input::Written { ticket: write.ticket, entries });
            self.is_log_damaged = false;
        }
        if let Some((request, batch)) = persisting.take_if(|_| rng.chance(1, 8)) {
            self.engine.persist_to(batch);
            inputs.push(Input::Persisted { request });
        }
        output
    }
}
