//! Machines that join with one id at the same time. Their steps interleave in any order, and each
//! plans from the catalog of its last read. Exactly one must become the node, also while they change
//! their addresses, and each of the others must see that it has lost.

use atoll_api::TxnOp;
use atoll_base::{Incarnation, NodeId, Revision, Rng};
use atoll_cluster::catalog::{Founding, NodeRecord};
use atoll_cluster::plan::members::{begin_join, put_node};

use super::World;
use super::reference::agree;
use crate::models::keys::pick;

const ID: NodeId = NodeId(9);
const STEPS: usize = 60;

#[derive(Default, Debug)]
struct Machine {
    /// Its data folder has this once the first write has committed.
    join_revision: Option<Revision>,
    /// A transaction on its way to the leader.
    sent: Option<TxnOp>,
    /// The record that it has last planned to write.
    wanted: Option<NodeRecord>,
    is_refused: bool,
    has_joined: bool,
}

pub(super) fn check(world: &mut World, rng: &mut Rng) -> Result<(), String> {
    let mut machines: [Machine; 3] = Default::default();
    let founding = Founding::from_random(rng.next_u64());
    let other = world.catalog.nodes().next().expect("the cluster has nodes").clone();
    for _ in 0..STEPS {
        let number = rng.below(machines.len() as u64) as usize;
        let machine = &mut machines[number];
        let (client_address, peer_address) = (format!("new{number}:1"), format!("new{number}:2"));
        let incarnation = Incarnation(1);
        let record =
            NodeRecord { id: ID, client_address, peer_address, incarnation, ..other.clone() };
        let nats = pick(rng, &["", "a:3", "other:3"]);
        machine.step(world, record.with_founding(founding).with_nats_address(nats))?;
    }
    let joined = machines.iter().filter(|it| it.has_joined).count();
    agree(&joined, &1, || format!("the number of nodes with one id, of {machines:?}"))?;
    for machine in &machines {
        let Some(revision) = machine.join_revision else { continue };
        let has_lost = world.catalog.has_other_folder(ID, revision);
        agree(&has_lost, &!machine.has_joined, || format!("whether {machine:?} stops"))?;
        agree(&(machine.is_refused && machine.has_joined), &false, || format!("{machine:?}"))?;
    }
    Ok(())
}

impl Machine {
    /// Delivers the transaction that was sent, or else plans the next one.
    fn step(&mut self, world: &mut World, record: NodeRecord) -> Result<(), String> {
        let Some(txn) = self.sent.take() else {
            self.wanted = self.join_revision.map(|revision| record.with_join_revision(revision));
            let plan = match &self.wanted {
                None => begin_join(&world.catalog, ID).map(Some),
                Some(wanted) => put_node(&world.catalog, wanted),
            };
            if matches!(plan, Ok(None)) {
                self.check_record(world)?;
            }
            self.is_refused |= plan.is_err();
            self.sent = plan.unwrap_or_default();
            return Ok(());
        };
        if world.commit(&txn).map_err(|failure| failure.to_string())? {
            self.has_joined = self.join_revision.is_some();
            self.join_revision.get_or_insert(world.shard.state.revision());
            self.check_record(world)?;
        }
        Ok(())
    }

    /// The catalog has the record that this machine has written, or has found no need to write.
    fn check_record(&self, world: &World) -> Result<(), String> {
        let fields = |it: &NodeRecord| (it.join_revision(), it.nats_address(), it.founding());
        let (found, wanted) =
            (world.catalog.node(ID).map(fields), self.wanted.as_ref().map(fields));
        agree(&found, &wanted, || format!("the record of {self:?}"))
    }
}
