//! Carries in-sync records between the lanes of a simulated node and the catalog. Requests cross the
//! network like peer messages, so they are lost, repeated and delayed.

use std::collections::BTreeMap;

use atoll_base::{NodeId, ShardId};
use atoll_cluster::{RequestBody, plan};
use atoll_raft::InSyncRecord;
use atoll_state_machine::{Command, Op, TxnOp};

use super::node::{Proposed, SimNode};
use crate::fabric::{Fabric, Packet};
use crate::shell::Shell;

/// The timeout of a server's request, in election timeouts.
const TIMEOUT_ELECTIONS: u32 = 4;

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
        self.propose_in_sync(txn, fabric, shell);
    }

    /// Submits a transaction to this node's replica of the catalog, and ignores the response.
    pub(super) fn propose_in_sync(&mut self, txn: TxnOp, fabric: &mut Fabric, shell: &Shell) {
        // A server repeats a request only after its response, or after this timeout.
        let timeout = shell.settings.0.election_timeout_min * TIMEOUT_ELECTIONS;
        let now = fabric.now();
        let core = self.lanes().find_map(|lane| lane.core(ShardId::SYSTEM));
        let log =
            core.filter(|it| it.is_leader()).map(|it| (it.term(), it.commit(), it.last_index()));
        if let Some((term, commit, last)) = log {
            let is_uncommitted = |it: &Proposed| it.term == term && commit < last.min(it.index);
            self.in_sync_pending.retain(|it| is_uncommitted(it) && now.since(it.at) < timeout);
            if self.in_sync_pending.iter().any(|it| it.txn == txn) {
                return;
            }
            let index = last.next();
            self.in_sync_pending.push(Proposed { txn: txn.clone(), term, index, at: now });
        }
        let body = RequestBody::Command(Command::anonymous(Op::Txn(txn)));
        self.request(ShardId::SYSTEM, body, fabric);
    }
}
