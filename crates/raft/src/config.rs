//! The configuration of a Raft core.

use std::time::Duration;

use atoll_base::NodeId;

/// Settings of one core. [`Config::new`] has the defaults.
#[derive(Clone, Debug)]
pub struct Config {
    /// This replica's node.
    pub id: NodeId,
    /// The minimum election timeout; the actual one is random in `min..2 * min` (thesis 3.4). Also
    /// the timeout of check-quorum (6.2) and of a leadership transfer (3.10).
    pub election_timeout_min: Duration,
    /// Time between heartbeats of a leader; at most a third of `election_timeout_min`.
    pub heartbeat_interval: Duration,
    /// The maximum bytes of entries per append. A larger entry is sent alone.
    pub append_bytes_max: usize,
    /// Append messages in flight to one follower (thesis 10.2); at least 1.
    pub inflight_messages_max: usize,
    /// Bytes of appends in flight to one follower (the message that reaches it is still sent).
    pub inflight_bytes_max: usize,
    /// Bytes proposed and not committed; proposals beyond are refused.
    pub uncommitted_bytes_max: usize,
    /// Bytes of recent entries cached for appends. Entries that every follower has may use a
    /// quarter of it.
    pub tail_bytes_max: usize,
    /// Serve reads under a leader lease instead of a heartbeat round (thesis 6.4.1). Trusts that
    /// clocks drift apart by less than `lease_margin` within `election_timeout_min`. Must be the
    /// same for all members.
    pub lease_reads: bool,
    /// How much shorter a lease is than `election_timeout_min`: the tolerated clock drift.
    pub lease_margin: Duration,
    /// Stop the heartbeats and election timers of an idle group. The driver must then supply
    /// [`Input::PeerLiveness`](crate::Input::PeerLiveness), and reject
    /// [`Body::Quiesce`](crate::Body::Quiesce) from nodes whose failure it would not detect.
    pub quiesce: bool,
    /// Run as a primary-backup group: an [`InSyncRecord`](crate::InSyncRecord) names the leader and
    /// the replicas that commit. Must be the same for all members.
    pub primary_backup: bool,
    /// Seeds the election jitter and read contexts. Must differ between replicas and between
    /// restarts.
    pub seed: u64,
    /// A bug to inject, to prove that the tests catch it.
    #[cfg(feature = "injected-bugs")]
    pub bug: Option<crate::injected_bug::InjectedBug>,
}

/// An invalid setting.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("raft settings rejected: {name} is {value}, {rule}")]
pub struct ConfigError {
    /// The setting.
    pub name: &'static str,
    /// Its value.
    pub value: String,
    /// The rule that it violates.
    pub rule: &'static str,
}

impl Config {
    /// Settings for a local network: elections after 1 to 2 s, heartbeats every 200 ms.
    #[must_use]
    pub fn new(id: NodeId, seed: u64) -> Self {
        Self {
            id,
            election_timeout_min: Duration::from_millis(1_000),
            heartbeat_interval: Duration::from_millis(200),
            append_bytes_max: 512 << 10,
            inflight_messages_max: 64,
            inflight_bytes_max: 8 << 20,
            uncommitted_bytes_max: 64 << 20,
            tail_bytes_max: 16 << 20,
            lease_reads: false,
            lease_margin: Duration::from_millis(200),
            quiesce: false,
            primary_backup: false,
            seed,
            #[cfg(feature = "injected-bugs")]
            bug: None,
        }
    }

    /// Validates the settings.
    ///
    /// # Errors
    /// [`ConfigError`] for the first invalid setting.
    pub fn check(&self) -> Result<(), ConfigError> {
        let refuse = |name, value: String, rule| Err(ConfigError { name, value, rule });
        if self.id.0 == 0 {
            return refuse("id", self.id.to_string(), "must not be 0");
        }
        if self.heartbeat_interval.is_zero() {
            return refuse("heartbeat_interval", "0".into(), "must not be 0");
        }
        if self.heartbeat_interval * 3 > self.election_timeout_min {
            let value = format!("{:?}", self.heartbeat_interval);
            return refuse("heartbeat_interval", value, "must fit 3 times in the election timeout");
        }
        if self.inflight_messages_max == 0 {
            return refuse("inflight_messages_max", "0".into(), "must not be 0");
        }
        if self.append_bytes_max == 0 {
            return refuse("append_bytes_max", "0".into(), "must not be 0");
        }
        if self.lease_reads && self.lease_margin >= self.election_timeout_min {
            let value = format!("{:?}", self.lease_margin);
            return refuse("lease_margin", value, "must be below the election timeout");
        }
        Ok(())
    }
}

/// Whether the named bug is injected. Constant `false` without the feature `injected-bugs`.
#[cfg(feature = "injected-bugs")]
macro_rules! injected_bug {
    ($config:expr, $bug:ident) => {
        $config.bug == Some($crate::injected_bug::InjectedBug::$bug)
    };
}
/// Whether the named bug is injected. Constant `false` without the feature `injected-bugs`.
#[cfg(not(feature = "injected-bugs"))]
macro_rules! injected_bug {
    ($config:expr, $bug:ident) => {
        false
    };
}
pub(crate) use injected_bug;
