//! One node's part of a keyspace's rate quota: a token bucket, whose rate follows the demand at the
//! other nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_base::{NodeId, Time, injected_bug};

/// Tokens are counted in billionths, so that a rate times nanoseconds is exact.
const TOKEN: i128 = 1_000_000_000;
/// An idle bucket saves the tokens of this time, and at least one.
const BURST: Duration = Duration::from_millis(250);
/// A large batch, or commits that can't be refused, use up at most this much of the future.
const DEBT_MAX: Duration = Duration::from_secs(10);
/// Higher limits are never reached, and would overflow.
const LIMIT_MAX: u64 = 1 << 40;

#[derive(Debug)]
pub(super) struct RateLimit {
    pub(super) limit: u64,
    /// The tokens that this node gets per second.
    share: i128,
    tokens: i128,
    /// A second bucket with a tenth of the rate, for deletes that find the first one empty.
    spare: i128,
    filled_at: Time,
    /// The requests since `counted_from`, refused ones too.
    arrived: u64,
    counted_from: Time,
    /// The count and the start of each of the two rounds before, the older one first.
    earlier: [(u64, Time); 2],
    /// The requests per second in the last reports of all other nodes.
    other_rate: u64,
    /// The recent rates of the other nodes. They fall by at most half per round, so that nodes
    /// whose load comes in pulses do not each take the whole rate.
    demands: BTreeMap<NodeId, u64>,
}

impl RateLimit {
    /// Starts with an equal share among `nodes`.
    pub(super) fn new(limit: u64, nodes: usize, now: Time) -> Self {
        Self {
            limit,
            share: tokens(limit) / nodes.max(1) as i128,
            tokens: TOKEN,
            spare: TOKEN,
            filled_at: now,
            arrived: 0,
            counted_from: now,
            earlier: [(0, now); 2],
            other_rate: 0,
            demands: BTreeMap::new(),
        }
    }

    /// Counts arriving requests, and returns whether there is a token.
    pub(super) fn on_arrival(&mut self, requests: u64, now: Time) -> bool {
        self.arrived = self.arrived.saturating_add(requests);
        let gained = self.tokens_in(now.since(self.filled_at).min(DEBT_MAX * 2));
        self.tokens = (self.tokens + gained).min(self.tokens_in(BURST).max(TOKEN));
        self.spare = (self.spare + gained / 10).min(self.tokens_in(BURST).max(TOKEN));
        self.filled_at = self.filled_at.max(now);
        self.tokens > 0
    }

    /// Takes tokens from the bucket that only deletes use, if it has any.
    pub(super) fn take_spare(&mut self, requests: u64) -> bool {
        let has_token = self.spare > 0;
        if has_token {
            let debt_max = (self.tokens_in(DEBT_MAX) / 10).max(TOKEN);
            self.spare = (self.spare - tokens(requests)).max(-debt_max);
        }
        has_token
    }

    pub(super) fn charge(&mut self, requests: u64) {
        let debt_max = self.tokens_in(DEBT_MAX).max(TOKEN);
        self.tokens = (self.tokens - tokens(requests)).max(-debt_max);
    }

    /// The requests per second that arrive at all nodes, for a refusal.
    ///
    /// This node's are counted over at least a second. A shorter burst that has emptied the bucket
    /// is only known to be over the limit.
    pub(super) fn total_rate(&self, now: Time) -> u64 {
        let [(older, from), (newer, _)] = self.earlier;
        let arrived = self.arrived.saturating_add(older).saturating_add(newer);
        let own = per_second(arrived, now.since(from).max(Duration::from_secs(1)));
        self.other_rate.saturating_add(own).max(self.limit.saturating_add(1))
    }

    /// Returns the rate at this node since the last call.
    pub(super) fn measure(&mut self, now: Time) -> u64 {
        let rate = per_second(self.arrived, now.since(self.counted_from));
        self.earlier = [self.earlier[1], (self.arrived, self.counted_from)];
        (self.arrived, self.counted_from) = (0, now);
        rate
    }

    /// Takes the rates of the other nodes that have responded, of `nodes` in all (QUOTA-2).
    pub(super) fn on_rates(&mut self, rates: &[(NodeId, u64)], nodes: usize) {
        self.other_rate = rates.iter().fold(0, |sum, (_, rate)| sum.saturating_add(*rate));
        self.demands.values_mut().for_each(|demand| *demand /= 2);
        for (node, rate) in rates {
            let demand = self.demands.entry(*node).or_default();
            *demand = self.limit.min(*rate).max(*demand);
        }
        self.demands.retain(|_, demand| *demand > 0 && !injected_bug!(DemandOfOthersIgnored));
        let mut demands: Vec<_> = self.demands.values().copied().map(tokens).collect();
        demands.sort_unstable();
        let (mut left, mut takers) = (tokens(self.limit), demands.len() as i128 + 1);
        for demand in demands {
            left -= demand.min(left / takers);
            takers -= 1;
        }
        // The majority may use the whole rate without hearing of this node.
        let is_cut_off = 2 * (rates.len() + 1) <= nodes;
        self.share = if is_cut_off { tokens(self.limit) / nodes as i128 } else { left };
    }

    fn tokens_in(&self, time: Duration) -> i128 {
        self.share * time.as_nanos() as i128 / TOKEN
    }
}

fn per_second(requests: u64, time: Duration) -> u64 {
    let rate = (u128::from(requests) * 1_000_000).div_ceil(time.as_micros().max(1));
    u64::try_from(rate).unwrap_or(u64::MAX)
}

fn tokens(requests: u64) -> i128 {
    i128::from(requests.min(LIMIT_MAX)) * TOKEN
}
