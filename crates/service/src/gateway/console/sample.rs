//! One sample of the cluster's state. It is encoded once, in parts, so that each user gets only the
//! parts about its keyspaces.

use bytes::Bytes;
use serde_json::Value;

/// A JSON object.
pub(super) struct Sample {
    /// The object without its lists.
    common: String,
    lists: Vec<(&'static str, Vec<Item>)>,
}

/// An element of a list.
pub(super) struct Item {
    /// The keyspace that it is about.
    pub(super) keyspace: Option<String>,
    pub(super) json: String,
}

impl Sample {
    /// `common` is an object with at least one member. Every user sees it.
    pub(super) fn new(common: &Value) -> Self {
        Self { common: common.to_string(), lists: Vec::new() }
    }

    pub(super) fn with_list(mut self, name: &'static str, items: Vec<Item>) -> Self {
        self.lists.push((name, items));
        self
    }

    /// The object as a line, without the items about keyspaces that the user does not see.
    pub(super) fn line(&self, sees: impl Fn(&str) -> bool) -> Bytes {
        let mut line = self.common.strip_suffix('}').unwrap_or_default().to_owned();
        for (name, items) in &self.lists {
            let seen = items.iter().filter(|it| it.keyspace.as_deref().is_none_or(&sees));
            let seen: Vec<&str> = seen.map(|it| it.json.as_str()).collect();
            line.push_str(&format!(",\"{name}\":[{}]", seen.join(",")));
        }
        line.push_str("}\n");
        Bytes::from(line)
    }
}
