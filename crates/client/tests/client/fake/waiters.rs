//! Lock waiters, election observers and lease controls of the fake cluster.

use std::time::Duration;

use atoll_api::refusal::Refusal;
use atoll_api::{Command, LeaseOp, LockOp, LockReply, LockRequestId, LockRequestState, Op, Reply};
use atoll_base::{Code, Failure, Happened, LeaseId, NodeId, ShardId, Term};
use atoll_cluster::{CallerId, Include, KeepAliveResponse, LeaseStatus, RequestBody, ResponseBody};
use atoll_state_machine::{Effect, LeaveReason};
use bytes::Bytes;

use super::{Fake, State};

type Caller = (NodeId, CallerId, u64);

#[derive(Default)]
pub(super) struct Waiters {
    waiting: Vec<(LockRequestId, Caller)>,
    observers: Vec<(Bytes, Caller)>,
}

impl Waiters {
    pub(super) fn forget(&mut self, gone: impl Fn(NodeId, CallerId) -> bool) {
        self.waiting.retain(|(_, (node, origin, _))| !gone(*node, *origin));
        self.observers.retain(|(_, (node, origin, _))| !gone(*node, *origin));
    }
}

impl Fake {
    /// Drops keepalives without a response until [`Fake::resume_keepalives`].
    pub fn drop_keepalives(&self) {
        self.lock().drops_keepalives = true;
    }

    pub fn resume_keepalives(&self) {
        self.lock().drops_keepalives = false;
    }

    /// The leases that each heartbeat named.
    pub fn heartbeats(&self) -> Vec<Vec<LeaseId>> {
        self.lock().heartbeats.clone()
    }

    /// The shard's leases.
    pub fn leases(&self, shard: u64) -> Vec<LeaseId> {
        let state = self.lock();
        let state_machine = &state.shards[&ShardId(shard)].state_machine;
        state_machine.leases_after(None, 1000).map(|(id, _)| id).collect()
    }

    /// Expires a lease.
    pub fn expire(&self, shard: u64, id: LeaseId) {
        let mut state = self.lock();
        let birth = state.shards[&ShardId(shard)].state_machine.lease(id).unwrap().birth;
        let op = Op::Lease(LeaseOp::Expire { id, birth, term: Term(1) });
        let reply = state.apply(ShardId(shard), Command::anonymous(op));
        assert!(matches!(reply, Reply::Lease(_)), "{reply:?}");
    }

    /// Times out all lock requests that have a wait limit.
    pub fn end_waits(&self, shard: u64) {
        let mut state = self.lock();
        for effect in state.shards[&ShardId(shard)].state_machine.timed() {
            if let Effect::Waits { claim, place, .. } = effect {
                let op = LockOp::ExpireWait { lock: claim.lock, place, term: Term(1) };
                state.apply(ShardId(shard), Command::anonymous(Op::Lock(op)));
            }
        }
    }

    /// The number of waiters of a lock.
    pub fn waiting(&self, shard: u64, lock: &str) -> u64 {
        let state = self.lock();
        let state_machine = &state.shards[&ShardId(shard)].state_machine;
        state_machine.lock(lock.as_bytes()).map_or(0, |info| info.busy.waiting)
    }
}

impl State {
    pub(super) fn wait(&mut self, shard: ShardId, claim: LockRequestId, caller: Caller) {
        let at = self.shards.get_mut(&shard).unwrap();
        let body = match at.state_machine.claim_place(&claim) {
            LockRequestState::Waits => {
                at.waiters.waiting.push((claim, caller));
                return;
            }
            LockRequestState::Holds(token) => {
                Ok(ResponseBody::Command(Reply::Lock(LockReply::Acquired { token })))
            }
            LockRequestState::Nowhere => {
                Err(Failure::new(Code::NotFound, "lock request not found"))
            }
        };
        self.respond(caller.0, caller.1, caller.2, body);
    }

    /// Drops a caller but leaves its request queued.
    pub(super) fn stop_waiting(&mut self, node: NodeId, origin: CallerId, id: u64) {
        for shard in self.shards.values_mut() {
            shard.waiters.waiting.retain(|(_, caller)| *caller != (node, origin, id));
        }
    }

    pub(super) fn leadership_lost(&mut self, shard: ShardId) {
        let waiters = std::mem::take(&mut self.shards.get_mut(&shard).unwrap().waiters);
        for (_, (node, origin, id)) in waiters.waiting {
            let failure = Failure::new(Code::Indeterminate, "leadership changed");
            self.respond(node, origin, id, Err(failure));
        }
        for (_, (node, origin, id)) in waiters.observers {
            let failure = Failure::new(Code::NotLeader, "leadership changed");
            self.respond(node, origin, id, Err(failure));
        }
    }

    pub(super) fn apply_effects(&mut self, shard: ShardId, effects: Vec<Effect>) {
        for effect in effects {
            let (claim, body) = match effect {
                Effect::Granted { claim, token, .. } => {
                    let reply = Reply::Lock(LockReply::Acquired { token });
                    (claim, Ok(ResponseBody::Command(reply)))
                }
                Effect::LeftQueue { claim, why, .. } => {
                    let code = match why {
                        LeaveReason::WaitOver => Code::DeadlineExceeded,
                        LeaveReason::Cancelled => Code::PreconditionFailed,
                        LeaveReason::SessionEnded => Code::NotFound,
                        LeaveReason::LimitShrunk => Code::InvalidArgument,
                    };
                    let failure = Failure::new(code, format!("left the queue: {why:?}"));
                    (claim, Err(failure.with_happened(Happened::No)))
                }
                Effect::Leads { lock, leadership } => {
                    let observers = &self.shards[&shard].waiters.observers;
                    let callers: Vec<Caller> =
                        observers.iter().filter(|(l, _)| *l == lock).map(|(_, c)| *c).collect();
                    for (node, origin, id) in callers {
                        let update = ResponseBody::Observed(leadership.clone());
                        self.respond(node, origin, id, Ok(update));
                    }
                    continue;
                }
                _ => continue,
            };
            let waiting = &mut self.shards.get_mut(&shard).unwrap().waiters.waiting;
            let callers: Vec<(LockRequestId, Caller)> =
                waiting.extract_if(.., |(c, _)| *c == claim).collect();
            for (_, (node, origin, id)) in callers {
                self.respond(node, origin, id, body.clone());
            }
        }
    }

    pub(super) fn on_query(&mut self, caller: Caller, shard: ShardId, body: RequestBody) {
        let at = self.shards.get_mut(&shard).unwrap();
        let state_machine = &at.state_machine;
        let ttl = |id| state_machine.lease(id).map(|lease| Duration::from_millis(lease.ttl_ms));
        let response = match body {
            RequestBody::KeepAlive { leases } => {
                self.heartbeats.push(leases.clone());
                if self.drops_keepalives {
                    return;
                }
                let kept = |id| KeepAliveResponse { id, ttl: ttl(id) };
                Ok(ResponseBody::KeptAlive(leases.into_iter().map(kept).collect()))
            }
            RequestBody::Lease { id, keys } => match state_machine.lease(id) {
                Some(lease) => {
                    let ttl = Duration::from_millis(lease.ttl_ms);
                    let keys = match keys {
                        Include::Yes => {
                            state_machine.lease_keys(&self.engine, id, None, 100).unwrap()
                        }
                        Include::No => Vec::new(),
                    };
                    let status = LeaseStatus { id, ttl, left: ttl, attached: lease.keys, keys };
                    Ok(ResponseBody::Lease(status))
                }
                None => Err(Refusal::LeaseNotFound { lease: id.0 }.into()),
            },
            RequestBody::Leases { after, limit } => {
                let leases = state_machine.leases_after(after, limit).map(|(id, _)| id);
                Ok(ResponseBody::Leases(leases.collect()))
            }
            RequestBody::Lock { lock } => Ok(ResponseBody::Lock(state_machine.lock(&lock))),
            RequestBody::Observe { lock } => {
                let leadership = state_machine.lock(&lock).and_then(|info| info.leadership);
                at.waiters.observers.push((lock, caller));
                Ok(ResponseBody::Observed(leadership))
            }
            other => panic!("unexpected request: {other:?}"),
        };
        self.respond(caller.0, caller.1, caller.2, response);
    }
}
