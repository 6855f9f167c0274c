//! Pauses a node's lanes, to imitate a stopped process.

use std::sync::{Condvar, Mutex};

use crate::mutex::lock;

/// The pause flag of a node's lanes, initially clear.
#[derive(Debug, Default)]
pub struct Pause {
    is_paused: Mutex<bool>,
    resumed: Condvar,
}

impl Pause {
    /// Stops lanes before their next turn.
    pub fn begin(&self) {
        *lock(&self.is_paused) = true;
    }

    /// Lets the lanes continue.
    pub fn end(&self) {
        *lock(&self.is_paused) = false;
        self.resumed.notify_all();
    }

    pub(crate) fn is_on(&self) -> bool {
        *lock(&self.is_paused)
    }

    /// Blocks a lane's thread while the node is paused.
    pub(crate) fn wait(&self) {
        let paused = lock(&self.is_paused);
        drop(self.resumed.wait_while(paused, |paused| *paused));
    }
}
