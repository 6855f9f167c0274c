//! The core workloads A to F of YCSB (Cooper et al., SoCC 2010), with one value per key in place of
//! ten fields, and with inserts in key order.

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use atoll_base::Rng;

use crate::target::Client;
use crate::workload::{RANGE_KEYS, Workload};

/// The skew of YCSB's Zipf distribution.
const THETA: f64 = 0.99;

/// One kind of request.
#[derive(Clone, Copy)]
pub(crate) enum Request {
    Read,
    /// Prefers the keys that were inserted last.
    ReadLatest,
    Update,
    Insert,
    /// Up to [`RANGE_KEYS`] keys.
    Scan,
    /// A read and then a put, without a condition.
    ReadModifyWrite,
}

/// The first request in so many percent of the operations, the second in the others.
pub(crate) type Mix = (u64, Request, Request);

/// The keys of a run, shared by its clients.
pub(crate) struct Records {
    loaded: u64,
    /// Computed on first use, in time linear in the keys.
    ranks: OnceCell<Zipf>,
    /// The number of the next new key, and those that are not acknowledged.
    inserts: RefCell<(u64, BTreeSet<u64>)>,
}

impl Records {
    pub(crate) fn new(loaded: u64) -> Self {
        Self { loaded, ranks: OnceCell::new(), inserts: RefCell::new((loaded, BTreeSet::new())) }
    }

    /// Runs one operation of a mix.
    pub(crate) async fn run(
        &self,
        (percent, first, second): Mix,
        client: &mut impl Client,
        (workload, rng): (&Workload, &mut Rng),
    ) -> Result<()> {
        let request = if rng.chance(percent, 100) { first } else { second };
        let rank = self.ranks.get_or_init(|| Zipf::new(self.loaded)).draw(rng);
        let number = match request {
            Request::ReadLatest => self.acknowledged() - 1 - rank,
            Request::Insert => self.begin_insert(),
            // Spreads the popular keys over the whole range.
            _ => Rng::new(rank).below(self.loaded),
        };
        let key = Workload::key(number);
        if matches!(request, Request::Read | Request::ReadLatest | Request::ReadModifyWrite) {
            ensure!(client.get(key.clone()).await?, "key {number} is missing");
        }
        match request {
            Request::Read | Request::ReadLatest => {}
            Request::Scan => {
                // With an end: etcd's API would count all keys of an open range.
                let end = Workload::key(number + 1 + rng.below(RANGE_KEYS));
                let found = client.range(key..end).await?;
                ensure!(found > 0, "a scan from key {number} is empty");
            }
            Request::Update | Request::ReadModifyWrite | Request::Insert => {
                client.put(key, workload.any_value(rng)).await?;
                self.inserts.borrow_mut().1.remove(&number);
            }
        }
        Ok(())
    }

    fn begin_insert(&self) -> u64 {
        let (next, open) = &mut *self.inserts.borrow_mut();
        open.insert(*next);
        std::mem::replace(next, *next + 1)
    }

    /// All keys below this number exist.
    fn acknowledged(&self) -> u64 {
        let (next, open) = &*self.inserts.borrow();
        *open.first().unwrap_or(next)
    }
}

/// Draws ranks from 0, the most popular (Gray et al., SIGMOD 1994, section 3.2).
pub(crate) struct Zipf {
    count: u64,
    zeta: f64,
    eta: f64,
}

impl Zipf {
    pub(crate) fn new(count: u64) -> Self {
        let zeta = |count: u64| (1..=count).map(|rank| (rank as f64).powf(-THETA)).sum::<f64>();
        let (all, two) = (zeta(count), zeta(2));
        let eta = (1.0 - (2.0 / count as f64).powf(1.0 - THETA)) / (1.0 - two / all);
        Self { count, zeta: all, eta }
    }

    pub(crate) fn draw(&self, rng: &mut Rng) -> u64 {
        let uniform = (rng.next_u64() >> 11) as f64 / (1_u64 << 53) as f64;
        let rank = match uniform * self.zeta {
            ..1.0 => 0.0,
            sum if sum < 1.0 + 0.5_f64.powf(THETA) => 1.0,
            _ => self.count as f64 * (self.eta * (uniform - 1.0) + 1.0).powf(1.0 / (1.0 - THETA)),
        };
        (rank as u64).min(self.count - 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranks_follow_the_zipf_distribution() {
        let (zipf, mut rng) = (Zipf::new(1000), Rng::new(1));
        let ranks: Vec<u64> = (0..100_000).map(|_| zipf.draw(&mut rng)).collect();
        let percent_below = |end| ranks.iter().filter(|rank| **rank < end).count() / 1000;
        // By the definition: 12.9 %, 38.2 % and 68.5 %.
        assert!((12..=13).contains(&percent_below(1)), "{}", percent_below(1));
        assert!((36..=41).contains(&percent_below(10)), "{}", percent_below(10));
        assert!((66..=71).contains(&percent_below(100)), "{}", percent_below(100));
    }

    #[test]
    fn latest_key_waits_for_earlier_inserts() {
        let records = Records::new(10);
        assert_eq!([records.begin_insert(), records.begin_insert()], [10, 11]);
        records.inserts.borrow_mut().1.remove(&11);
        assert_eq!(records.acknowledged(), 10);
        records.inserts.borrow_mut().1.remove(&10);
        assert_eq!(records.acknowledged(), 12);
    }
}
