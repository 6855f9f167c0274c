//! How commands treat a value that can't be read.
//!
//! A placeholder (`atoll_storage::engine::is_placeholder`) is part of the replicated state. It has the
//! header and the length of the lost value, so every command that does not need the value has its
//! usual result. A command that needs it is refused before it has changed anything.
//!
//! - **DAMAGE-6** A damaged value becomes a placeholder only where no other replica has the shard's
//!   state. Elsewhere it is an error, and the entry is not applied.

use atoll_storage::Tree;
use bytes::Bytes;

use crate::apply::ApplyBatch;
use crate::keys::parse_history_key;
use crate::state_machine::StateMachine;
use crate::stream::parse_message_key;

impl StateMachine {
    /// Tells an operator what a shard stores under this key of the engine.
    #[must_use]
    pub fn name_of_record(tree: Tree, engine_key: &Bytes) -> String {
        let name = match tree {
            Tree::Current(_) => Some(format!("key \"{}\"", engine_key.escape_ascii())),
            Tree::History(_) => parse_history_key(engine_key).map(|(key, revision)| {
                format!("the earlier version {revision} of key \"{}\"", key.escape_ascii())
            }),
            Tree::Messages(_) => parse_message_key(engine_key).map(|(stream, offset)| {
                format!("message {offset} of stream \"{}\"", stream.escape_ascii())
            }),
            Tree::Meta => None,
        };
        name.unwrap_or_else(|| format!("the internal record \"{}\"", engine_key.escape_ascii()))
    }
}

impl ApplyBatch<'_> {
    /// Treats damaged values as lost. Only for a replica that no other one has to equal (DAMAGE-6).
    pub fn give_up_damaged_values(&mut self) {
        self.kv.overlay.gives_up_damaged_values = true;
    }

    /// Whether an event of this batch lacks its previous version, because that value is lost.
    #[must_use]
    pub fn has_replaced_lost_value(&self) -> bool {
        self.kv.overlay.has_replaced_lost_value
    }
}
