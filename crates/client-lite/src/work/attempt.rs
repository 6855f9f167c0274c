//! One run of a handler, and what the shard is told about it.

use std::error::Error;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use atoll_api::queued_job::{CRASH_ERROR, cut_error};

use atoll_api::{Expiry, StreamOp};
use atoll_base::{Code, Failure, Happened};
use atoll_client_connection::clock::millis;
use atoll_client_connection::link::BoxFuture;
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::task::JoinError;
use tokio::time::{sleep, timeout};

use super::errors::{
    CommitFailed, Due, HandlerError, NeverRetry, RetryLater, Unconfirmed, is_lost, text_with_causes,
};
use super::job::RunningJob;
use crate::stream::{AckQueue, is_transient, timestamp};
use crate::txn::transaction::Transaction;

/// The wait before an ack or a nak is repeated.
const RETRY_BACKOFF: Duration = Duration::from_millis(200);
/// A job that has met an outage comes again after this time.
const OUTAGE_PAUSE: Duration = Duration::from_secs(1);
/// How long a job whose end is not confirmed keeps those of other streams from its slot.
const SETTLE_WAIT: Duration = Duration::from_secs(1);
/// The least time between two checks of a hold.
const HOLD_CHECK_MIN: Duration = Duration::from_millis(10);
/// A job that crashes its worker so often beyond its tries dies without the hook, which may be the cause.
const HOOK_CRASHES_MAX: u64 = 2;

type HandlerFuture = BoxFuture<'static, Result<(), HandlerError>>;
pub(super) type Handler = Arc<dyn Fn(RunningJob) -> HandlerFuture + Send + Sync>;
pub(super) type OnDead =
    Arc<dyn Fn(Transaction, RunningJob, String) -> HandlerFuture + Send + Sync>;
pub(super) type OnError = Arc<dyn Fn(&(dyn Error + 'static), Option<&RunningJob>) + Send + Sync>;

/// The program's code.
pub(super) struct Callbacks {
    pub(super) handler: Handler,
    pub(super) on_dead: Option<OnDead>,
    pub(super) on_error: OnError,
    /// How long the handler and `on_dead` may each run.
    pub(super) hold: Option<Duration>,
}

pub(super) struct Attempt {
    pub(super) job: RunningJob,
    pub(super) callbacks: Arc<Callbacks>,
    pub(super) acks: AckQueue,
    /// The runner waits for this to be dropped before it ends.
    pub(super) is_stopped: watch::Receiver<bool>,
    /// With one stream, the request for the next job travels with the ack. With several, a stream
    /// would look empty until the shard has the ack, and lose its turn.
    pub(super) keeps_slot_until_settled: bool,
}

/// What the shard is told about a job.
enum Verdict {
    Ack,
    Fail(String),
    Reject(String),
    Postpone(Due),
    /// The worker may have lost it. If it has not, the job comes again at once.
    GiveBack,
    /// The runner stops, and the job goes back when its worker leaves.
    Leave,
}

impl Callbacks {
    pub(super) fn report(&self, error: &(dyn Error + 'static), job: Option<&RunningJob>) {
        // The panic's message has been printed, and the runner goes on.
        let _ = catch_unwind(AssertUnwindSafe(|| (self.on_error)(error, job)));
    }
}

impl Attempt {
    pub(super) async fn run(self, slot: Arc<OwnedSemaphorePermit>) {
        let mut verdict = if self.job.0.retries.is_spent {
            self.report(&Failure::new(Code::PreconditionFailed, CRASH_ERROR));
            Verdict::Reject(CRASH_ERROR.to_owned())
        } else {
            let (handler, job) = (Arc::clone(&self.callbacks.handler), self.job.clone());
            self.supervise(async move { handler(job).await }, &slot).await
        };
        if matches!(verdict, Verdict::Ack) && self.job.is_tracked() && !self.has_ended() {
            verdict = self.judge(self.end_in_transaction(None).await);
        }
        if let Verdict::Fail(error) = &verdict
            && self.job.0.retries.is_last_try
        {
            verdict = Verdict::Reject(error.clone());
        }
        if let Verdict::Reject(error) = &verdict {
            verdict = Box::pin(self.die(error.clone(), &slot)).await;
        }
        self.job.0.is_ending.store(true, Ordering::Release);
        let mut settled = pin!(self.settle(&verdict));
        if !self.keeps_slot_until_settled || timeout(SETTLE_WAIT, &mut settled).await.is_err() {
            drop(slot);
            settled.await;
        }
    }

    /// Runs the program's code until it ends or is told to stop.
    async fn supervise(
        &self,
        code: impl Future<Output = Result<(), HandlerError>> + Send + 'static,
        slot: &Arc<OwnedSemaphorePermit>,
    ) -> Verdict {
        let (slot, mut is_stopped) = (Arc::clone(slot), self.is_stopped.clone());
        // Code that panics or blocks its thread does not hold up this task.
        let mut task = tokio::spawn(async move {
            let _slot = slot;
            code.await
        });
        let hold = self.callbacks.hold;
        let verdict = tokio::select! {
            biased;
            ended = &mut task => self.judge(ended.unwrap_or_else(|it| Err(panicked(it)))),
            () = async { drop(is_stopped.wait_for(|it| *it).await) } => {
                let text = "the runner has stopped before the job's handler has ended";
                self.report(&Failure::new(Code::ShuttingDown, text));
                Verdict::Leave
            }
            () = self.job.0.lost.notified() => {
                let text = "the job is lost: it was cancelled, its worker counts as dead, or its stream is gone";
                self.report(&Failure::new(Code::PreconditionFailed, text));
                Verdict::GiveBack
            }
            () = self.work_for(hold.unwrap_or_default()), if hold.is_some() => {
                let text = format!("the job has run for its hold of {} ms", hold.map_or(0, millis));
                self.report(&Failure::new(Code::DeadlineExceeded, text.clone()));
                Verdict::Fail(text)
            }
        };
        task.abort();
        verdict
    }

    /// Waits for `time`, without counting what the job's transaction waits for its turn on a key.
    async fn work_for(&self, time: Duration) {
        let (began, queued) = (tokio::time::Instant::now(), &self.job.0.queued);
        let before = queued.total();
        let mut left = time;
        while !left.is_zero() {
            // `left` does not shrink while the job waits for a turn, so a tiny one would make this spin.
            sleep(left.max(HOLD_CHECK_MIN.min(time))).await;
            left = time.saturating_sub(began.elapsed().saturating_sub(queued.total() - before));
        }
    }

    /// Reports an error, and decides what it means for the job (WORK-4).
    fn judge(&self, result: Result<(), HandlerError>) -> Verdict {
        let Err(error) = result else { return Verdict::Ack };
        if let Some(RetryLater(due)) = error.downcast_ref() {
            return Verdict::Postpone(*due);
        }
        let of_commit = error.downcast_ref().map(|CommitFailed(failure)| failure);
        self.report(of_commit.map_or(&*error, |it| it));
        let text = text_with_causes(&*error);
        let of_runner = of_commit.or(error.downcast_ref::<Unconfirmed>().map(|it| &it.failure));
        match of_runner.or(error.downcast_ref()) {
            _ if error.is::<NeverRetry>() => Verdict::Reject(text),
            Some(it) if of_commit.is_some() && is_lost(it) => Verdict::GiveBack,
            Some(it) if is_outage(it) || of_runner.is_some() && may_pass_soon(it) => {
                Verdict::Postpone(Due::After(OUTAGE_PAUSE))
            }
            Some(it) if matches!(it.code, Code::TooLarge | Code::InvalidArgument) => {
                Verdict::Reject(text)
            }
            _ => Verdict::Fail(text),
        }
    }

    /// Makes the job a dead letter together with the hook's writes and with its outcome, as far as those
    /// succeed. Returns what the shard still has to be told.
    async fn die(&self, error: String, slot: &Arc<OwnedSemaphorePermit>) -> Verdict {
        let (job, tries) = (&self.job, self.job.0.retries.tries);
        let is_hook_suspect = tries > 0 && job.failures() > tries.saturating_add(HOOK_CRASHES_MAX);
        while let Some(on_dead) = self.callbacks.on_dead.clone().filter(|_| !is_hook_suspect) {
            let (job, error) = (job.clone(), error.clone());
            let hook = async move {
                job.end_with(Some(&error), |it| on_dead(it, job.clone(), error.clone())).await
            };
            match self.supervise(hook, slot).await {
                Verdict::Postpone(_) => sleep(OUTAGE_PAUSE).await,
                Verdict::Fail(_) | Verdict::Reject(_) => break,
                verdict => return verdict,
            }
        }
        if job.is_tracked() {
            match self.judge(self.end_in_transaction(Some(&error)).await) {
                Verdict::Fail(_) | Verdict::Reject(_) => {}
                verdict => return verdict,
            }
        }
        Verdict::Reject(error)
    }

    /// Acknowledges or rejects a job whose end changes keys. The handler need not run again for that.
    async fn end_in_transaction(&self, error: Option<&str>) -> Result<(), HandlerError> {
        let mut may_have_ended = false;
        loop {
            let Err(failed) = Box::pin(self.job.end_with(error, async |_| Ok(()))).await else {
                return Ok(());
            };
            match failed.downcast_ref() {
                Some(CommitFailed(failure))
                    if may_pass_soon(failure) && !*self.is_stopped.borrow() =>
                {
                    may_have_ended |= failure.happened != Happened::No;
                    self.report(failure);
                    sleep(RETRY_BACKOFF).await;
                }
                Some(CommitFailed(failure)) if may_have_ended && is_lost(failure) => {
                    self.job.0.has_ended.store(true, Ordering::Release);
                    return Ok(());
                }
                _ => return Err(failed),
            }
        }
    }

    /// Fails the job if another verdict is refused, such as a postponement for too long.
    async fn settle(&self, verdict: &Verdict) {
        let Err(refusal) = self.send_until_answered(verdict).await else { return };
        let reason = match verdict {
            // Its own error has been reported, and the job comes again in any case.
            Verdict::Fail(_) | Verdict::GiveBack | Verdict::Leave => return,
            Verdict::Reject(reason) => reason.clone(),
            Verdict::Ack | Verdict::Postpone(_) => refusal.message.clone(),
        };
        self.report(&refusal);
        if is_lost(&refusal) || *self.is_stopped.borrow() {
            return;
        }
        // Nothing else limits the tries of a job whose every end is refused.
        let is_last = self.job.0.retries.is_last_try && !matches!(verdict, Verdict::Reject(_));
        if is_last && self.job.is_tracked() {
            let _ = self.end_in_transaction(Some(&reason)).await;
        }
        let verdict = if is_last { Verdict::Reject(reason) } else { Verdict::Fail(reason) };
        let _ = self.send_until_answered(&verdict).await;
    }

    async fn send_until_answered(&self, verdict: &Verdict) -> Result<(), Failure> {
        let mut may_have_ended = false;
        while !self.has_ended() {
            match self.send(verdict).await {
                Err(failure) if is_transient(&failure) && !*self.is_stopped.borrow() => {
                    may_have_ended |= failure.happened != Happened::No;
                    self.report(&failure);
                    sleep(RETRY_BACKOFF).await;
                }
                Err(failure) if may_have_ended && is_lost(&failure) => break,
                result => return result,
            }
        }
        Ok(())
    }

    async fn send(&self, verdict: &Verdict) -> Result<(), Failure> {
        let (part, delivery) = (&self.job.0.fetched.part, self.job.0.delivery.clone());
        let op = match verdict {
            Verdict::Leave => return Ok(()),
            Verdict::Ack => return self.acks.ack(part, delivery).await,
            Verdict::Fail(reason) => {
                part.nak_op(delivery, Some(millis(self.job.0.retries.backoff)), reason)
            }
            Verdict::Reject(reason) => {
                StreamOp::Reject { delivery, reason: cut_error(reason).to_owned() }
            }
            Verdict::GiveBack => StreamOp::Postpone { delivery, until: Expiry::After(0) },
            Verdict::Postpone(Due::After(delay)) => {
                StreamOp::Postpone { delivery, until: Expiry::After(millis(*delay)) }
            }
            Verdict::Postpone(Due::At(time)) => {
                StreamOp::Postpone { delivery, until: Expiry::At(timestamp(*time)) }
            }
        };
        part.apply(op).await
    }

    fn has_ended(&self) -> bool {
        self.job.0.has_ended.load(Ordering::Acquire)
    }

    fn report(&self, error: &(dyn Error + 'static)) {
        self.callbacks.report(error, Some(&self.job));
    }
}

/// A timeout is not among these, since the handler's own call may be what is too slow.
fn is_outage(failure: &Failure) -> bool {
    use Code::{NoLeader, NotLeader, ShuttingDown, StaleEpoch, Unreachable};
    matches!(failure.code, Unreachable | NoLeader | NotLeader | StaleEpoch | ShuttingDown)
}

fn may_pass_soon(failure: &Failure) -> bool {
    is_transient(failure) || failure.happened == Happened::Maybe
}

fn panicked(error: JoinError) -> HandlerError {
    let Ok(payload) = error.try_into_panic() else { return "the handler was cancelled".into() };
    let text = payload.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| payload.downcast_ref::<&str>().copied()).unwrap_or("no message");
    format!("the handler has panicked: {text}").into()
}
