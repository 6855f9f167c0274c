//! The threads that serve connections, and the turns of lanes that they run inline.
//!
//! A turn may block, on a disk or in a large command, and connections must not wait for it. So a
//! turn runs where another thread can take over the connections ([`NetworkThreads::take_over`]).
//!
//! | threads | where a turn runs | how another thread takes over |
//! |---|---|---|
//! | one | between two calls of `block_on` | it calls `block_on` itself |
//! | several | in a task | it wakes an idle worker of the runtime |

use std::cell::RefCell;
use std::future::poll_fn;
use std::sync::{Arc, OnceLock, Weak};
use std::task::Poll;

use futures_util::StreamExt as _;
use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesUnordered;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use crate::spawn::{Scope, spawn};

/// Work that may block. It returns the work that wakes tasks, which is cheaper inside the runtime.
pub(crate) type InlineTurn = Box<dyn FnOnce() -> AfterTurn + Send>;
pub(crate) type AfterTurn = Box<dyn FnOnce()>;

type Queued = (InlineTurn, OwnedSemaphorePermit);

thread_local! {
    static CURRENT: RefCell<Option<Arc<NetworkThreads>>> = const { RefCell::new(None) };
}

/// The tokio runtime of a process, as its lanes see it.
#[derive(Debug)]
pub struct NetworkThreads {
    runtime: OnceLock<(Weak<Runtime>, Handle)>,
    /// One permit per inline turn. Half of several threads always remain for connections.
    permits: Arc<Semaphore>,
    /// The queue of the only thread; `None` if there are several.
    single: Option<mpsc::Sender<Queued>>,
}

impl NetworkThreads {
    /// Runs `main` on a new runtime with so many threads, and then stops the runtime.
    ///
    /// A single thread uses the current-thread scheduler, which runs tasks in wakeup order. That
    /// batches better: all responses of a turn are buffered before their connection sends them.
    /// The multi-thread scheduler would run a connection as soon as its first response arrives.
    pub fn run<T>(threads: usize, main: impl Future<Output = T>) -> std::io::Result<T> {
        let mut result = None;
        Self::run_boxed(threads, Box::pin(async { result = Some(main.await) }))?;
        Ok(result.expect("main has ended"))
    }

    /// Not generic, so that the scheduler's loop is compiled once, and in this crate.
    fn run_boxed(threads: usize, main: LocalBoxFuture<'_, ()>) -> std::io::Result<()> {
        let (sender, mut queue) = mpsc::channel(1);
        let this = Arc::new(Self {
            runtime: OnceLock::new(),
            permits: Arc::new(Semaphore::new((threads / 2).max(1))),
            single: (threads == 1).then_some(sender),
        });
        let mut builder = match threads {
            1 => Builder::new_current_thread(),
            _ => Builder::new_multi_thread(),
        };
        let shared = Arc::downgrade(&this);
        builder.on_thread_start(move || CURRENT.set(shared.upgrade()));
        let runtime =
            Arc::new(builder.worker_threads(threads).enable_all().thread_name("net").build()?);
        this.runtime.get_or_init(|| (Arc::downgrade(&runtime), runtime.handle().clone()));
        CURRENT.set(Some(this));
        // The set polls `main` only when it was woken, and not again after each turn.
        let mut main = FuturesUnordered::from_iter([main]);
        let mut after: Option<AfterTurn> = None;
        let mut permit = None;
        loop {
            let next = runtime.block_on(poll_fn(|cx| {
                if let Some(after) = after.take() {
                    drop(permit.take());
                    after();
                }
                match queue.poll_recv(cx) {
                    Poll::Ready(Some(queued)) => Poll::Ready(Err(queued)),
                    _ => main.poll_next_unpin(cx).map(Ok),
                }
            }));
            match next {
                Ok(_) => return Ok(()),
                Err((turn, held)) => (after, permit) = (Some(turn()), Some(held)),
            }
        }
    }

    /// The threads that this one belongs to; `None` outside of [`Self::run`].
    pub(crate) fn current() -> Option<Arc<Self>> {
        CURRENT.with_borrow(Clone::clone)
    }

    /// Has a network thread run `turn` soon, unless too many are running turns. Returns whether
    /// the turn was accepted.
    pub(crate) fn offer(&self, turn: InlineTurn) -> bool {
        let Ok(permit) = self.permits.clone().try_acquire_owned() else { return false };
        if let Some(queue) = &self.single {
            return queue.try_send((turn, permit)).is_ok();
        }
        let Some((_, handle)) = self.runtime.get() else { return false };
        let _entered = handle.enter();
        spawn(Scope::Shared("an inline turn"), async move {
            // Releases the tasks that have yielded on this worker, since no other can steal them.
            tokio::task::yield_now().await;
            let after = turn();
            drop(permit);
            after();
        });
        true
    }

    /// Keeps the connections served while a network thread is blocked in a turn. Returns at the
    /// latest when `ended` is ready. Only for threads outside of the runtime.
    pub(crate) fn take_over(&self, ended: impl Future<Output = ()>) {
        let Some((runtime, handle)) = self.runtime.get() else { return };
        if self.single.is_none() {
            // The worker that wakes up for this task polls the sockets afterwards.
            let _entered = handle.enter();
            spawn(Scope::Isolated, async {});
        } else if let Some(runtime) = runtime.upgrade() {
            runtime.block_on(ended);
        }
    }
}
