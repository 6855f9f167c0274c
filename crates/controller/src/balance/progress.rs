//! The progress of moves, splits and merges, derived from the catalog and the reports.

use atoll_base::{NodeId, Revision, Role, ShardId};
use atoll_cluster::catalog::Catalog;
use atoll_cluster::catalog::balance::{Move, MoveReason, Pin};
use atoll_cluster::descriptor::{Descriptor, Merge, votes};
use atoll_cluster::report::{Reports, WAITING_FOR_ANOTHER_SNAPSHOT};

use super::view::View;

/// The cause of a move that a region policy asks for.
const REGION: &str = "region";
const WAITS_FOR_REGION: &str = "waits for a node that its region policy allows";

/// A move, split or merge that is in progress or cannot start.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct MoveStatus {
    /// The shard.
    pub shard: ShardId,
    /// What changes, as in `replica from node 2 to 4 (drain)`.
    pub change: String,
    /// How far it is, as in `snapshot` or `waits for node 3`.
    pub state: String,
    /// The node that loses a replica.
    pub from: Option<NodeId>,
    /// The node that gets one.
    pub to: Option<NodeId>,
    /// False while the change is needed and has not begun.
    pub is_started: bool,
    /// Bytes of the snapshot that are sent.
    pub sent_bytes: u64,
    /// Bytes of the shard's keys and values; 0 if unknown. A snapshot adds their history.
    pub total_bytes: u64,
    /// The shard that a merge ends.
    absorbs: Option<ShardId>,
}

impl MoveStatus {
    /// The last state of a change that is no longer in progress in `catalog`.
    #[must_use]
    pub fn ended(self, catalog: &Catalog) -> Self {
        let shard = catalog.live_shard(self.shard);
        let is_done = self.to.is_none_or(|to| shard.is_some_and(|d| d.role_of(to).is_some()))
            && self.absorbs.is_none_or(|right| catalog.live_shard(right).is_none());
        let state = if is_done { "done" } else { "cancelled" };
        Self { state: state.to_owned(), sent_bytes: 0, ..self }
    }
}

/// Lists what is in progress, the replicas that must still leave draining and lost nodes, and the
/// shards whose region policy does not hold.
#[must_use]
pub fn progress(catalog: &Catalog, reports: &Reports) -> Vec<MoveStatus> {
    let view = View::new(catalog, reports);
    let status = |shard: &Descriptor| match catalog.balance().move_of(shard.shard) {
        Some(open) => Some(moving(&view, shard, open)),
        None => resizing(&view, shard)
            .or_else(|| pending(&view, shard))
            .or_else(|| misplaced(&view, shard)),
    };
    view.shards().filter_map(status).collect()
}

/// The leader transfers that have evened out load after a revision of the catalog. They take too
/// little time to be seen in progress.
#[must_use]
pub fn transfers_since(catalog: &Catalog, known: Revision) -> Vec<MoveStatus> {
    let steps = catalog.balance().steps().filter(|(_, it, at)| it.transfers > 0 && *at > known);
    let statuses = steps.filter_map(|(shard, it, _)| {
        let change = format!("leader from node {} to {} ({})", it.from, it.to, it.reason()?);
        let state = "done".to_owned();
        Some(MoveStatus { shard, change, state, is_started: true, ..MoveStatus::default() })
    });
    statuses.collect()
}

fn moving(view: &View<'_>, shard: &Descriptor, open: Move) -> MoveStatus {
    let step = view.catalog.balance().steps.get(shard.shard.0).filter(|it| {
        open == Move { from: Some(it.from), to: Some(it.to), reason: MoveReason::Rebalance }
    });
    let region = |node: Option<NodeId>| view.catalog.balance().region(node?);
    let is_regional = open.reason == MoveReason::Zone && region(open.from) != region(open.to);
    let reason = step.and_then(|it| it.reason()).or(is_regional.then(|| REGION.to_owned()));
    let mut status = MoveStatus { is_started: true, ..describe(shard, open, reason) };
    let is_member = |node: Option<NodeId>| node.and_then(|node| shard.role_of(node)).is_some();
    let has_vote = open.to.and_then(|to| shard.role_of(to)).is_none_or(Role::votes);
    status.state = match open.to {
        _ if !view.is_available(shard) => unavailable(view, shard),
        Some(to) if !view.is_up(to) => format!("waits for node {to}"),
        Some(to) if !view.is_ready(shard, to) && shard.role_of(to) != Some(Role::Witness) => {
            status.sent_bytes = view.leader(shard).map_or(0, |it| it.snapshot_bytes);
            status.total_bytes = view.size(shard).map_or(0, |size| size.bytes);
            let mut senders = shard.members.iter().filter_map(|it| view.replica(shard, it.node));
            match senders.any(|it| it.waiting_for == WAITING_FOR_ANOTHER_SNAPSHOT) {
                true => format!("waits for {WAITING_FOR_ANOTHER_SNAPSHOT}"),
                false => "snapshot".to_owned(),
            }
        }
        _ if view.catalog.balance().moves_learner(shard.shard) => {
            or_waiting(view, shard, "finishing")
        }
        _ if open.from.is_some_and(|from| !view.keeps_quorum(shard, from)) && has_vote => {
            unavailable(view, shard)
        }
        _ if is_member(open.from) || open.from.is_none() => or_waiting(view, shard, "promoting"),
        _ => or_waiting(view, shard, "removing the old replica"),
    };
    status
}

fn resizing(view: &View<'_>, shard: &Descriptor) -> Option<MoveStatus> {
    let (change, absorbs) = match shard.merge {
        Some(Merge::Waiting { right } | Merge::Absorbing { right, .. }) => {
            (format!("merge with shard {right}"), Some(right))
        }
        _ => {
            let (child, key) = shard.child.zip(shard.end.as_ref())?;
            (format!("split at \"{}\": shard {child}", key.escape_ascii()), None)
        }
    };
    let state = or_waiting(view, shard, "in progress");
    Some(MoveStatus {
        shard: shard.shard,
        change,
        state,
        absorbs,
        is_started: true,
        ..Default::default()
    })
}

fn pending(view: &View<'_>, shard: &Descriptor) -> Option<MoveStatus> {
    let from = shard.members.iter().find(|m| view.is_leaving(shard, m))?.node;
    let is_drain = view.is_draining(from);
    let is_spare = (is_drain || view.is_reader(shard, from)) && view.is_spare(shard, from);
    let missing = unavailable(view, shard);
    let state = if !is_drain && !view.catalog.balance().settings().enabled {
        "waits for `cluster balance on`"
    } else if is_spare && !view.keeps_quorum(shard, from) {
        &missing
    } else if !is_spare && view.targets(shard, Some(from)).next().is_none() {
        match view.catalog.region_policy(shard.keyspace) {
            Some(_) => WAITS_FOR_REGION,
            None => "waits for a node to join",
        }
    } else {
        "queued"
    };
    let reason = if is_drain { MoveReason::Drain } else { MoveReason::Lost };
    let status = describe(shard, Move { from: Some(from), to: None, reason }, None);
    Some(MoveStatus { state: or_waiting(view, shard, state), ..status })
}

fn misplaced(view: &View<'_>, shard: &Descriptor) -> Option<MoveStatus> {
    let (rules, records) = (view.rules(shard)?, view.catalog.balance());
    let change = format!("{} ({REGION})", rules.problem(shard)?);
    let correction = view.correction(&rules, shard);
    let awaited = correction.and_then(|(it, role)| view.awaited_voter(shard, it, role));
    let awaited = awaited.map(|node| format!("waits for node {node}"));
    let has_step = correction.is_some() || view.home_leader(&rules, shard).is_some();
    let is_repairable = votes(shard) < rules.replicas && view.targets(shard, None).next().is_some();
    let state = match records.settings().enabled {
        is_on if has_step && (is_on || rules.is_explicit) => awaited.as_deref().unwrap_or("queued"),
        _ if records.shard(shard.shard).pin == Pin::Members => "is pinned",
        true if is_repairable => "queued",
        false if is_repairable || has_step => "waits for `cluster balance on`",
        _ => WAITS_FOR_REGION,
    };
    let state = or_waiting(view, shard, state);
    Some(MoveStatus { shard: shard.shard, change, state, ..MoveStatus::default() })
}

fn describe(
    shard: &Descriptor,
    Move { from, to, reason }: Move,
    cause: Option<String>,
) -> MoveStatus {
    let nodes = match (from, to) {
        (Some(from), Some(to)) => format!("from node {from} to {to}"),
        (Some(from), None) => format!("off node {from}"),
        (None, to) => format!("to node {}", to.unwrap_or_default()),
    };
    let change = format!("replica {nodes} ({})", cause.as_deref().unwrap_or(reason.name()));
    MoveStatus { shard: shard.shard, change, from, to, ..MoveStatus::default() }
}

/// What the group is waiting for, or else `state`.
fn or_waiting(view: &View<'_>, shard: &Descriptor, state: &str) -> String {
    match view.leader(shard).filter(|it| !it.waiting_for.is_empty()) {
        Some(leader) => format!("waits for {}", leader.waiting_for),
        None if view.is_available(shard) => state.to_owned(),
        None => unavailable(view, shard),
    }
}

fn unavailable(view: &View<'_>, shard: &Descriptor) -> String {
    let down = shard.members.iter().filter(|m| m.role.votes() && !view.is_ready(shard, m.node));
    match down.map(|m| m.node.to_string()).collect::<Vec<_>>().as_slice() {
        [] => "waits for a leader".to_owned(),
        nodes => format!("waits for node {}", nodes.join(", ")),
    }
}
