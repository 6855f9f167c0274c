//! The configuration of a JetStream consumer, and the options that it stands for.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_client::pull::{Acks, FILTERS_MAX, PullOptions, Start};
use atoll_cluster::subjects::{Pattern, check_subject};
use atoll_runtime::jetstream_code::JsCode;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::error::{ApiError, ApiResult, first_adjusted, first_broken};
use super::json::{NANOS_PER_MS, Stored, Unknown, is_default, limit, millis, parse_time};
use super::stream_config::ConsumerLimits;

const ACK_WAIT: u64 = 30_000 * NANOS_PER_MS;
const MAX_ACK_PENDING: i64 = 1000;
const MAX_WAITING: usize = 512;
/// Pull requests of one consumer on one node.
pub(super) const WAITING_MAX: usize = 10_000;
const INACTIVE_THRESHOLD: u64 = 5000 * NANOS_PER_MS;
/// Added to `inactive_threshold`, with a quarter of it: activity is recorded only at intervals, and
/// not at all during an election.
const INACTIVE_GRACE_MS: u64 = 15_000;
const HEARTBEAT_MIN: u64 = 100 * NANOS_PER_MS;

/// Durations are nanoseconds.
#[derive(Serialize, Deserialize, Clone, PartialEq, Default, Debug)]
#[serde(default)]
pub(super) struct ConsumerConfig {
    pub(super) name: String,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) durable_name: String,
    #[serde(skip_serializing_if = "is_default")]
    description: String,
    pub(super) deliver_policy: DeliverPolicy,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) opt_start_seq: u64,
    #[serde(skip_serializing_if = "is_default")]
    opt_start_time: Option<String>,
    pub(super) ack_policy: AckPolicy,
    #[serde(skip_serializing_if = "is_default")]
    ack_wait: u64,
    max_deliver: i64,
    #[serde(skip_serializing_if = "is_default")]
    backoff: Vec<u64>,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) filter_subject: String,
    #[serde(skip_serializing_if = "is_default")]
    filter_subjects: Vec<String>,
    replay_policy: ReplayPolicy,
    /// No samples are published. They would change no message and no delivery.
    #[serde(skip_serializing_if = "is_default")]
    sample_freq: String,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) max_waiting: usize,
    #[serde(skip_serializing_if = "is_default")]
    max_ack_pending: i64,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) idle_heartbeat: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) flow_control: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) headers_only: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) max_batch: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) max_expires: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) max_bytes: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) deliver_subject: String,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) deliver_group: String,
    #[serde(skip_serializing_if = "is_default")]
    inactive_threshold: u64,
    num_replicas: u32,
    /// It is on disk all the same.
    #[serde(skip_serializing_if = "is_default")]
    mem_storage: bool,
    #[serde(skip_serializing_if = "is_default")]
    metadata: BTreeMap<String, String>,
    /// Only in the request that creates a consumer.
    #[serde(skip_serializing)]
    pub(super) pause_until: Option<String>,
    #[serde(flatten, skip_serializing)]
    unknown: Unknown,
}

#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Default, Debug)]
#[serde(rename_all = "snake_case")]
pub(super) enum DeliverPolicy {
    #[default]
    #[serde(alias = "undefined")]
    All,
    Last,
    New,
    ByStartSequence,
    ByStartTime,
    LastPerSubject,
}

#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Default, Debug)]
#[serde(rename_all = "snake_case")]
pub(super) enum AckPolicy {
    #[default]
    None,
    All,
    Explicit,
}

#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Default, Debug)]
#[serde(rename_all = "snake_case")]
enum ReplayPolicy {
    #[default]
    Instant,
    Original,
}

impl ConsumerConfig {
    pub(super) fn is_push(&self) -> bool {
        !self.deliver_subject.is_empty()
    }

    /// Whether each of its receivers gets every message.
    pub(super) fn is_broadcast(&self) -> bool {
        self.is_push() && self.deliver_group.is_empty()
    }

    /// Whether a client made it for an ordered push subscription, which is never resumed after its
    /// end.
    pub(super) fn is_ordered(&self) -> bool {
        let is_once = self.ack_policy == AckPolicy::None && self.max_deliver == 1;
        self.durable_name.is_empty() && self.flow_control && is_once
    }

    pub(super) fn filters(&self) -> impl Iterator<Item = &String> {
        let single = Some(&self.filter_subject).filter(|it| !it.is_empty());
        single.into_iter().chain(&self.filter_subjects)
    }

    /// Checks a requested configuration and fills in the defaults.
    pub(super) fn normalize(&mut self, replicas: u32, limits: &ConsumerLimits) -> ApiResult<()> {
        self.unknown.refuse().map_err(ApiError::bad_request)?;
        self.check_delivery()?;
        self.check_filters()?;
        self.start()?;
        self.check_limits(limits)?;
        let percent = self.sample_freq.trim_suffix('%');
        let is_invalid = !self.sample_freq.is_empty() && percent.parse::<u32>().is_err();
        let not_percent = format!(
            "failed to parse consumer sampling configuration: {percent:.64} is no percentage"
        );
        let has_acks = self.ack_policy != AckPolicy::None;
        let is_long = limit(self.max_deliver).is_some_and(|it| it < self.backoff.len() as u64);
        let is_limited = !has_acks && self.max_ack_pending > 0 && self.is_push();
        let is_original = self.replay_policy == ReplayPolicy::Original;
        let too_many = format!("max_waiting above {WAITING_MAX} is not supported");
        first_broken(&[
            (is_invalid, JsCode::InvalidSampling, &not_percent),
            (is_original, JsCode::BadRequest, "replay_policy original is not supported"),
            (self.max_waiting > WAITING_MAX, JsCode::BadRequest, &too_many),
            (
                is_long,
                JsCode::MaxDeliverBackoff,
                "max deliver is required to be > length of backoff values",
            ),
            (
                is_limited,
                JsCode::PendingNeedsAck,
                "consumer requires ack policy for max ack pending",
            ),
            (
                self.num_replicas > replicas,
                JsCode::ConsumerReplicas,
                "consumer config replica count exceeds parent stream",
            ),
        ])?;
        if !self.is_push() && self.max_waiting == 0 {
            self.max_waiting = MAX_WAITING;
        }
        if let Some(first) = self.backoff.first() {
            self.ack_wait = *first;
        } else if has_acks && self.ack_wait == 0 {
            self.ack_wait = ACK_WAIT;
        }
        if self.inactive_threshold == 0 {
            self.inactive_threshold = limits.inactive_threshold;
        }
        // A push consumer without acknowledgements may not have this limit.
        if self.max_ack_pending == 0 && (has_acks || !self.is_push() || limits.max_ack_pending < 0)
        {
            self.max_ack_pending = limits.max_ack_pending;
        }
        if has_acks && self.max_ack_pending == 0 {
            self.max_ack_pending = MAX_ACK_PENDING;
        }
        if self.max_deliver <= 0 {
            self.max_deliver = -1;
        }
        if self.durable_name.is_empty() && self.inactive_threshold == 0 {
            self.inactive_threshold = INACTIVE_THRESHOLD;
        }
        Ok(())
    }

    /// Refuses a request that [`Self::normalize`] would change beyond the usual defaults.
    pub(super) fn check_unadjusted(&self, limits: &ConsumerLimits) -> ApiResult<()> {
        let has_default_wait = self.ack_wait == 0 && self.ack_policy != AckPolicy::None;
        let ack_wait = if has_default_wait { ACK_WAIT } else { self.ack_wait };
        first_adjusted(&[
            (self.max_deliver < -1, "max_deliver must be set to -1"),
            (
                self.backoff.first().is_some_and(|first| *first != ack_wait),
                "the first backoff must equal ack_wait",
            ),
            (
                self.max_ack_pending == 0 && limits.max_ack_pending > 0,
                "max_ack_pending must be set, since the stream has a limit for it",
            ),
            (
                self.inactive_threshold == 0 && limits.inactive_threshold > 0,
                "inactive_threshold must be set, since the stream has a limit for it",
            ),
        ])
    }

    /// Checks it against the limits of its stream.
    pub(super) fn check_limits(&self, limits: &ConsumerLimits) -> ApiResult<()> {
        let ConsumerLimits { inactive_threshold: idle, max_ack_pending: pending, .. } = *limits;
        let too_many = format!("consumer max ack pending exceeds system limit of {pending}");
        let too_long = format!(
            "consumer inactive threshold exceeds system limit of {:?}",
            Duration::from_nanos(idle)
        );
        first_broken(&[
            ((1..self.max_ack_pending).contains(&pending), JsCode::PendingAboveLimit, &too_many),
            ((1..self.inactive_threshold).contains(&idle), JsCode::InactiveAboveLimit, &too_long),
        ])
    }

    fn check_delivery(&self) -> ApiResult<()> {
        let (is_push, has_heartbeat) = (self.is_push(), self.idle_heartbeat > 0);
        let is_pattern = Pattern::new(&self.deliver_subject).is_ok();
        let is_subject = check_subject(&self.deliver_subject).is_ok();
        first_broken(&[
            (
                is_push && !is_pattern,
                JsCode::InvalidDeliverSubject,
                "invalid push consumer deliver subject",
            ),
            (
                is_push && !is_subject,
                JsCode::DeliverWildcards,
                "consumer deliver subject has wildcards",
            ),
            (
                is_push && self.max_waiting > 0,
                JsCode::PushMaxWaiting,
                "consumer in push mode can not set max waiting",
            ),
            (
                is_push && (1..HEARTBEAT_MIN).contains(&self.idle_heartbeat),
                JsCode::SmallHeartbeat,
                "consumer idle heartbeat needs to be >= 100ms",
            ),
            (
                !is_push && has_heartbeat,
                JsCode::HeartbeatNeedsPush,
                "consumer idle heartbeat requires a push based consumer",
            ),
            (
                !is_push && self.flow_control,
                JsCode::FlowControlNeedsPush,
                "consumer flow control requires a push based consumer",
            ),
            (
                self.flow_control && !has_heartbeat,
                JsCode::FlowControlNeedsHeartbeat,
                "consumer with flow control also needs heartbeats",
            ),
        ])
    }

    fn check_filters(&self) -> ApiResult<()> {
        let has_both = !self.filter_subject.is_empty() && !self.filter_subjects.is_empty();
        let both = "consumer cannot have both FilterSubject and FilterSubjects specified";
        let has_empty = self.filter_subjects.iter().any(String::is_empty);
        let too_many = format!("over {FILTERS_MAX} filter_subjects are not supported");
        first_broken(&[
            (has_both, JsCode::DuplicateFilters, both),
            (has_empty, JsCode::EmptyFilter, "consumer filter in FilterSubjects cannot be empty"),
            (self.filter_subjects.len() > FILTERS_MAX, JsCode::BadRequest, &too_many),
        ])?;
        let mut earlier: Vec<Pattern> = Vec::new();
        for filter in self.filters() {
            let it =
                Pattern::new(filter).map_err(|_| ApiError::invalid_stream("invalid subject"))?;
            if earlier.iter().any(|other| other.covers(&it) || it.covers(other)) {
                return Err(ApiError::new(
                    JsCode::FiltersOverlap,
                    "consumer subject filters cannot overlap",
                ));
            }
            earlier.push(it);
        }
        Ok(())
    }

    /// Returns where the consumer begins.
    pub(super) fn start(&self) -> ApiResult<Start> {
        let time = self.opt_start_time.as_deref().map(parse_time);
        let time =
            time.map(|it| it.ok_or_else(|| ApiError::new(JsCode::InvalidJson, "invalid JSON")));
        let (time, offset) = (time.transpose()?, Some(self.opt_start_seq).filter(|it| *it > 0));
        let has_filter = self.filters().next().is_some();
        let (policy, start) = match self.deliver_policy {
            DeliverPolicy::All => ("all", Ok(Start::Offset(1))),
            DeliverPolicy::Last => ("last", Ok(Start::Last)),
            DeliverPolicy::New => ("new", Ok(Start::New)),
            DeliverPolicy::ByStartSequence => {
                ("by start sequence", offset.map(Start::Offset).ok_or("start sequence"))
            }
            DeliverPolicy::ByStartTime => {
                ("by start time", time.map(Start::Time).ok_or("start time"))
            }
            DeliverPolicy::LastPerSubject => {
                let start = has_filter.then_some(Start::LastPerSubject);
                ("last per subject", start.ok_or("filter subject"))
            }
        };
        let (option, state) = match start {
            Err(missing) => (missing, "not"),
            _ if offset.is_some() && self.deliver_policy != DeliverPolicy::ByStartSequence => {
                ("start sequence", "also")
            }
            _ if time.is_some() && self.deliver_policy != DeliverPolicy::ByStartTime => {
                ("start time", "also")
            }
            Ok(start) => return Ok(start),
        };
        let text = format!(
            "consumer delivery policy is deliver {policy}, but optional {option} is {state} set"
        );
        Err(ApiError::new(JsCode::InvalidPolicy, text))
    }

    /// Checks that it may replace `old`.
    pub(super) fn check_update(&self, old: &Self) -> ApiResult<()> {
        let time = |it: &Self| it.opt_start_time.as_deref().map(parse_time);
        let rule = |is_broken, text| (is_broken, JsCode::ConsumerCreateFailed, text);
        first_broken(&[
            rule(self.deliver_policy != old.deliver_policy, "deliver policy can not be updated"),
            rule(self.opt_start_seq != old.opt_start_seq, "start sequence can not be updated"),
            rule(time(self) != time(old), "start time can not be updated"),
            rule(self.ack_policy != old.ack_policy, "ack policy can not be updated"),
            rule(self.idle_heartbeat != old.idle_heartbeat, "heart beats can not be updated"),
            rule(self.flow_control != old.flow_control, "flow control can not be updated"),
            rule(self.is_push() && !old.is_push(), "can not update pull consumer to push based"),
            rule(!self.is_push() && old.is_push(), "can not update push consumer to pull based"),
            rule(self.max_waiting != old.max_waiting, "max waiting can not be updated"),
        ])
    }

    /// Returns the options in the shard. `created` is milliseconds since 1970.
    pub(super) fn options(&self, created: u64) -> PullOptions {
        let bytes = |text: &String| Bytes::copy_from_slice(text.as_bytes());
        let waits = if self.backoff.is_empty() { &[self.ack_wait][..] } else { &self.backoff };
        PullOptions {
            filters: self.filters().map(bytes).collect(),
            acks: match self.ack_policy {
                AckPolicy::None => Acks::None,
                AckPolicy::All => Acks::All,
                AckPolicy::Explicit => Acks::Explicit,
            },
            wait_ms: waits.iter().map(|it| millis(*it).max(1)).collect(),
            deliveries_max: limit(self.max_deliver).unwrap_or(0),
            pending_max: limit(self.max_ack_pending)
                .filter(|_| self.ack_policy != AckPolicy::None)
                .unwrap_or(0),
            idle_ms: match self.inactive_threshold {
                0 => 0,
                nanos => millis(nanos) / 4 * 5 + INACTIVE_GRACE_MS,
            },
            target: bytes(&self.deliver_subject),
            metadata: Stored { created, config: self.clone() }.encode(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::json::parse;
    use super::*;

    #[test]
    fn stored_configuration_keeps_its_bytes() {
        const STORED: &str = concat!(
            r#"{"created":7,"config":{"name":"c","deliver_policy":"all","ack_policy":"all","#,
            r#""ack_wait":30000000000,"max_deliver":-1,"replay_policy":"instant","#,
            r#""max_waiting":512,"max_ack_pending":1000,"inactive_threshold":5000000000,"#,
            r#""num_replicas":0}}"#
        );
        let mut config: ConsumerConfig = parse(br#"{"name":"c","ack_policy":"all"}"#).unwrap();
        config.normalize(1, &ConsumerLimits::default()).unwrap();
        assert_eq!(config.options(7).metadata, STORED);
        assert_eq!(Stored::<ConsumerConfig>::decode(STORED.as_bytes()).unwrap().config, config);
    }

    #[test]
    fn fuzz_consumer_config() {
        let sample = r#"{"ack_policy": "explicit", "deliver_policy": "by_start_time", "ack_wait": 1,
                "opt_start_time": "2030-01-02T03:04:05.6Z", "max_deliver": 3, "backoff": [1, 2],
                "filter_subject": "a.*", "inactive_threshold": 1, "max_ack_pending": 1}"#;
        atoll_fuzz::check_from([sample], |bytes| {
            let mut config: ConsumerConfig = super::super::json::parse(&bytes)?;
            config
                .normalize(3, &ConsumerLimits::default())
                .and_then(|()| config.start())
                .map(|_| config.options(1))
        });
    }
}
