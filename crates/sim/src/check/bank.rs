//! A scan reads one state: transfers between accounts keep the total balance.
//!
//! Source: the bank test of Jepsen (Kingsbury); Adya 2000 on read skew. Transfers are transactions
//! on two accounts of one shard; every scan, however many pages it takes and however long, must
//! find all accounts once, in order, and the whole sum.

use super::{Violation, require};
use crate::history::KeyNumber;

/// A bank in one shard.
#[derive(Clone, Copy, Debug)]
pub struct Bank {
    /// How many accounts there are.
    pub accounts: u32,
    /// The total balance.
    pub total: u64,
}

impl Bank {
    /// Checks one whole scan, by account number and balance in the order read.
    ///
    /// # Errors
    /// When an account is missing or comes twice, or the sum is wrong.
    pub fn check(&self, scan: &[(KeyNumber, u64)]) -> Result<(), Violation> {
        let in_order = scan.is_sorted_by(|a, b| a.0 < b.0);
        if !in_order || scan.len() != self.accounts as usize {
            let keys: Vec<u32> = scan.iter().map(|(key, _)| key.0).collect();
            let what = format!("a scan of {} accounts found {keys:?}", self.accounts);
            return Err(Violation::new("scan consistency", what));
        }
        let sum: u64 = scan.iter().map(|(_, balance)| balance).sum();
        let balances: Vec<u64> = scan.iter().map(|(_, balance)| *balance).collect();
        let what = || format!("the accounts sum to {sum}, not {}; {balances:?}", self.total);
        require(sum == self.total, "scan consistency", what)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BANK: Bank = Bank { accounts: 3, total: 30 };

    fn scan(rows: &[(u32, u64)]) -> Result<(), Violation> {
        let rows: Vec<_> = rows.iter().map(|(key, balance)| (KeyNumber(*key), *balance)).collect();
        BANK.check(&rows)
    }

    #[test]
    fn torn_scan_is_caught() {
        assert_eq!(scan(&[(0, 10), (1, 5), (2, 15)]), Ok(()));
        assert!(scan(&[(0, 10), (1, 5), (2, 10)]).is_err());
        assert!(scan(&[(0, 10), (2, 20)]).is_err());
        assert!(scan(&[(0, 10), (2, 5), (1, 15)]).is_err());
        assert!(scan(&[(0, 10), (1, 5), (1, 5), (2, 10)]).is_err());
    }
}
