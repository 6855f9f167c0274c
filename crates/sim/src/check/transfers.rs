//! Cross-shard transfers are atomic: a read of all accounts sees each one entirely or not at all,
//! and sees all that were acknowledged before it began (TXN-1, TXN-2, TXN-5).
//!
//! Source: the bank test of Jepsen (Kingsbury), over several shards. Each transfer writes two
//! accounts once, so their versions give the number of transfers that a read saw.

use super::Violation;
use super::bank::Bank;
use crate::history::KeyNumber;

/// One transaction that read all accounts of all shards.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Audit {
    /// Number, balance and version of every account, in order.
    pub accounts: Vec<(KeyNumber, u64, u64)>,
    /// Transfers acknowledged before it began.
    pub acknowledged: u64,
    /// Transfers begun before it ended.
    pub begun: u64,
}

/// Checks one read of all accounts.
///
/// # Errors
/// When an account is missing, the sum is wrong, or a transfer was seen in part, twice, too early
/// or not at all.
pub fn check(audit: &Audit, bank: Bank) -> Result<(), Violation> {
    let wrong = |what: String| Err(Violation::new("transfers", what));
    let balances: Vec<_> = audit.accounts.iter().map(|(key, money, _)| (*key, *money)).collect();
    if let Err(violation) = bank.check(&balances) {
        return wrong(format!("a read over all shards: {violation}"));
    }
    let writes: u64 = audit.accounts.iter().map(|(_, _, version)| version - 1).sum();
    let (least, most) = (2 * audit.acknowledged, 2 * audit.begun);
    if writes.is_multiple_of(2) && (least..=most).contains(&writes) {
        return Ok(());
    }
    let versions: Vec<u64> = audit.accounts.iter().map(|(_, _, version)| *version).collect();
    wrong(format!(
        "a read finds versions {versions:?} after {} acknowledged and {} begun transfers",
        audit.acknowledged, audit.begun
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn audit(rows: &[(u64, u64)], acknowledged: u64, begun: u64) -> Result<(), Violation> {
        let numbered = (0..).map(KeyNumber).zip(rows);
        let accounts = numbered.map(|(key, (money, version))| (key, *money, *version)).collect();
        check(&Audit { accounts, acknowledged, begun }, Bank { accounts: 3, total: 30 })
    }

    #[test]
    fn partial_and_stale_transfers_are_caught() {
        assert_eq!(audit(&[(10, 1), (10, 1), (10, 1)], 0, 2), Ok(()));
        assert_eq!(audit(&[(5, 2), (15, 2), (10, 1)], 1, 1), Ok(()));
        for (what, result) in [
            ("money lost", audit(&[(5, 2), (10, 1), (10, 1)], 0, 1)),
            ("half a transfer of nothing", audit(&[(10, 2), (10, 1), (10, 1)], 0, 1)),
            ("stale", audit(&[(10, 1), (10, 1), (10, 1)], 1, 1)),
            ("twice", audit(&[(0, 3), (20, 3), (10, 1)], 1, 1)),
            ("an account missing", audit(&[(10, 1), (20, 1)], 0, 1)),
        ] {
            assert!(result.is_err(), "{what}");
        }
    }
}
