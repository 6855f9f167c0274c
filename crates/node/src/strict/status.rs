//! What a replica reports about itself.

use atoll_base::NodeId;
use atoll_cluster::{FollowerStatus, ReplicaStatus};
use atoll_raft::Member;
use atoll_raft::progress::SendState;

use super::replica::Replica;

impl Replica {
    pub(crate) fn status(&self, node: NodeId) -> ReplicaStatus {
        let core = self.group.core();
        let members = core.membership().members.iter();
        let progress = core.progress().iter().map(|(node, progress)| FollowerStatus {
            node: *node,
            matched: progress.matched,
            state: send_state(progress.state),
        });
        ReplicaStatus {
            node,
            shard: self.shard(),
            epoch: self.descriptor.epoch,
            term: core.term(),
            leader: core.leader(),
            state: self.reported_state(node).name(),
            first_index: self.group.first_index(),
            last_index: self.group.last_index(),
            commit_index: core.commit(),
            applied_index: self.applied,
            persisted_index: self.persisted,
            shape_epoch: self.persisted_shape(),
            revision: self.revision(),
            compacted: self
                .state_machine()
                .map(|it| it.etcd_compact_revision())
                .unwrap_or_default(),
            members: members.map(|(node, role)| Member { node: *node, role: *role }).collect(),
            waits_for: self.waits_for().to_owned(),
            progress: progress.collect(),
        }
    }
}

fn send_state(state: SendState) -> &'static str {
    match state {
        SendState::Probe { .. } => "probe",
        SendState::Replicate => "replicate",
        SendState::Snapshot => "snapshot",
    }
}
