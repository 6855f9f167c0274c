//! Lists in findings.

use std::fmt::Display;

/// How many items a finding names.
const NAMED_MAX: usize = 8;

/// The first few items, and the number of the others.
pub(super) fn list(items: &[impl Display], separator: &str) -> String {
    let named: Vec<String> = items.iter().take(NAMED_MAX).map(ToString::to_string).collect();
    match items.len() - named.len() {
        0 => named.join(separator),
        more => format!("{} and {more} more", named.join(separator)),
    }
}
