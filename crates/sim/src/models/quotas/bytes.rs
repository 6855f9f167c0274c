//! One node under a byte quota. The sizes of two shards jump, measurements are missing, and the
//! node restarts. Its decisions must follow `docs/design/quotas.md`, QUOTA-1, QUOTA-4 and QUOTA-5.

use atoll_api::{Command, DeleteOp, KeyEnd, LeaseOp, Op, PutOp};
use atoll_base::{Epoch, Rng, Time};
use atoll_cluster::quota::Limiter;
use atoll_cluster::usage::ReplicaUsage;
use atoll_cluster::{CallerId, RequestBody, ShardRequest, plan};

use crate::models::catalog::new_catalog_with;
use crate::models::keys::pick;

/// The reserve has this size too.
const LIMIT: u64 = 1 << 20;

pub(super) fn run(rng: &mut Rng) -> Result<(), String> {
    let spec = plan::KeyspaceSpec { shards: Some(2), ..plan::KeyspaceSpec::new("k") };
    let catalog = new_catalog_with(|it| match it.keyspace("k") {
        None => plan::create_keyspace(it, &spec).map(|it| Some(it.txn)),
        Some(_) => plan::quota::update(it, "k", |it| it.bytes = Some(LIMIT)),
    });
    let shards = catalog.descriptors().filter(|it| catalog.keyspace_name(it.keyspace) == Some("k"));
    let shards = Vec::from_iter(shards.map(|it| it.shard));
    let (mut limiter, mut seconds, mut is_full) = (Limiter::default(), 0, false);
    for _ in 0..10 {
        let (start, was_full, mut live) = (seconds, is_full, [None; 2]);
        limiter = Limiter::recalling(limiter.full_keyspaces(), Time::from_millis(start * 1000));
        limiter.on_catalog(&catalog, Time::from_millis(start * 1000));
        limiter.exempt_from_bytes(CallerId(2), Time::from_millis(start * 1000));
        let (mut peak, mut was_blocked) = (2 * LIMIT, false);
        for _ in 0..rng.range(1, 10) {
            seconds += pick(rng, &[1, 100, 2000]);
            let (now, age) = (Time::from_millis(seconds * 1000), seconds - start);
            let measured = Vec::from_iter(shards.iter().filter_map(|it| measure(rng, *it)));
            for it in &measured {
                live[usize::from(it.shard == shards[1])] = it.size().map(|it| it.live_bytes);
            }
            let report = limiter.report(&measured, now);
            limiter.on_reports(&report, &[]);
            let sum = |of: fn(&ReplicaUsage) -> u64| measured.iter().map(of).sum::<u64>();
            let (data, history) = (live.iter().flatten().sum::<u64>(), sum(|it| it.history_bytes));
            let (total, is_complete) = (data + history, !live.contains(&None));
            is_full = data >= LIMIT || (was_full && !is_complete && age < 300);
            let is_held = measured.iter().any(|it| it.is_history_held);
            let mut refuses = |caller, op| {
                let (shard, body) = (shards[0], RequestBody::Command(Command::anonymous(op)));
                let (origin, epoch) = (CallerId(caller), Epoch(1));
                let request = ShardRequest { origin, id: 1, shard, epoch, deadline: now, body };
                limiter.admit(&request, now).is_err()
            };
            let [put, exempt_put] = [1, 2].map(|caller| refuses(caller, Op::Put(PutOp::default())));
            let delete = DeleteOp { key: "a".into(), end: KeyEnd::Single, prev_kv: false };
            let grant = LeaseOp::Grant { id: None, ttl_ms: 1, lock_delay_ms: 0 };
            let [delete, grant] = [Op::Delete(delete), Op::Lease(grant)].map(|op| refuses(1, op));
            let kept = limiter.excess_history(&report).first().map(|it| it.1);
            let allowed =
                (!is_full && total > 2 * LIMIT).then(|| (2 * LIMIT - data) * 100 / history);
            let may_refuse = is_full || (is_held && total >= 3 * LIMIT);
            let must_refuse = is_full || (is_held && was_blocked && total > peak + LIMIT);
            let rules = [
                ("puts", if put { may_refuse } else { !must_refuse }),
                ("exempt puts", exempt_put == (put && age >= 10)),
                ("full shards", limiter.full_shards().is_empty() != put),
                ("deletes", !delete),
                ("grants", grant == (is_full && sum(|it| it.memory_bytes) >= LIMIT)),
                (
                    "history",
                    kept == allowed
                        || (age < 3600
                            && kept.is_none_or(|it| allowed.is_some_and(|least| it > least))),
                ),
            ];
            if let Some((what, _)) = rules.iter().find(|it| !it.1) {
                return Err(format!(
                    "wrong about {what} after {age} s with {live:?}, {measured:?}"
                ));
            }
            (peak, was_blocked) = (peak.max(total), is_complete && (is_full || is_held));
        }
    }
    Ok(())
}

fn measure(rng: &mut Rng, shard: atoll_base::ShardId) -> Option<ReplicaUsage> {
    let mut usage = ReplicaUsage::default();
    (usage.shard, usage.is_leader, usage.is_history_held) = (shard, true, rng.chance(1, 3));
    (usage.history_bytes, usage.memory_bytes) = (rng.below(3 * LIMIT), rng.below(LIMIT));
    usage.bytes = Some(usage.history_bytes + rng.below(4) * LIMIT / 4);
    rng.chance(2, 3).then_some(usage)
}
