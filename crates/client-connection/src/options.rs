//! Settings of a client.

use std::time::Duration;

use atoll_cluster::retry::RetryPolicy;

/// Settings of a client. All have defaults; every queue and wait is bounded by one of them.
#[derive(Clone, Debug)]
pub struct Options {
    /// The default timeout of a call, including retries.
    pub timeout: Duration,
    /// How long a connection attempt may take.
    pub connect_timeout: Duration,
    /// Connections per node, 1 to 4. One carries several hundred thousand small calls a second and
    /// batches best; more spread the work over threads.
    pub connections_per_node: usize,
    /// Maximum calls in flight per connection; further calls wait.
    pub in_flight_max: usize,
    /// Maximum waiting lock requests per connection, in addition to `in_flight_max`.
    pub waiting_max: usize,
    /// Event buffer size per watch, in bytes. On overflow the watch restarts without losing events.
    pub watch_bytes_max: usize,
    /// Maximum size of a message, in bytes.
    pub message_bytes_max: usize,
    /// The backoff between retries.
    pub retry: RetryPolicy,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            timeout: Duration::from_secs(10),
            connect_timeout: Duration::from_secs(2),
            connections_per_node: 1,
            in_flight_max: 4096,
            waiting_max: 16_384,
            watch_bytes_max: 4 << 20,
            message_bytes_max: 16 << 20,
            retry: RetryPolicy::default(),
        }
    }
}
