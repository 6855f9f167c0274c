//! The metrics of a cache. A hit reaches no server, so only the client can report it.

use std::fmt;

/// Counters of a cache since it was started.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct CacheStats {
    /// The name of its keyspace.
    pub keyspace: String,
    /// Gets served from memory.
    pub hits: u64,
    /// Gets that read their key from the cluster.
    pub misses: u64,
    /// Entries removed because they changed or their watch ended.
    pub invalidated: u64,
    /// Entries removed for lack of memory.
    pub evicted: u64,
    /// Memory that the entries take.
    pub bytes: u64,
}

impl CacheStats {
    /// The share of gets served from memory, 0 to 1.
    #[must_use]
    pub fn hit_rate(&self) -> f64 {
        self.hits as f64 / (self.hits + self.misses).max(1) as f64
    }

    /// The metrics of caches of different keyspaces in Prometheus' text format, for the
    /// application's own `/metrics`.
    #[must_use]
    pub fn prometheus(caches: &[Self]) -> String {
        let family = |name: &str, kind: &str, value: fn(&Self) -> u64| {
            let sample =
                |it: &Self| format!("{name}{{keyspace=\"{}\"}} {}\n", it.keyspace, value(it));
            format!("# TYPE {name} {kind}\n{}", caches.iter().map(sample).collect::<String>())
        };
        [
            family("atoll_cache_hits_total", "counter", |it| it.hits),
            family("atoll_cache_misses_total", "counter", |it| it.misses),
            family("atoll_cache_invalidations_total", "counter", |it| it.invalidated),
            family("atoll_cache_evictions_total", "counter", |it| it.evicted),
            family("atoll_cache_bytes", "gauge", |it| it.bytes),
        ]
        .concat()
    }
}

impl fmt::Display for CacheStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (percent, gets) = (self.hit_rate() * 100.0, self.hits + self.misses);
        write!(f, "{percent:.1} % of {gets} gets from memory, {} invalidated, ", self.invalidated)?;
        write!(f, "{} evicted, {:.1} MiB", self.evicted, self.bytes as f64 / f64::from(1 << 20))
    }
}
