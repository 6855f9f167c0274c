//! A shard's [`CommandIds`], shared by concurrent calls.

use std::collections::hash_map::RandomState;
use std::hash::{BuildHasher, Hasher};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use atoll_api::CommandId;
use atoll_base::Failure;
use atoll_cluster::call::{CommandIds, IdPool};

/// The command ids of one shard.
#[derive(Clone, Debug, Default)]
pub struct SharedIds(Arc<Mutex<CommandIds>>);

/// A command id in use. Dropping it acknowledges the id, also when the call is cancelled.
pub struct CommandIdGuard {
    /// The id that all retries of the command carry.
    pub id: CommandId,
    ids: SharedIds,
}

impl SharedIds {
    /// Takes an unused id from a pool.
    pub fn take(&self, pool: IdPool, user: Option<&str>) -> Result<CommandIdGuard, Failure> {
        let id = self.lock().take(pool, user, random)?;
        Ok(CommandIdGuard { id, ids: self.clone() })
    }

    fn lock(&self) -> MutexGuard<'_, CommandIds> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl CommandIdGuard {
    /// Stops using this client id.
    pub fn retire(&self) {
        self.ids.lock().retire(self.id);
    }
}

impl Drop for CommandIdGuard {
    fn drop(&mut self) {
        self.ids.lock().acknowledge(self.id);
    }
}

/// Random bits from the operating system, by way of the standard library's hash keys. A forked
/// process inherits those, so its id is mixed in.
pub fn random() -> u64 {
    let mut hasher = RandomState::new().build_hasher();
    hasher.write_u32(std::process::id());
    hasher.finish()
}
