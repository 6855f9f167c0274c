//! Passes a lane's requests through [`FlowControl`](crate::flow_control::FlowControl).

use atoll_api::Reply;
use atoll_base::{Code, Failure, Role, ShardId, injected_bug};
use atoll_cluster::{RequestBody, ResponseBody, ShardRequest};

use crate::flow_control::ShardBacklog;
use crate::lane::Lane;
use crate::pending_request::PendingRequest;

impl Lane {
    /// Reads the engine's backlog, and goes on with the requests whose wait is over.
    pub(super) fn release_requests(&mut self) {
        let now = self.turn.now;
        self.turn.flows.observe(self.turn.engine.backlog(), now);
        if self.turn.flows.is_idle() {
            return;
        }
        let own = self.turn.flows.backlog();
        let mut flows = std::mem::take(&mut self.turn.flows);
        let released = flows.release(now, |shard| self.backlog_of(shard, own));
        self.turn.flows = flows;
        for (request, refusal) in released {
            match refusal {
                Some(failure) => {
                    self.turn.refuse(PendingRequest::of(&request), failure);
                    if injected_bug!(SlowedWriteAdmitted) {
                        self.on_request(request);
                    }
                }
                None => self.on_request(request),
            }
        }
    }

    pub(super) fn on_requests(&mut self, requests: Vec<ShardRequest>) {
        let (own, weight) = (self.turn.flows.backlog(), self.turn.config.limits.write_weight);
        for request in requests {
            let may_wait = self.backlog_of(request.shard, own).is_some()
                || self.turn.flows.is_behind_others(&request);
            let admitted = match may_wait {
                true => self.turn.flows.admit(request, weight, self.turn.now),
                false => Some(request),
            };
            if let Some(request) = admitted {
                self.on_request(request);
            }
        }
    }

    pub(super) fn refuse_unless_repeated(&mut self, mut request: ShardRequest, refusal: Failure) {
        let caller = PendingRequest::of(&request);
        if self.leaderless.is_here(request.shard) {
            return self.turn.refuse(caller, refusal);
        }
        let Some(leader) =
            self.replicas.get(&request.shard).filter(|it| it.group.core().is_leader())
        else {
            // Only the leader has all replies, and this sends the caller there.
            return self.on_request(request);
        };
        let user =
            if let RequestBody::Command(it) = &mut request.body { it.op.take_user() } else { None };
        // An earlier copy may have been applied by the shard or replica that has the keys now.
        let misrouted = leader.admit(&request, &self.turn).err().filter(|it| {
            matches!(it.code, Code::StaleEpoch | Code::NotLeader | Code::NoLeader | Code::Damaged)
        });
        let is_misrouted = misrouted.is_some();
        let refusal = misrouted.unwrap_or(refusal);
        match leader.stored_response(&request.body, user.as_deref(), &refusal, &self.turn) {
            Some(stored) => self.turn.answer(caller, ResponseBody::Command(stored)),
            None if is_misrouted => self.turn.refuse(caller, refusal),
            None => {
                let refusal = Reply::Failed(refusal);
                self.guarded(request.shard, |it, turn| it.refuse_as_leader(caller, refusal, turn));
            }
        }
    }

    /// `None` if writes to the shard need not wait, also because this replica would refuse them.
    fn backlog_of(&self, shard: ShardId, own: u8) -> Option<ShardBacklog> {
        let (node, peers) = (self.turn.config.node, &self.turn.health.backlogs);
        if own == 0 && peers.is_empty() || shard == ShardId::SYSTEM {
            return None;
        }
        let descriptor = match self.replicas.get(&shard) {
            Some(replica) => replica.leads().then_some(&replica.descriptor)?,
            None => self.leaderless.descriptor(shard)?,
        };
        // A learner lags because of its snapshot, and a witness writes no data.
        let voters = descriptor.members.iter().filter(|it| it.role == Role::Voter);
        let of_peers = voters.filter_map(|it| Some((*peers.get(&it.node)?, it.node)));
        of_peers.chain([(own, node)]).max().filter(|(percent, _)| *percent > 0)
    }
}
