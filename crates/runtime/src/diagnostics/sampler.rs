//! Chooses the requests that count for the hot keys.

use std::time::{Duration, Instant};

use atoll_base::Rng;

/// On average, one in so many requests is a sample of weight 1.
pub(super) const SAMPLE_EVERY: u64 = 16;
/// After so many samples in an interval, samples are rarer and weigh more.
const LIGHT_SAMPLES_MAX: u32 = 128;
const HEAVY_WEIGHT: u64 = 8;
const INTERVAL: Duration = Duration::from_secs(30);

/// Samples the requests of one connection.
pub(super) struct Sampler {
    rng: Rng,
    /// The requests before the next sample, and its weight.
    until_sample: u64,
    weight: u64,
    samples: u32,
    interval_end: Instant,
}

impl Sampler {
    pub(super) fn new(seed: u64, now: Instant) -> Self {
        let mut rng = Rng::new(seed);
        let until_sample = distance(&mut rng, SAMPLE_EVERY);
        Self { rng, until_sample, weight: 1, samples: 0, interval_end: now + INTERVAL }
    }

    pub(super) fn fork(&mut self, now: Instant) -> Self {
        Self::new(self.rng.next_u64(), now)
    }

    /// Takes a request, and returns its weight if it is a sample.
    #[inline]
    pub(super) fn next(&mut self, now: Instant) -> Option<u64> {
        if self.until_sample > 0 {
            self.until_sample -= 1;
            return None;
        }
        if now >= self.interval_end {
            (self.samples, self.interval_end) = (0, now + INTERVAL);
        }
        self.samples += 1;
        let weight = if self.samples < LIGHT_SAMPLES_MAX { 1 } else { HEAVY_WEIGHT };
        // A fixed distance would always hit the same step of a loop.
        self.until_sample = distance(&mut self.rng, SAMPLE_EVERY * weight);
        Some(std::mem::replace(&mut self.weight, weight))
    }
}

/// The requests that are skipped, if each one is a sample with a chance of one in `every`.
fn distance(rng: &mut Rng, every: u64) -> u64 {
    let uniform = (rng.next_u64() >> 11) as f64 / (1_u64 << 53) as f64;
    ((1.0 - uniform).ln() / (1.0 - 1.0 / every as f64).ln()) as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_connection_has_fewer_samples_of_the_same_total_weight() {
        let start = Instant::now();
        for (pause_ms, expected) in [(100, 18_000..22_000), (1, 3000..4500)] {
            let mut sampler = Sampler::new(1, start);
            let at = |number: u64| start + Duration::from_millis(number * pause_ms);
            let weights = Vec::from_iter((0..320_000).filter_map(|it| sampler.next(at(it))));
            assert!(expected.contains(&weights.len()), "{}", weights.len());
            assert!((18_000..22_000).contains(&weights.iter().sum::<u64>()));
        }
    }
}
