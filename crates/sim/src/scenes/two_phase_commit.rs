//! The coordinator of a transfer dies between the two phases of its commit.

use std::time::Duration;

use atoll_api::{CommandId, TxnStep};
use atoll_base::injected_bug::InjectedBug;
use atoll_base::{NodeId, Rng};
use atoll_cluster::call::{CommandIds, IdPool};
use atoll_cluster::txn::{self, Coordinator, Division, Plan};
use atoll_cluster::{Descriptor, Protocol};

use super::cluster_stage::{ClusterStage, command, get, number, put};
use super::scene::{Excerpt, Safeguard, Scene};
use super::step::{Run, Stage};
use crate::check::bank::Bank;
use crate::history::KeyNumber;

pub(super) const SCENE: Scene = Scene {
    name: "two-phase-commit",
    title: "The coordinator dies between the two phases",
    safeguard: "A prepared write is neither applied nor dropped until the shard that decides \
                was asked for the outcome.",
    code: Excerpt {
        path: "crates/cluster/src/txn/settlement.rs",
        first: "/// Begins with a transaction that its coordinator has abandoned.",
        last: "(settlement, vec![Message {",
        decides: "IntentOp::Outcome",
    },
    checker: "scan consistency",
    property: "a transfer neither creates nor destroys money",
    script,
};

const LOCKED: &str = "a prepared write locks bob";

fn script(safeguard: Safeguard) -> Run {
    let participants = &["client A", "client B", "node 1", "node 2", "recovery"];
    let mut stage = ClusterStage::new(participants, safeguard.bug(InjectedBug::AbortedUnasked));
    stage.describe("recovery", "", None);
    let ann = stage.create("ann", Protocol::Raft, &[1]);
    let bob = stage.create("bob", Protocol::Raft, &[2]);
    stage.call("client A", (1, ann.shard), command(put("ann", 100))).expect("a write");
    stage.call("client A", (2, bob.shard), command(put("bob", 0))).expect("a write");
    stage.step(
        "Two accounts are in different shards. Client A is going to move 30 from Ann to \
         Bob.",
        |it| it.has("node 1", "ann = 100") && it.has("node 2", "bob = 0"),
    );

    let mut rng = Rng::new(1);
    let mut coordinator = transfer(&stage, [&ann, &bob], new_id(&mut rng));
    stage.describe("client A", "coordinator", None);
    run_phase(&mut stage, "client A", &mut coordinator, &mut rng);
    stage.step(
        "In the first phase, Bob's shard prepares. It locks his account and stores the \
         write without applying it.",
        |it| it.has("node 2", LOCKED) && it.has("node 2", "bob = 0"),
    );

    run_phase(&mut stage, "client A", &mut coordinator, &mut rng);
    stage.step(
        "Ann's shard is the anchor, so it need not prepare: it applies its write and \
         records the decision in one log entry. The transfer is now committed.",
        |it| it.has("node 1", "ann = 70") && it.has("node 1", "keeps the decision to commit"),
    );

    stage.describe("client A", "stopped", None);
    stage.wait(Duration::from_secs(1));
    stage.step(
        "The coordinator dies before the second phase. Bob's shard does not know the \
         outcome, and his account stays locked.",
        |it| it.has("node 2", LOCKED) && it.messages.is_empty(),
    );

    let abandoned = stage.machine(NodeId(2), bob.shard).and_then(|it| it.unsettled().next());
    let mut recovery = Coordinator::recover(abandoned.expect("the write is prepared"));
    stage.describe("recovery", "coordinator", None);
    run_phase(&mut stage, "recovery", &mut recovery, &mut rng);
    if safeguard == Safeguard::Kept {
        stage.step(
            "A recovery task of node 2 takes over the old lock. It asks Ann's shard for the \
             outcome.",
            |it| it.sent("node 1", "recovery", "responds that it was committed"),
        );
        run_phase(&mut stage, "recovery", &mut recovery, &mut rng);
        run_phase(&mut stage, "recovery", &mut recovery, &mut rng);
        stage.step("The task completes the second phase, and Bob gets his money.", |it| {
            it.has("node 2", "bob = 30") && !it.has("node 2", LOCKED)
        });
    } else {
        stage.step(
            "A recovery task of node 2 takes over the old lock. It assumes that the transfer \
             has failed, and drops Bob's write.",
            |it| it.sent("recovery", "node 2", "tells it to drop") && it.has("node 2", "bob = 0"),
        );
    }

    stage.describe("recovery", "", None);
    let of_ann = number(stage.call("client B", (1, ann.shard), get("ann")));
    let of_bob = number(stage.call("client B", (2, bob.shard), get("bob")));
    let (caption, sum) = match safeguard {
        Safeguard::Kept => ("Client B reads both accounts. They still add up to 100.", 100),
        Safeguard::Removed => {
            ("Client B reads both accounts. Ann has paid 30 that Bob never got.", 70)
        }
    };
    stage.step(caption, |_| of_ann + of_bob == sum);
    let accounts = [(KeyNumber(0), of_ann), (KeyNumber(1), of_bob)];
    stage.finish(Bank { accounts: 2, total: 100 }.check(&accounts))
}

fn transfer(stage: &ClusterStage, [ann, bob]: [&Descriptor; 2], id: CommandId) -> Coordinator {
    let then =
        vec![(ann.keyspace, TxnStep::put("ann", "70")), (bob.keyspace, TxnStep::put("bob", "30"))];
    let catalog = stage.cluster.catalog();
    let plan = Plan { then, ..Plan::default() };
    let division =
        plan.divide(|keyspace, key| Ok(catalog.shard_of(keyspace, key).expect("a shard")));
    let Ok(Division::Several(parts)) = division else { panic!("{division:?}") };
    Coordinator::commit(id, parts)
}

/// Makes the next calls of a coordinator, and gives it their responses.
fn run_phase(stage: &mut ClusterStage, client: &str, coordinator: &mut Coordinator, rng: &mut Rng) {
    let step = coordinator.next_step();
    let (txn::Step::Send(requests) | txn::Step::Release(requests)) = step else {
        panic!("{step:?}")
    };
    for txn::Request { number, to, mut body, mut call, .. } in requests {
        let shard = stage.cluster.catalog().shard_of(to.keyspace, &to.key).expect("a shard");
        let (node, shard) = (shard.members[0].node.0, shard.shard);
        call.on_route((shard, Protocol::Raft), &mut body, |_| Ok(new_id(rng))).expect("a route");
        coordinator.on_response(number, stage.call(client, (node, shard), body));
    }
}

fn new_id(rng: &mut Rng) -> CommandId {
    CommandIds::default().take(IdPool::Writes, None, || rng.next_u64()).expect("a new pool has ids")
}
