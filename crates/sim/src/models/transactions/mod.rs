//! Transactions of every form over three shards, compared with one shard that holds all keys.
//!
//! State machines and coordinators are the real ones; there is no consensus. The network reorders,
//! repeats and loses commands, coordinators stop anywhere, recovery runs at any time, shards restart.
//!
//! The checker `replay` applies each transaction whole to the reference at the moment when its
//! deciding entry is applied, which lies between its invocation and its response. Every result and
//! the final state must be those of the reference: that is strict serializability (TXN-1, TXN-2,
//! TXN-5), ranges and the order of messages included.

mod shard;
mod workload;

use std::collections::{BTreeMap, BTreeSet};

use atoll_api::{Command, CommandId, IntentOp, IntentReply, KeyRange, Op, Reply, TxnOp, TxnResult};
use atoll_base::injected_bug::{InjectedBug, inject};
use atoll_base::{ClientId, Code, Failure, Happened, KeyspaceId, Rng, Sequence, ShardId};
use atoll_cluster::txn::{Branch, Coordinator, Division, Outcome, Plan, RangeRead, Request, Step};
use atoll_cluster::{Catalog, Descriptor, RequestBody, ResponseBody};
use bytes::Bytes;

use self::shard::clear_revisions;
use self::workload::{KEYS, KEYS_PER_SHARD, key, random_txn};
use super::shard::Shard;
use crate::check::Violation;

/// Events of one run.
const STEPS: usize = 2_000;
/// Concurrent coordinators.
const COORDINATORS: usize = 4;

/// Runs one seed. Returns how many transactions over several shards committed.
///
/// # Errors
/// The first violation.
pub fn run_transactions(seed: u64, injected_bug: Option<InjectedBug>) -> Result<usize, Violation> {
    inject(injected_bug);
    let result = World::new(seed).run();
    inject(None);
    result.map_err(|what| Violation::new("replay", what))
}

/// One attempt of a transaction.
struct Txn {
    op: TxnOp,
    branch: Option<Branch>,
    /// A key of the shard that decides.
    anchor: Option<Bytes>,
    /// What the reference returned when it was decided.
    expected: Option<(bool, Vec<TxnResult>)>,
    /// What its caller got.
    outcome: Option<Outcome>,
}

enum Work {
    Reading(Option<RangeRead>),
    OneShard,
    /// Commits or recovers a transaction over several shards.
    Several(Box<Coordinator>),
}

/// A command on the network.
#[derive(Clone)]
struct Packet {
    /// Shared by its copies.
    serial: u64,
    sender: u64,
    number: usize,
    key: Bytes,
    command: Command,
}

struct World {
    rng: Rng,
    descriptors: Vec<Descriptor>,
    shards: Vec<Shard>,
    reference: Shard,
    /// By the client id of the deciding command, which also names the coordinator.
    txns: BTreeMap<u64, Txn>,
    coordinators: BTreeMap<u64, Work>,
    /// Commands whose senders wait for the reply.
    awaited: Vec<Packet>,
    /// Copies, and commands that timed out.
    late: Vec<Packet>,
    applied: BTreeSet<u64>,
    serial: u64,
    committed: usize,
}

fn command_id(client: u64) -> CommandId {
    CommandId {
        client: ClientId(client),
        sequence: Sequence(1),
        first_unacknowledged: Sequence(1),
        checksum: None,
    }
}

fn shard_of(key: &[u8]) -> usize {
    usize::from(key[0] - b'a') / KEYS_PER_SHARD as usize
}

impl World {
    fn new(seed: u64) -> Self {
        let descriptor = |first| Descriptor {
            shard: ShardId(10 + first),
            keyspace: KeyspaceId::DEFAULT,
            start: key(first),
            end: Some(first + KEYS_PER_SHARD).filter(|end| *end < KEYS).map(key),
            ..Catalog::system_descriptor(&[])
        };
        let descriptors: Vec<_> =
            (0..KEYS).step_by(KEYS_PER_SHARD as usize).map(descriptor).collect();
        let shard = |it: &Descriptor| Shard::new(it.shard, it.range());
        Self {
            rng: Rng::new(seed),
            shards: descriptors.iter().map(shard).collect(),
            descriptors,
            reference: Shard::new(ShardId(2), KeyRange::ALL),
            txns: BTreeMap::new(),
            coordinators: BTreeMap::new(),
            awaited: Vec::new(),
            late: Vec::new(),
            applied: BTreeSet::new(),
            serial: 0,
            committed: 0,
        }
    }

    fn run(mut self) -> Result<usize, String> {
        for _ in 0..STEPS {
            self.step()?;
        }
        self.check_tickets()?;
        self.late.append(&mut self.awaited);
        for packet in std::mem::take(&mut self.late) {
            self.apply(&packet)?;
        }
        (0..self.shards.len()).for_each(|shard| self.recover(shard));
        while let Some(packet) = self.awaited.pop() {
            let reply = self.apply(&packet)?;
            self.on_reply(&packet, reply);
        }
        self.txns.values_mut().try_for_each(Txn::check)?;
        for shard in &self.shards {
            let range = shard.state.key_range();
            let (found, expected) = (shard.content(range), self.reference.content(range));
            if found != expected || shard.state.has_unsettled() {
                return Err(format!("after recovery a shard has {found:?}, expected {expected:?}"));
            }
        }
        Ok(self.committed)
    }

    fn step(&mut self) -> Result<(), String> {
        let shard = self.rng.below(self.shards.len() as u64) as usize;
        let names: Vec<u64> = self.coordinators.keys().copied().collect();
        match (self.rng.below(200), self.rng.pick(&names).copied()) {
            (0, _) => self.shards[shard].restart(),
            (1, Some(name)) => drop(self.coordinators.remove(&name)),
            (2..10, _) => self.recover(shard),
            (10..30, _) if !self.late.is_empty() => {
                let packet = self.late.swap_remove(self.rng.below(self.late.len() as u64) as usize);
                self.apply(&packet)?;
            }
            (30..70, _) if names.len() < COORDINATORS => self.begin(),
            (30..120, Some(name)) => self.read(name),
            _ if !self.awaited.is_empty() => {
                let packet =
                    self.awaited.swap_remove(self.rng.below(self.awaited.len() as u64) as usize);
                let times_out = self.rng.chance(1, 30);
                if self.rng.chance(1, if times_out { 2 } else { 6 }) {
                    self.late.push(packet.clone());
                }
                let reply = match times_out {
                    true => Reply::Failed(Failure::new(Code::DeadlineExceeded, "no response")),
                    false => self.apply(&packet)?,
                };
                self.on_reply(&packet, reply);
            }
            _ => {}
        }
        Ok(())
    }

    fn next_serial(&mut self) -> u64 {
        self.serial += 1;
        self.serial
    }

    fn begin(&mut self) {
        let (name, op) = (self.next_serial(), random_txn(&mut self.rng));
        let plan = Plan::of(KeyspaceId::DEFAULT, op.clone());
        self.txns
            .insert(name, Txn { op, branch: None, anchor: None, expected: None, outcome: None });
        self.commit(name, &plan);
    }

    fn commit(&mut self, name: u64, plan: &Plan) {
        let division = plan.divide(|_, key| Ok(&self.descriptors[shard_of(key)]));
        let txn = self.txns.get_mut(&name).expect("it has begun");
        let work = match division.expect("the workload is valid") {
            Division::ReadFirst => Work::Reading(txn.branch.insert(Branch::new(plan)).next_read()),
            Division::One { key, op } => {
                txn.anchor = Some(key.key.clone());
                let command = Command { id: Some(command_id(name)), op: Op::Txn(op) };
                self.awaited.push(Packet {
                    serial: name,
                    sender: name,
                    number: 0,
                    key: key.key,
                    command,
                });
                Work::OneShard
            }
            Division::Several(parts) => {
                txn.anchor = Some(parts[0].key.key.clone());
                Work::Several(Box::new(Coordinator::commit(command_id(name), parts)))
            }
        };
        self.coordinators.insert(name, work);
        self.advance(name);
    }

    /// Lets a coordinator that evaluates conditions read one page, unless that is locked.
    fn read(&mut self, name: u64) {
        let Some(Work::Reading(reading)) = self.coordinators.get_mut(&name) else { return };
        let Some(branch) = self.txns.get_mut(&name).and_then(|txn| txn.branch.as_mut()) else {
            return;
        };
        while let Some(read) = reading {
            let next = read.next_query(|_, key| Ok(&self.descriptors[shard_of(key)]));
            if let Some((_, mut query)) = next.expect("every key has a shard") {
                let shard = &self.shards[shard_of(&query.start)];
                if !shard.state.is_locked(&query.start, &query.end) {
                    query.limit = Some(self.rng.range(1, 6));
                    read.on_page(query.clone(), shard.read(&query)).expect("there are few keys");
                }
                return;
            }
            branch.on_read(read.clone());
            *reading = branch.next_read();
        }
        let plan = branch.plan().clone();
        self.commit(name, &plan);
    }

    fn recover(&mut self, shard: usize) {
        for found in self.shards[shard].state.unsettled().collect::<Vec<_>>() {
            let name = self.next_serial();
            self.coordinators.insert(name, Work::Several(Box::new(Coordinator::recover(found))));
            self.advance(name);
        }
    }

    /// Carries out a coordinator's steps until it waits for replies or ends.
    fn advance(&mut self, name: u64) {
        while self.awaited.iter().all(|packet| packet.sender != name)
            && let Some(Work::Several(coordinator)) = self.coordinators.get_mut(&name)
        {
            match coordinator.next_step() {
                Step::Send(requests) | Step::Release(requests) => {
                    requests.into_iter().for_each(|request| self.send(name, request));
                }
                Step::FindKeyspace(_) => coordinator.on_keyspace(Ok(true)),
                Step::Report(outcome) => self.report(name, outcome),
                _ => drop(self.coordinators.remove(&name)),
            }
        }
    }

    fn report(&mut self, name: u64, outcome: Outcome) {
        self.txns.get_mut(&name).expect("it has begun").outcome = Some(outcome);
    }

    fn send(&mut self, sender: u64, Request { number, to, mut body, mut call, .. }: Request) {
        let (serial, home) = (self.next_serial(), &self.descriptors[shard_of(&to.key)]);
        let routed =
            call.on_route((home.shard, home.protocol), &mut body, |_| Ok(command_id(serial)));
        let (Ok(()), RequestBody::Command(command)) = (routed, body) else {
            unreachable!("a coordinator sends commands, and no key moves")
        };
        self.awaited.push(Packet { serial, sender, number, key: to.key, command });
    }

    /// Applies a command to its shard, and any transaction that it decides to the reference.
    fn apply(&mut self, packet: &Packet) -> Result<Reply, String> {
        let reply = self.shards[shard_of(&packet.key)].apply(&packet.command);
        let Some(txn) = self.txns.get_mut(&packet.sender) else { return Ok(reply) };
        if matches!(reply, Reply::Failed(_)) || !self.applied.insert(packet.serial) {
            return Ok(reply);
        }
        if txn.is_decided_by(&reply) {
            self.committed += usize::from(matches!(reply, Reply::Intent(_)));
            match self.reference.apply(&Command::anonymous(Op::Txn(txn.op.clone()))) {
                Reply::Txn { succeeded, results, .. } => txn.expected = Some((succeeded, results)),
                other => return Err(format!("{:?} committed, expected {other:?}", txn.op)),
            }
        } else if let Reply::Intent(
            IntentReply::Prepared { succeeded: false, .. }
            | IntentReply::Committed { succeeded: false, .. },
        ) = reply
            && txn.branch.is_none()
            && self.reference.state.check_compares(&self.reference.engine, &txn.op.compares)
                != Ok(false)
        {
            return Err(format!("conditions failed although they hold: {:?}", txn.op.compares));
        }
        Ok(reply)
    }

    fn on_reply(&mut self, packet: &Packet, reply: Reply) {
        let name = packet.sender;
        match (self.coordinators.get_mut(&name), reply) {
            (None, _) => {}
            (Some(Work::Several(coordinator)), reply) => {
                let result = match reply {
                    Reply::Failed(failure) => Err(failure),
                    reply => Ok(ResponseBody::Command(reply)),
                };
                coordinator.on_response(packet.number, result);
                return self.advance(name);
            }
            (_, Reply::Txn { revision, succeeded, results }) => {
                let shard = self.descriptors[shard_of(&packet.key)].shard;
                self.report(name, Outcome::Done { shard, revision, succeeded, results });
            }
            // Its client would send it again under the same id, as a late copy does.
            _ => {}
        }
        self.coordinators.remove(&name);
    }

    /// Queries the outcome of every transaction. One that is reported aborted must stay so.
    fn check_tickets(&mut self) -> Result<(), String> {
        for (name, txn) in &mut self.txns {
            let (Some(key), id) = (&txn.anchor, command_id(*name)) else { continue };
            let op = Op::Intent(IntentOp::Outcome { txn: id.into(), key: key.clone() });
            let reply = self.shards[shard_of(key)].apply(&Command { id: Some(id), op });
            if txn.is_decided_by(&reply) != txn.expected.is_some() {
                return Err(format!("an outcome is {reply:?}, expected {:?}", txn.expected));
            }
            if txn.expected.is_none() && !matches!(txn.outcome, Some(Outcome::Done { .. })) {
                txn.check()?;
                txn.outcome = Some(Outcome::Repeat(Failure::new(Code::Conflict, "aborted")));
            }
        }
        Ok(())
    }
}

impl Txn {
    fn is_decided_by(&self, reply: &Reply) -> bool {
        match reply {
            Reply::Txn { succeeded, .. } => *succeeded || self.branch.is_none(),
            Reply::Intent(IntentReply::Committed { succeeded, .. }) => *succeeded,
            _ => false,
        }
    }

    /// Compares what the caller got with what the reference returned.
    fn check(&mut self) -> Result<(), String> {
        let mut outcome = match (self.outcome.clone(), &self.branch) {
            (None, _) => return Ok(()),
            (Some(outcome), None) => outcome,
            (Some(outcome), Some(branch)) => branch.outcome(outcome),
        };
        let is_right = match (&mut outcome, &mut self.expected) {
            (Outcome::Done { succeeded, results, .. }, Some((held, expected))) => {
                clear_revisions(results);
                clear_revisions(expected);
                (succeeded, results) == (held, expected)
            }
            (Outcome::Done { succeeded, .. }, None) => !*succeeded && self.op.otherwise.is_empty(),
            (Outcome::Repeat(_), expected) => expected.is_none(),
            (Outcome::Failed(failure, _), expected) => {
                failure.code == Code::DeadlineExceeded
                    && (failure.happened == Happened::Maybe || expected.is_none())
            }
        };
        match is_right {
            true => Ok(()),
            false => {
                Err(format!("got {outcome:?}, expected {:?}, of {:?}", self.expected, self.op))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transactions_over_shards_match_one_shard() {
        for seed in 0..30 {
            let committed =
                run_transactions(seed, None).unwrap_or_else(|it| panic!("seed {seed}: {it}"));
            assert!(committed > 10, "seed {seed} committed {committed}");
        }
    }
}
