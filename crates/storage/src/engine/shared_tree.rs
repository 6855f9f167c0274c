//! A tree of the library whose layout can change while it is open.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use lsm_tree::{AnyTree, Config, Result};

use super::layout::{Layout, LongPairs};
use super::options::Compression;
use super::tree::Tree;

/// How long a flush or compaction waits for another one, in order to change the layout.
const WAIT_MAX: Duration = Duration::from_secs(2);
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
        let layout = Layout::Ordinary;
        layout.configure(&mut config, tree, compression);
        Ok(Self { state: Mutex::new(State { handle: config.open()?, layout }), tree, compression })
    }

    pub(super) fn handle(&self) -> AnyTree {
        self.state().handle.clone()
    }

    /// A handle whose layout suits the tables and the `added` pairs. It has the previous layout if
    /// another handle stays in use for long.
    pub(super) fn writer(&self, added: LongPairs) -> AnyTree {
        let until = Instant::now() + WAIT_MAX;
        loop {
            let layout = Layout::of(self.tree, &self.handle(), added);
            let mut state = self.state();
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
