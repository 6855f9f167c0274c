//! The operator splits and merges shards of the scratch keyspace, as `atoll keyspace` does. In runs
//! with clients in that keyspace it does little else, and never drops it.

use std::time::Duration;

use atoll_base::{NodeId, ShardId};
use atoll_cluster::plan::{self, KeyspaceSpec, members, merge};
use atoll_cluster::{Catalog, Descriptor, ReplicaStatus, RequestBody, ResponseBody};
use atoll_raft::Role;

use super::ClientContext;
use super::operator::{Next, Operator, SCRATCH, Step, create_scratch};
use super::range_user::{USERS, key_of};
use super::retrying_call::{End, RetryingCall};

/// The statuses that decide the next step of a split or merge.
#[derive(Debug)]
pub(crate) struct Poll {
    /// The child of a split, or the left shard of a merge.
    shard: Descriptor,
    replicas: Vec<(ShardId, NodeId)>,
    statuses: Vec<ReplicaStatus>,
}

impl Operator {
    /// One step of a run with clients in the scratch keyspace.
    pub(super) fn plan_ranges(&mut self, catalog: &Catalog, ctx: &mut ClientContext<'_>) {
        let Some(keyspace) = catalog.keyspace(SCRATCH) else {
            let mut spec = KeyspaceSpec::new(SCRATCH);
            // An odd number that survives as much damage as the other shards.
            spec.replicas = Some((ctx.shell.shape.replicas as u32 - 1) | 1);
            spec.split_keys.extend(self.rng.chance(1, 2).then(|| key_of(USERS / 2)));
            let planned = create_scratch(spec, catalog, ctx).expect("there are enough nodes");
            return self.commit(planned.txn, Next::Rest, ctx);
        };
        let shards: Vec<_> = catalog.shards_in(keyspace.record.id, b"", None).collect();
        // As the commands do: a group that is changed before it has started may never start.
        let is_new =
            |shard: &&&Descriptor| shard.parent.is_none() && !self.started.contains(&shard.shard);
        if let Some(shard) = shards.iter().find(is_new) {
            return self.wait_for(Box::new(Descriptor::clone(shard)), ctx);
        }
        match (self.rng.below(12), self.rng.pick(&shards)) {
            _ if self.is_closing => self.has_finished_ranges = !self.poll_unfinished(catalog, ctx),
            (0, _) => self.plan_node(catalog, ctx),
            (1, Some(shard)) => self.plan_members_of(shard.shard, catalog, ctx),
            _ => self.plan_reshape(catalog, ctx),
        }
    }

    /// Continues a split or merge, or begins one.
    pub(super) fn plan_reshape(&mut self, catalog: &Catalog, ctx: &mut ClientContext<'_>) {
        if self.rng.chance(7, 8) && self.poll_unfinished(catalog, ctx) {
            return;
        }
        let key = key_of(self.rng.range(1, u64::from(USERS)) as u8);
        if let Ok(Some(planned)) = plan::split(catalog, SCRATCH, &key) {
            ctx.fabric.trace_line(format_args!("operator: {:?} is split off", planned.child));
            self.commit(planned.txn, Next::Rest, ctx);
        } else if let Ok(Some([left, right])) = merge::neighbors(catalog, SCRATCH, &key) {
            ctx.fabric
                .trace_line(format_args!("operator: merge {} into {}", right.shard, left.shard));
            match merge::begin(catalog, SCRATCH, &key) {
                Ok(Some(txn)) => self.commit(txn, Next::Rest, ctx),
                _ => self.colocate([left, right], catalog, ctx),
            }
        }
    }

    /// Gives one of two shards a member that the other one has.
    fn colocate(
        &mut self,
        [a, b]: [&Descriptor; 2],
        catalog: &Catalog,
        ctx: &mut ClientContext<'_>,
    ) {
        let members = a.members.iter().map(|m| (m, b)).chain(b.members.iter().map(|m| (m, a)));
        for (member, other) in members {
            let (shard, node) = (other.shard, member.node);
            let role = other.members.iter().find(|m| m.node == node).map(|m| m.role);
            let (planned, gone) = match (member.role, role) {
                (Role::Witness, None) => (members::add(catalog, shard, node, Role::Witness), None),
                (_, None) => (members::add(catalog, shard, node, Role::Learner), None),
                (Role::Voter, Some(Role::Learner)) => {
                    (members::promote(catalog, shard, node), None)
                }
                (Role::Voter | Role::Learner, Some(Role::Witness)) => {
                    (members::remove(catalog, shard, node), Some(node))
                }
                _ => continue,
            };
            return self.change(planned, gone, ctx);
        }
    }

    /// False if no split or merge is in progress.
    fn poll_unfinished(&mut self, catalog: &Catalog, ctx: &mut ClientContext<'_>) -> bool {
        let children = catalog.descriptors().filter(|d| !d.dropped).filter_map(|d| d.child);
        let children = children.filter_map(|id| Some(&catalog.shard(id)?.record.descriptor));
        let all: Vec<&Descriptor> = children.chain(merge::unfinished(catalog)).collect();
        let Some(shard) = self.rng.pick(&all).copied().cloned() else { return false };
        let replicas = merge::replicas(catalog, shard.shard);
        self.poll(Box::new(Poll { shard, replicas, statuses: Vec::new() }), End::Unknown, ctx);
        true
    }

    /// Takes one status and requests the next; after the last one, makes the step that follows.
    pub(super) fn poll(&mut self, mut poll: Box<Poll>, end: End, ctx: &mut ClientContext<'_>) {
        if let End::Answered(body) = end
            && let ResponseBody::Status(status) = *body
        {
            poll.statuses.push(status);
        }
        if let Some((shard, node)) = poll.replicas.pop() {
            let deadline = ctx.fabric.now().after(Duration::from_millis(1));
            let retrying = RetryingCall::new(shard, RequestBody::Status, deadline).to(node);
            return self.ask(Step::Poll(poll), retrying, ctx);
        }
        let (catalog, id) = (&ctx.record.catalog, poll.shard.shard);
        let txn = match merge::next(catalog, id, &poll.statuses) {
            merge::Step::Change(txn) => Some(txn),
            merge::Step::Wait(_) => merge::cancel(catalog, id).filter(|_| self.rng.chance(1, 10)),
            merge::Step::Done => {
                let is_kept =
                    plan::split_waits_for(catalog, &poll.shard, &poll.statuses).is_empty();
                let txn = plan::finish_split(catalog, id).ok().flatten().filter(|_| is_kept);
                ctx.record.finished_split = txn.is_some().then(|| poll.shard.clone());
                txn
            }
        };
        match txn {
            Some(txn) => self.commit(txn, Next::Rest, ctx),
            None => ctx.fabric.trace_line(format_args!("operator: waits after {poll:?}")),
        }
    }
}
