//! Carries in-sync records between the lanes of a simulated node and the catalog. Requests cross the
//! network like peer messages, so they are lost, repeated and delayed.

use std::collections::BTreeMap;

use atoll_api::{Command, Op, TxnOp};
use atoll_base::{NodeId, ShardId};
use atoll_cluster::{RequestBody, plan};
use atoll_raft::InSyncRecord;

use super::node::SimNode;
use crate::fabric::{Fabric, Packet};
use crate::shell::Shell;

impl SimNode {
    /// Sends a lane's requests to all nodes; only the catalog's leader accepts them.
    pub(super) fn request_in_sync(
        &mut self,
        requests: Vec<(ShardId, InSyncRecord)>,
        fabric: &mut Fabric,
        shell: &Shell,
    ) {
        if requests.is_empty() {
            return;
        }
        let txn = plan::in_sync::update(requests.into_iter().collect::<BTreeMap<_, _>>());
        for to in (1..=shell.shape.all_nodes() as u64).map(NodeId).filter(|to| *to != self.id) {
            fabric.send(self.id, to, Packet::InSync(Box::new(txn.clone())));
        }
        self.propose_in_sync(txn, fabric);
    }

    /// Submits a transaction to this node's replica of the catalog, and ignores the response.
    pub(super) fn propose_in_sync(&mut self, txn: TxnOp, fabric: &mut Fabric) {
        let body = RequestBody::Command(Command::anonymous(Op::Txn(txn)));
        self.request(ShardId::SYSTEM, body, fabric);
    }
}
