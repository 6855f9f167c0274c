//! Message prefixes by which gateways distinguish refusals with the same code.

/// A put with `ignore_value` or `ignore_lease` found no key.
pub const KEY_NOT_FOUND: &str = "key not found";
/// The lease does not exist.
pub const LEASE_NOT_FOUND: &str = "requested lease not found";
/// A transaction sets a key twice, or sets and deletes it.
pub const DUPLICATE_KEY: &str = "duplicate key given in txn request";
