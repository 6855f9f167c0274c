//! The configuration of a JetStream stream, and the options that it stands for.

use std::collections::{BTreeMap, BTreeSet};

use atoll_base::Failure;
use atoll_client::StreamOptions;
use atoll_client::pull::{Described, Extras, Keep, PullOp};
use atoll_cluster::subjects::Pattern;
use atoll_runtime::jetstream_code::JsCode;
use serde::{Deserialize, Serialize};

use super::error::{ApiError, ApiResult, first_adjusted, first_broken};
use super::json::{NANOS_PER_MS, Stored, Unknown, is_default, limit, millis};

const DUPLICATE_WINDOW: u64 = 120_000 * NANOS_PER_MS;
const SECOND: u64 = 1000 * NANOS_PER_MS;
const MAX_AGE_MIN: u64 = 100 * NANOS_PER_MS;

/// Durations are nanoseconds. A limit of -1 is none.
#[derive(Serialize, Deserialize, Clone, PartialEq, Default, Debug)]
#[serde(default)]
pub(super) struct StreamConfig {
    name: String,
    #[serde(skip_serializing_if = "is_default")]
    description: String,
    /// Not stored with the rest: the catalog has them.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) subjects: Vec<String>,
    pub(super) retention: Retention,
    max_consumers: i64,
    max_msgs: i64,
    max_bytes: i64,
    max_age: u64,
    max_msgs_per_subject: i64,
    max_msg_size: i64,
    discard: Discard,
    #[serde(skip_serializing_if = "is_default")]
    discard_new_per_subject: bool,
    storage: Storage,
    num_replicas: u32,
    #[serde(skip_serializing_if = "is_default")]
    no_ack: bool,
    duplicate_window: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) compression: Compression,
    /// `nats bench` sets these two for every stream. The batches themselves are refused.
    #[serde(skip_serializing_if = "is_default")]
    allow_atomic: bool,
    #[serde(skip_serializing_if = "is_default")]
    allow_batched: bool,
    /// It takes effect only when the stream is created.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) first_seq: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) consumer_limits: ConsumerLimits,
    pub(super) allow_direct: bool,
    pub(super) deny_delete: bool,
    pub(super) deny_purge: bool,
    allow_rollup_hdrs: bool,
    /// nats-py sets it on every bucket. So only the first message with a TTL sets
    /// [`Extras::allows_ttl`], which older nodes and programs can't read.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) allow_msg_ttl: bool,
    #[serde(skip_serializing_if = "is_default")]
    subject_delete_marker_ttl: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) sealed: bool,
    #[serde(skip_serializing_if = "is_default")]
    metadata: BTreeMap<String, String>,
    #[serde(flatten, skip_serializing)]
    unknown: Unknown,
}

#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Default, Debug)]
#[serde(rename_all = "lowercase")]
pub(super) enum Retention {
    #[default]
    Limits,
    WorkQueue,
    Interest,
}

#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Default, Debug)]
#[serde(rename_all = "lowercase")]
enum Discard {
    #[default]
    Old,
    New,
}

/// Both are on disk.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Default, Debug)]
#[serde(rename_all = "lowercase")]
enum Storage {
    #[default]
    File,
    Memory,
}

/// The engine compresses in its own way in both cases.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Default, Debug)]
#[serde(rename_all = "lowercase")]
pub(super) enum Compression {
    #[default]
    #[serde(alias = "", alias = "default")]
    None,
    S2,
}

/// The defaults and upper limits of two options of the stream's consumers; 0 is none.
#[derive(Serialize, Deserialize, Clone, PartialEq, Default, Debug)]
#[serde(default)]
pub(super) struct ConsumerLimits {
    #[serde(skip_serializing_if = "is_default")]
    pub(super) inactive_threshold: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) max_ack_pending: i64,
    #[serde(flatten, skip_serializing)]
    unknown: Unknown,
}

impl StreamConfig {
    /// Returns the stored configuration, or one that describes a stream of Atoll's own API.
    pub(super) fn of(name: &str, stream: &Described) -> Result<Stored<Self>, Failure> {
        let options = &stream.options;
        let mut stored = match &stream.extras {
            Some(extras) => Stored::<Self>::decode(&extras.metadata)?,
            None => {
                let mut config = Self { name: name.to_owned(), ..Self::default() };
                if options.retention == atoll_client::Retention::Work {
                    // The stream keeps messages without consumers, as a work queue does.
                    (config.retention, config.discard) = (Retention::WorkQueue, Discard::New);
                }
                config.set_defaults();
                Stored { created: 0, config }
            }
        };
        // Atoll's own API can change these three.
        let signed = |it| i64::try_from(it).ok().filter(|it| *it < i64::MAX).unwrap_or(-1);
        let (config, age_ms) = (&mut stored.config, options.max_age_ms.unwrap_or(0));
        config.max_msgs = options.max_messages.map_or(-1, signed);
        config.max_bytes = signed(options.max_bytes);
        if millis(config.max_age) != age_ms {
            config.max_age = age_ms.saturating_mul(NANOS_PER_MS);
            if (1..config.duplicate_window).contains(&config.max_age) {
                // Otherwise an update that returns this configuration would be refused.
                config.duplicate_window = config.max_age;
            }
        }
        Ok(stored)
    }

    /// Checks a requested configuration and fills in the defaults. Returns its patterns.
    pub(super) fn normalize(&mut self, name: &str, replicas: u32) -> ApiResult<Vec<Pattern>> {
        if self.name != name {
            return Err(ApiError::other_stream());
        }
        if self.unknown.take_pedantic() {
            self.check_unadjusted()?;
        }
        self.unknown.refuse().map_err(ApiError::invalid_stream)?;
        self.consumer_limits.unknown.refuse().map_err(ApiError::invalid_stream)?;
        self.set_defaults();
        if self.subjects.is_empty() {
            self.subjects.push(name.to_owned());
        }
        let invalid = |is_broken, text| (is_broken, JsCode::InvalidStream, text);
        let too_many = format!("replicas > {replicas} not supported: the keyspace has no more");
        first_broken(&[
            (
                name.contains(['/', '\\']),
                JsCode::StreamNameHasPath,
                "Stream name can not contain path separators",
            ),
            (self.num_replicas > replicas, JsCode::StreamReplicas, &too_many),
            invalid((1..MAX_AGE_MIN).contains(&self.max_age), "max age needs to be >= 100ms"),
            invalid(
                (1..self.duplicate_window).contains(&self.max_age),
                "duplicates window can not be larger then max age",
            ),
            invalid(
                self.discard_new_per_subject && self.discard != Discard::New,
                "discard new per subject requires discard new policy to be set",
            ),
            invalid(
                self.discard_new_per_subject && self.max_msgs_per_subject < 0,
                "discard new per subject requires max msgs per subject > 0",
            ),
            invalid(
                (1..SECOND).contains(&self.subject_delete_marker_ttl),
                "subject delete marker TTL must be at least 1 second",
            ),
            invalid(
                self.allow_rollup_hdrs && self.deny_purge,
                "roll-ups require the purge permission",
            ),
            invalid(
                BTreeSet::from_iter(&self.subjects).len() < self.subjects.len(),
                "duplicate subjects detected",
            ),
        ])?;
        let patterns = self.subjects.iter().map(|it| Pattern::new(it));
        patterns.collect::<Result<_, _>>().map_err(|_| ApiError::invalid_stream("invalid subject"))
    }

    /// Refuses a request that [`Self::set_defaults`] would change beyond the usual defaults.
    fn check_unadjusted(&self) -> ApiResult<()> {
        let limits = [
            self.max_consumers,
            self.max_msgs,
            self.max_bytes,
            self.max_msgs_per_subject,
            self.max_msg_size,
        ];
        first_adjusted(&[
            (limits.iter().any(|it| *it < -1), "a limit that is not used must be set to -1"),
            (
                self.duplicate_window == 0 && (1..DUPLICATE_WINDOW).contains(&self.max_age),
                "duplicate_window must be set, since its default is above max_age",
            ),
        ])
    }

    fn set_defaults(&mut self) {
        for it in [
            &mut self.max_consumers,
            &mut self.max_msgs,
            &mut self.max_bytes,
            &mut self.max_msgs_per_subject,
            &mut self.max_msg_size,
        ] {
            if !(1..i64::MAX).contains(it) {
                *it = -1;
            }
        }
        self.num_replicas = self.num_replicas.max(1);
        if self.subject_delete_marker_ttl > 0 {
            (self.allow_msg_ttl, self.allow_rollup_hdrs, self.deny_purge) = (true, true, false);
        }
        if self.sealed {
            (self.max_age, self.discard) = (0, Discard::New);
            (self.deny_delete, self.deny_purge, self.allow_rollup_hdrs) = (true, true, false);
        }
        if self.duplicate_window == 0 {
            let is_shorter = (1..DUPLICATE_WINDOW).contains(&self.max_age);
            self.duplicate_window = if is_shorter { self.max_age } else { DUPLICATE_WINDOW };
        }
    }

    /// Checks that it may replace `old`, the configuration of a stream with these extras.
    pub(super) fn check_update(&self, old: &Self, extras: &Extras) -> ApiResult<()> {
        let is_queue = |it: &Self| it.retention == Retention::WorkQueue;
        let changes = [
            (self.storage != old.storage, "change storage type"),
            (is_queue(self) != is_queue(old), "change retention policy to/from workqueue"),
            (old.sealed && !self.sealed, "unseal a sealed stream"),
            (old.deny_delete && !self.deny_delete, "cancel deny message deletes"),
            (old.deny_purge && !self.deny_purge, "cancel deny purge"),
        ];
        if old.allow_msg_ttl && !self.allow_msg_ttl && extras.allows_ttl {
            return Err(ApiError::invalid_stream("message TTL status can not be disabled"));
        }
        let Some((_, what)) = changes.iter().find(|(is_made, _)| *is_made) else { return Ok(()) };
        Err(ApiError::invalid_stream(format!("stream configuration update can not {what}")))
    }

    /// Returns the command that creates the stream.
    pub(super) fn create(&self, now_ms: u64) -> PullOp {
        let (options, extras) = self.options(now_ms);
        match self.first_seq {
            0 | 1 => PullOp::Configure { options, extras, creates: true },
            first => PullOp::CreateAt { options, extras, first },
        }
    }

    /// Returns the command that updates the stream.
    pub(super) fn update(&self, created_ms: u64) -> PullOp {
        let (options, extras) = self.options(created_ms);
        PullOp::Configure { options, extras, creates: false }
    }

    fn options(&self, created: u64) -> (StreamOptions, Extras) {
        let options = StreamOptions {
            max_age_ms: Some(millis(self.max_age)).filter(|it| *it > 0),
            max_bytes: limit(self.max_bytes).unwrap_or(i64::MAX.unsigned_abs()),
            max_messages: limit(self.max_msgs),
            ..StreamOptions::default()
        };
        let config = Self { subjects: Vec::new(), ..self.clone() };
        let extras = Extras {
            keep: match self.retention {
                Retention::Limits => Keep::Limits,
                Retention::WorkQueue => Keep::UntilAcked,
                Retention::Interest => Keep::WhileWanted,
            },
            discard_new: self.discard == Discard::New,
            per_subject_max: limit(self.max_msgs_per_subject).unwrap_or(0),
            discard_new_per_subject: self.discard_new_per_subject,
            dedup_ms: millis(self.duplicate_window),
            message_bytes_max: limit(self.max_msg_size).unwrap_or(0),
            consumers_max: limit(self.max_consumers).unwrap_or(0),
            allows_rollup: self.allow_rollup_hdrs,
            allows_ttl: self.subject_delete_marker_ttl > 0,
            marker_ttl_seconds: self.subject_delete_marker_ttl / SECOND,
            is_sealed: self.sealed,
            metadata: Stored { created, config }.encode(),
        };
        (options, extras)
    }
}

#[cfg(test)]
mod tests {
    use super::super::json::parse;
    use super::*;

    #[test]
    fn stored_configuration_keeps_its_bytes() {
        const STORED: &str = concat!(
            r#"{"created":7,"config":{"name":"S","retention":"workqueue","max_consumers":-1,"#,
            r#""max_msgs":3,"max_bytes":-1,"max_age":0,"max_msgs_per_subject":-1,"#,
            r#""max_msg_size":-1,"discard":"old","storage":"file","num_replicas":1,"#,
            r#""duplicate_window":120000000000,"allow_direct":false,"deny_delete":false,"#,
            r#""deny_purge":false,"allow_rollup_hdrs":false}}"#
        );
        let request = br#"{"name":"S","retention":"workqueue","max_msgs":3,"sealed":false}"#;
        let mut config: StreamConfig = parse(request).unwrap();
        config.normalize("S", 1).unwrap();
        assert_eq!(config.options(7).1.metadata, STORED);
        config.subjects.clear();
        assert_eq!(Stored::<StreamConfig>::decode(STORED.as_bytes()).unwrap().config, config);
    }

    #[test]
    fn shard_sees_denied_removals_in_the_options_and_not_in_texts() {
        for (request, denies) in [
            (r#"{"deny_delete":true}"#, (true, false)),
            (r#"{"deny_purge": true}"#, (false, true)),
            (r#"{"description":"\"deny_purge\":true"}"#, (false, false)),
            (r#"{"metadata":{"deny_delete":"true"}}"#, (false, false)),
        ] {
            let (_, extras) = parse::<StreamConfig>(request.as_bytes()).unwrap().options(0);
            assert_eq!((extras.denies_delete(), extras.denies_purge()), denies, "{request}");
        }
    }

    #[test]
    fn fuzz_stream_config() {
        let sample = r#"{"name": "S", "subjects": ["a.*", "b.>"], "retention": "workqueue",
                "max_msgs": 1, "max_bytes": 1, "max_age": 1000000000, "duplicate_window": 1000000}"#;
        atoll_fuzz::check_from([sample], |bytes| {
            let mut config: StreamConfig = super::super::json::parse(&bytes)?;
            config.normalize("S", 3).map(|_| config.create(1))
        });
    }
}
