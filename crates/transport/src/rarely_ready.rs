//! Keeps a busy task from polling a signal that has not changed.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Acquire, Release};
use std::task::{Context, Poll, Wake, Waker};

/// Records a wakeup, and passes it on.
struct Wakeup {
    has_fired: AtomicBool,
    task: Waker,
}

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        self.has_fired.store(true, Release);
        self.task.wake_by_ref();
    }
}

/// Polls `future` only after it has woken its task.
///
/// A connection's task runs for each frame, and also waits for several signals. Polling one of
/// them takes a lock that other connections share. In return, each wakeup costs an allocation.
pub fn rarely_ready<F: Future>(future: F) -> impl Future<Output = F::Output> + Unpin {
    let mut future = Box::pin(future);
    let mut last: Option<Arc<Wakeup>> = None;
    poll_fn(move |cx| {
        if last
            .as_ref()
            .is_some_and(|it| !it.has_fired.load(Acquire) && it.task.will_wake(cx.waker()))
        {
            return Poll::Pending;
        }
        let wakeup = Wakeup { has_fired: AtomicBool::new(false), task: cx.waker().clone() };
        let waker = Waker::from(last.insert(Arc::new(wakeup)).clone());
        future.as_mut().poll(&mut Context::from_waker(&waker))
    })
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::pin::Pin;

    use super::*;

    #[test]
    fn future_is_polled_only_after_its_wakeup_or_by_another_task() {
        let wakers = RefCell::new(Vec::new());
        let mut future = rarely_ready(poll_fn(|cx| {
            wakers.borrow_mut().push(cx.waker().clone());
            Poll::<()>::Pending
        }));
        let mut polls_after = |task: &Waker| {
            assert!(Pin::new(&mut future).poll(&mut Context::from_waker(task)).is_pending());
            wakers.borrow().len()
        };
        let task = Arc::new(Wakeup { has_fired: false.into(), task: Waker::noop().clone() });
        // Only the clones of a waker are certain to be equal.
        let original = Waker::from(task.clone());
        let waker = original.clone();
        assert_eq!([polls_after(&waker), polls_after(&waker)], [1, 1]);
        wakers.borrow()[0].wake_by_ref();
        assert!(task.has_fired.load(Acquire));
        assert_eq!([polls_after(&waker), polls_after(&waker)], [2, 2]);
        assert_eq!(polls_after(Waker::noop()), 3);
    }
}
