//! The state of a cluster, of its jobs and of the controls of streams as JSON.

use atoll_base::NodeId;
use atoll_client_lite::{
    ClusterStatus, ConsumerControl, DeliveryRate, KeyspaceUsage, LeaseOwner, Quota, ScheduleStatus,
    Timing,
};
use atoll_cluster::catalog::region::Region;
use atoll_cluster::mapreduce::{MapReduceId, MapReduceState};
use atoll_cluster::placement::Placement;
use atoll_cluster::usage::{ClusterUsage, NodeCatchUp};
use atoll_cluster::{Catalog, ReplicaStatus};
use serde_json::{Value, json};

/// Describes the pause and the limits of a consumer, without its name.
#[must_use]
pub fn consumer_control_json(control: &ConsumerControl) -> Value {
    let rate = |it: DeliveryRate| json!({ "deliveries": it.deliveries, "period_ms": it.period_ms, "text": describe_rate(it) });
    json!({
        "exists": control.exists,
        "paused": control.is_paused,
        "paused_until_ms": control.paused_until_ms,
        "in_progress_max": control.in_progress_max,
        "rate": control.rate.map(rate),
        "wait_reason": control.wait_reason.map(|it| it.name()),
    })
}

/// Describes a schedule, without its name and its message.
#[must_use]
pub fn schedule_json(status: &ScheduleStatus) -> Value {
    let schedule = &status.schedule;
    let mut object = json!({
        "when": describe_timing(&schedule.timing),
        "missed": schedule.missed.name(),
        "overlap": schedule.overlap.name(),
        "grace_ms": schedule.grace_ms,
        "next": Vec::from_iter(status.next.iter().map(|it| &it.time)),
        "last": status.last.as_ref().map(|it| &it.time),
        "published": status.published,
        "skipped": status.skipped,
        "problem": status.problem,
    });
    if let Timing::Every(ms) = schedule.timing {
        object["every_ms"] = ms.into();
    } else if let Timing::Cron { expression, time_zone } = &schedule.timing {
        object["cron"] = expression.as_str().into();
        object["time_zone"] = time_zone.as_str().into();
    }
    object
}

/// Returns a text such as `10 deliveries in 1s`.
#[must_use]
pub fn describe_rate(rate: DeliveryRate) -> String {
    let noun = if rate.deliveries == 1 { "delivery" } else { "deliveries" };
    format!("{} {noun} in {}", rate.deliveries, describe_period(rate.period_ms))
}

/// Returns a text such as `every 30s` or `0 9 * * * in Europe/Berlin`.
#[must_use]
pub fn describe_timing(timing: &Timing) -> String {
    match timing {
        Timing::Every(ms) => format!("every {}", describe_period(*ms)),
        Timing::Cron { expression, time_zone } => format!("{expression} in {time_zone}"),
        other => format!("{other:?}"),
    }
}

fn describe_period(ms: u64) -> String {
    let units = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1000, "s")];
    let (length, unit) = units.into_iter().find(|it| ms.is_multiple_of(it.0)).unwrap_or((1, "ms"));
    format!("{}{unit}", ms / length)
}

/// Describes a keyspace as `atoll keyspace usage --output json` and the console show it.
#[must_use]
pub fn keyspace_usage_json(usage: &KeyspaceUsage) -> Value {
    json!({
        "name": usage.name,
        "keys": (!usage.protocol.is_hashed()).then_some(usage.size.keys),
        "live_bytes": usage.size.live_bytes,
        "history_bytes": usage.size.history_bytes,
        "stream_bytes": usage.size.stream_bytes,
        "rate": usage.rate,
        "quota": quota_json(usage.quota),
        "unmeasured_shards": usage.unmeasured_shards,
    })
}

/// Describes a quota. A limit that is not set is `null`.
#[must_use]
pub fn quota_json(quota: Quota) -> Value {
    json!({ "bytes": quota.bytes, "rate": quota.rate })
}

/// Adds its owner to the description of a lock's holder.
pub fn add_owner(holder: &mut Value, owner: &LeaseOwner) {
    holder["user"] = json!(Some(&owner.user).filter(|it| !it.is_empty()));
    holder["host"] = json!(owner.host);
    holder["session_age_ms"] = json!(u64::try_from(owner.age.as_millis()).unwrap_or(u64::MAX));
}

/// Describes the cluster as `atoll cluster status --output json` and the console show it.
#[must_use]
pub fn status_json(status: &ClusterStatus) -> Value {
    let lag = status.lags();
    let nodes: Vec<Value> = status
        .nodes
        .iter()
        .map(|n| {
            let (replicas, error) = match &n.replicas {
                Ok(replicas) => {
                    let replica = |r| replica_json(r, lag(r));
                    (replicas.iter().map(replica).collect(), Value::Null)
                }
                Err(failure) => (Vec::new(), json!(failure.message)),
            };
            let facts = n.facts.as_ref().map_or(Value::Null, |f| {
                json!({
                    "version": f.version,
                    "format": f.format.0,
                    "format_max": f.format_max.0,
                    "uptime_ms": u64::try_from(f.uptime.as_millis()).unwrap_or(u64::MAX),
                    "disk_used_bytes": f.disk_used_bytes,
                    "disk_free_bytes": f.disk_free_bytes,
                    "memory_bytes": f.memory_bytes,
                })
            });
            json!({
                "id": n.node.id.0,
                "client_address": n.node.client_address,
                "peer_address": n.node.peer_address,
                "http_address": n.node.http_address,
                "facts": facts,
                "replicas": replicas,
                "error": error,
            })
        })
        .collect();
    json!({ "cluster_id": format!("{:016x}", status.cluster_id), "nodes": nodes })
}

/// Adds `load` and `bytes` to the nodes of [`status_json`]; they are null where unknown.
/// A node that is catching up also gets `catch_up`.
pub fn add_usage(status: &mut Value, usage: &ClusterUsage) {
    for node in status["nodes"].as_array_mut().into_iter().flatten() {
        let catch_up = node["id"].as_u64().and_then(|id| usage.catch_ups.get(&NodeId(id)));
        let usage = node["id"].as_u64().and_then(|id| usage.nodes.get(&NodeId(id)));
        node["load"] = json!(usage.map(|it| it.load));
        node["bytes"] = json!(usage.map(|it| it.bytes));
        if let Some(it) = catch_up {
            node["catch_up"] = catch_up_json(it);
        }
    }
}

fn catch_up_json(it: &NodeCatchUp) -> Value {
    json!({
        "shards": it.shards,
        "shards_left": it.shards_left,
        "done_bytes": it.done_bytes,
        "left_bytes": it.left_bytes,
        "bytes_per_second": it.bytes_per_second,
        "seconds_left": it.time_left.map(|time| time.as_secs()),
    })
}

/// Adds `region` to the nodes of [`status_json`]; it is null for a node without one.
pub fn add_regions(status: &mut Value, catalog: &Catalog) {
    for node in status["nodes"].as_array_mut().into_iter().flatten() {
        let region = node["id"].as_u64().and_then(|id| catalog.balance().region(NodeId(id)));
        node["region"] = json!(region.map(Region::as_str));
    }
}

/// Describes a region policy and whether it holds; null if there is neither a policy nor a problem.
#[must_use]
pub fn placement_json(placement: &Placement) -> Value {
    let policy = &placement.policy;
    if policy.is_empty() && placement.holds() {
        return Value::Null;
    }
    let problems = placement.problems.iter().map(|it| {
        let shards: Vec<u64> = it.shards.iter().map(|shard| shard.0).collect();
        json!({ "text": it.text, "shards": shards, "outside": it.is_outside })
    });
    json!({
        "policy": policy.to_string(),
        "home": policy.home.as_ref().map(Region::as_str),
        "only": policy.only.iter().map(Region::as_str).collect::<Vec<_>>(),
        "survives_region": policy.survives_region,
        "read_in": policy.read_in.iter().map(Region::as_str).collect::<Vec<_>>(),
        "holds": placement.holds(),
        "problems": problems.collect::<Vec<_>>(),
    })
}

fn replica_json(r: &ReplicaStatus, lag: Option<u64>) -> Value {
    json!({
        "shard": r.shard.0,
        "state": r.state,
        "epoch": r.epoch.0,
        "term": r.term.0,
        "leader": r.leader.map(|l| l.0),
        "first_index": r.first_index.0,
        "last_index": r.last_index.0,
        "commit_index": r.commit_index.0,
        "applied_index": r.applied_index.0,
        "lag": lag,
        "revision": r.revision.0,
        "waits_for": r.waits_for,
    })
}

/// Describes a job as `atoll job list --output json` and the console show it.
#[must_use]
pub fn job_json(id: MapReduceId, job: &MapReduceState) -> Value {
    let (maps, reduces) = (job.map_progress(), job.reduce_progress());
    let counters = job.counters().into_iter().map(|(name, total)| (name, Value::from(total)));
    json!({
        "job": id.0,
        "what": job.record.job.to_string(),
        "phase": job.record.phase.to_string(),
        "maps": maps.1,
        "maps_done": maps.0,
        "reduces": reduces.1,
        "reduces_done": reduces.0,
        "output": job.record.job.output,
        "error": Some(&job.record.error).filter(|error| !error.is_empty()),
        "waits": job.wait_reason(),
        "counters": counters.collect::<serde_json::Map<_, _>>(),
    })
}
