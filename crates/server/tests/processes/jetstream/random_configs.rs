//! Random configurations of streams and consumers, for the [comparison](super::differential).

use atoll_base::Rng;
use serde_json::{Value, json};

pub(super) const HOUR: u64 = 3_600_000_000_000;
pub(super) const PAST: &str = "2001-01-01T00:00:00.001Z";
pub(super) const FUTURE: &str = "2100-01-01T00:00:00.001Z";

pub(super) fn pick<T: Copy>(rng: &mut Rng, all: &[T]) -> T {
    *rng.pick(all).expect("a choice")
}

/// Returns some of these fields.
pub(super) fn some_of(rng: &mut Rng, one_in: u64, fields: Value) -> Value {
    let Value::Object(mut fields) = fields else { unreachable!("an object") };
    fields.retain(|_, _| rng.chance(1, one_in));
    fields.into()
}

/// Adds some of these fields.
fn add_some(rng: &mut Rng, one_in: u64, config: &mut Value, fields: Value) {
    for (name, value) in some_of(rng, one_in, fields).as_object().expect("an object") {
        config[name] = value.clone();
    }
}

/// A stream that gets messages. Without `removes`, no limit removes any.
pub(super) fn used_stream(rng: &mut Rng, removes: bool) -> Value {
    let mut config =
        json!({ "allow_rollup_hdrs": rng.chance(3, 4), "allow_direct": rng.chance(3, 4) });
    let fields = json!({
        "retention": pick(rng, &["workqueue", "interest"]),
        "max_msg_size": 150,
        "max_consumers": 2,
        "discard": "new",
        "deny_delete": true,
        "description": "text",
        "max_bytes": 1 << 20,
        "max_age": 2 * HOUR,
        "duplicate_window": HOUR,
        "allow_msg_ttl": true,
        "compression": "s2",
        "first_seq": rng.range(2, 5),
        "consumer_limits": { "inactive_threshold": HOUR, "max_ack_pending": 100 },
    });
    add_some(rng, 4, &mut config, fields);
    if removes {
        let limits =
            json!({ "max_msgs": rng.range(3, 9), "max_msgs_per_subject": rng.range(1, 4) });
        add_some(rng, 4, &mut config, limits);
        if config["discard"] == "new" && config.get("max_msgs_per_subject").is_some() {
            config["discard_new_per_subject"] = rng.chance(1, 2).into();
        }
    }
    config
}

/// A stream that gets no messages, so it may have any option.
pub(super) fn unused_stream(rng: &mut Rng) -> Value {
    let mut config = used_stream(rng, true);
    let fields = json!({
        "no_ack": true,
        "sealed": true,
        "deny_purge": true,
        "storage": "memory",
        "num_replicas": 1,
        "metadata": { "team": "shop" },
        "discard_new_per_subject": true,
        "subject_delete_marker_ttl": pick(rng, &[HOUR, HOUR, 1000]),
        "max_age": pick(rng, &[HOUR / 2, 1000]),
        "consumer_limits": { "max_ack_pending": pick(rng, &[-1, 2]) },
    });
    add_some(rng, 10, &mut config, fields);
    config
}

/// A pull consumer that gets messages. `subjects` are two of its stream.
pub(super) fn used_consumer(rng: &mut Rng, subjects: [&str; 2], removes: bool) -> Value {
    // nats-server stops at a subject's last message if that is removed before its delivery.
    let last_per_subject = if removes { "last" } else { "last_per_subject" };
    let policies = ["all", "all", "all", "last", "new", "by_start_sequence", last_per_subject];
    let policy = pick(rng, &policies);
    let mut config = json!({ "ack_wait": HOUR, "deliver_policy": policy });
    let fields = json!({
        "filter_subject": subjects[0],
        "ack_policy": pick(rng, &["none", if removes { "explicit" } else { "all" }]),
        "headers_only": true,
    });
    add_some(rng, 3, &mut config, fields);
    let fields = json!({
        "max_ack_pending": rng.range(1, 3),
        "max_batch": 2,
        "max_expires": HOUR,
        "max_waiting": 1,
        "max_deliver": 100,
        "backoff": [HOUR, 2 * HOUR],
        "pause_until": FUTURE,
        "sample_freq": "50%",
    });
    add_some(rng, 8, &mut config, fields);
    if policy == "by_start_sequence" {
        config["opt_start_seq"] = rng.below(5).into();
    } else if policy.starts_with("last") {
        config["filter_subject"] = subjects[0].into();
    } else if config.get("filter_subject").is_none() && rng.chance(1, 5) {
        config["filter_subjects"] = json!(subjects);
    }
    config
}

/// A consumer that gets no messages, so it may have any option.
pub(super) fn unused_consumer(rng: &mut Rng, subjects: [&str; 2]) -> Value {
    let mut config = used_consumer(rng, subjects, false);
    if rng.chance(1, 2) {
        config["deliver_subject"] = pick(rng, &["push", "push", "push.other", "push.*"]).into();
        let fields = json!({ "deliver_group": "g", "idle_heartbeat": HOUR, "flow_control": true });
        add_some(rng, 3, &mut config, fields);
    }
    let fields = json!({
        "description": "text",
        "metadata": { "team": "shop" },
        "max_bytes": 1000,
        "inactive_threshold": pick(rng, &[HOUR, 2 * HOUR]),
        "num_replicas": 1,
        "replay_policy": "instant",
        "max_deliver": rng.range(1, 3),
        "sample_freq": pick(rng, &["100", "often"]),
    });
    add_some(rng, 8, &mut config, fields);
    if rng.chance(1, 8) {
        config["deliver_policy"] = "by_start_time".into();
        config["opt_start_time"] = pick(rng, &[PAST, FUTURE]).into();
    }
    config
}
