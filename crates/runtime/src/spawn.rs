//! Starts all async tasks of a node, so that each states what its panic does (FATAL-2).
//!
//! Blocking work is not started here. Its panic becomes a `JoinError` for the task that awaits it.

use atoll_transport::fatal::supervised;
use futures_util::future::BoxFuture;
use tokio::task::{JoinHandle, JoinSet};

/// Who depends on a task.
#[derive(Clone, Copy)]
pub enum Scope {
    /// The node or several connections depend on it, and would wait forever without it. Its panic
    /// aborts the process, with this name in the message.
    Shared(&'static str),
    /// It serves one connection or call, or its owner handles its loss. Its panic ends only the
    /// task, so that a request that hits a defect can't stop every node that it is retried on.
    Isolated,
}

impl Scope {
    /// Tasks are boxed, because the compiler would otherwise build the runtime's task code anew for
    /// each caller.
    fn apply<T: Send + 'static>(self, task: BoxFuture<'static, T>) -> BoxFuture<'static, T> {
        match self {
            Self::Shared(name) => Box::pin(supervised(name, task)),
            Self::Isolated => task,
        }
    }
}

/// Starts a task.
#[expect(clippy::disallowed_methods, reason = "all other modules spawn through this one")]
pub fn spawn<T: Send + 'static>(
    scope: Scope,
    task: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    tokio::spawn(scope.apply(Box::pin(task)))
}

/// Starts a task that is cancelled when `set` is dropped.
#[expect(clippy::disallowed_methods, reason = "all other modules spawn through this one")]
pub fn spawn_in<T: Send + 'static>(
    set: &mut JoinSet<T>,
    scope: Scope,
    task: impl Future<Output = T> + Send + 'static,
) {
    set.spawn(scope.apply(Box::pin(task)));
}

/// Calls a function when it is dropped by a panic. An isolated task uses it to end a response
/// stream that would otherwise stay open and silent.
pub struct OnPanic<F: FnMut()>(pub F);

impl<F: FnMut()> Drop for OnPanic<F> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0();
        }
    }
}
