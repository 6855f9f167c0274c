//! The number that an increment leads to, or its refusal.

use atoll_base::Failure;

use crate::increment::Increment;
use crate::refusal::Refusal;
use crate::reply::TxnResult;

impl Increment {
    /// Whether a call has failed because an increment would have passed its `min` or `max`.
    #[must_use]
    pub fn is_out_of_bounds(failure: &Failure) -> bool {
        matches!(Refusal::of(failure), Some(Refusal::OutOfBounds { .. }))
    }

    /// The new number, from the result of an increment in a transaction.
    #[must_use]
    pub fn number_in(result: &TxnResult) -> Option<i64> {
        let TxnResult::Range(page) = result else { return None };
        parse(&page.kvs.first()?.value)
    }

    /// The number that follows the key's present value.
    #[doc(hidden)]
    pub fn applied_to(&self, old: Option<&[u8]>) -> Result<i64, Failure> {
        let Some(number) = old.map_or(Some(0), parse) else {
            return Err(Refusal::NotANumber { key: &self.shown_key() }.into());
        };
        let (sum, amount) = (i128::from(number) + i128::from(self.amount), self.amount);
        let bound = match amount.signum() {
            1 => self.max.filter(|max| sum > i128::from(*max)),
            -1 => self.min.filter(|min| sum < i128::from(*min)),
            _ => None,
        };
        if let Some(bound) = bound {
            return Err(Refusal::OutOfBounds { key: &self.shown_key(), amount, bound }.into());
        }
        i64::try_from(sum).map_err(|_| Refusal::Overflow { key: &self.shown_key(), amount }.into())
    }

    /// The key as refusals show it. Those are stored, so a long key is cut.
    pub(crate) fn shown_key(&self) -> String {
        self.key[..self.key.len().min(200)].escape_ascii().to_string()
    }
}

/// A value that `echo` has written ends in a line break.
fn parse(value: &[u8]) -> Option<i64> {
    std::str::from_utf8(value.trim_ascii()).ok()?.parse().ok()
}
