use atoll_base::{Entry, EntryKind, Incarnation, LogIndex};
use atoll_storage::log::ShardLog;

use super::update::Update;
use super::*;

/// The only or the first of `voters`, restarted with an update that its engine has not persisted.
fn restarted(voters: &[u64]) -> LeaderlessGroup {
    let (shard, epoch, none) = (ShardId(2), Epoch(1), VersionVector::EMPTY);
    let id = ReplicaId { node: NodeId(voters[0]), incarnation: Incarnation(1) };
    let payload =
        Update { origin: id, number: 1, before: none.clone(), body: Bytes::new() }.encode();
    let mut log = ShardLog::new(shard, 1 << 20, None);
    log.append(&[Entry { term: TERM, index: LogIndex(1), kind: EntryKind::Update, payload }]);
    let entries = UpdateLog::check(&log, LogIndex::ZERO, &none).unwrap();
    let log = UpdateLog::new(log, entries, LogIndex::ZERO, none);
    let voters: Vec<NodeId> = voters.iter().copied().map(NodeId).collect();
    let members = Members { epoch, voters: voters.clone(), learners: Vec::new() };
    let (stable, sync) = ((epoch, voters), SyncState::Syncing);
    LeaderlessGroup::new(LeaderlessStart { shard, id, members, stable, sync, log, seed: 0 })
}

fn replay(group: &mut LeaderlessGroup) {
    let entries = group.log.to_apply(usize::MAX).unwrap();
    group.applied(Time::ZERO, entries, &mut Sink::default());
}

#[test]
fn restarted_replica_confirms_no_round_before_its_log_is_applied() {
    let mut group = restarted(&[1, 2, 3]);
    let replies = |group: &mut LeaderlessGroup| {
        let probe = ExchangeMessage {
            incarnation: Incarnation(1),
            has: VersionVector::EMPTY,
            sync: SyncState::Rebuilding,
            stable: group.stable().clone(),
            body: ExchangeBody::Probe(7),
        };
        let mut sink = Sink::default();
        group.on_message(Time::ZERO, (NodeId(2), Epoch(1)), probe, &mut sink).unwrap();
        sink.messages.len()
    };
    assert_eq!(replies(&mut group), 0);
    replay(&mut group);
    assert_eq!(replies(&mut group), 1);
}

#[test]
fn restarted_replica_is_not_synced_before_its_log_is_applied() {
    let mut group = restarted(&[1]);
    assert!(!group.advance_sync());
    replay(&mut group);
    assert!(group.advance_sync());
}
