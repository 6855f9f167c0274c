//! A tree of the library whose layout can change while it is open.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use lsm_tree::{AnyTree, Config, Result};

use super::layout::{Layout, LongPairs};
use super::options::Compression;
use super::tree::Tree;

/// How long a change of the layout waits for other handles while flushes are excluded.
pub(super) const FLUSH_WAIT: Duration = Duration::from_millis(4);
/// Other compactions outwait a flush. Otherwise a busy tree might never change its layout.
pub(super) const COMPACTION_WAIT: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(2);

/// The library's settings can be changed only through the last handle of a tree. So threads take a
/// handle for each use, and don't keep it.
pub(super) struct SharedTree {
    state: Mutex<State>,
    tree: Tree,
    compression: Compression,
}

struct State {
    handle: AnyTree,
    layout: Layout,
}

impl SharedTree {
    pub(super) fn open(mut config: Config, tree: Tree, compression: Compression) -> Result<Self> {
        let layout = Layout::ORDINARY;
        layout.configure(&mut config, tree, compression);
        let state = Mutex::new(State { handle: config.open()?, layout });
        let shared = Self { state, tree, compression };
        // No other handle can prevent the change yet.
        drop(shared.writer(LongPairs::default(), Duration::ZERO));
        Ok(shared)
    }

    pub(super) fn handle(&self) -> AnyTree {
        self.state().handle.clone()
    }

    /// A handle whose layout suits the tables and the `added` pairs. It has the previous layout if
    /// another handle stays in use for all of `wait`.
    pub(super) fn writer(&self, added: LongPairs, wait: Duration) -> AnyTree {
        let until = Instant::now() + wait;
        loop {
            let pairs = added.with_tables(&self.handle());
            let mut state = self.state();
            let layout = state.layout.next(self.tree, pairs);
            if state.layout != layout
                && let Some(config) = unshared_config(&mut state.handle)
            {
                layout.configure(config, self.tree, self.compression);
                state.layout = layout;
            }
            if state.layout == layout || Instant::now() >= until {
                return state.handle.clone();
            }
            drop(state);
            std::thread::sleep(POLL);
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn unshared_config(handle: &mut AnyTree) -> Option<&mut Config> {
    let AnyTree::Standard(tree) = handle else { return None };
    Arc::get_mut(&mut Arc::get_mut(&mut tree.0)?.config)
}
