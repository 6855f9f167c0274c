//! No queue or table of a node exceeds its limit, under any fault.
//!
//! Source: known failure T43 (one slow consumer made memory grow without bound).

use std::collections::BTreeMap;

use atoll_base::NodeId;

use super::{Violation, require};

/// The largest sizes seen.
#[derive(Default, Debug)]
pub struct Bounds {
    largest: BTreeMap<&'static str, u64>,
}

impl Bounds {
    /// Records the size of `what` on `node`.
    ///
    /// # Errors
    /// When it exceeds `limit`.
    pub fn size(
        &mut self,
        node: NodeId,
        what: &'static str,
        size: u64,
        limit: u64,
    ) -> Result<(), Violation> {
        let largest = self.largest.entry(what).or_default();
        *largest = size.max(*largest);
        require(size <= limit, "bounded queues", || {
            format!("node {node}: {what} has size {size}, the limit is {limit}")
        })
    }

    /// The largest sizes seen, by name.
    #[must_use]
    pub fn largest(&self) -> &BTreeMap<&'static str, u64> {
        &self.largest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_beyond_limit_is_caught() {
        let mut bounds = Bounds::default();
        bounds.size(NodeId(1), "a queue", 3, 5).unwrap();
        bounds.size(NodeId(1), "a queue", 5, 5).unwrap();
        assert!(bounds.size(NodeId(1), "a queue", 6, 5).is_err());
        assert_eq!(bounds.largest()["a queue"], 6);
    }
}
