"""Calls a handler for each job. The Rust client decides which job begins, and when a job is lost."""

import inspect
import logging
import threading
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, TypeAlias, TypedDict

from .. import _native
from .._arguments import check_not_negative, having
from .._outcomes import end_by, stored_result, to_json
from ..values import Backoff, Data, Joined, Message, Seconds
from ._feed import Resource
from ._run import MaybeAwaitable, Opening, opening, resolve, run
from ._tasks import Tasks, check_callable

if TYPE_CHECKING:
    from ._streams import Stream
    from ._transaction import Transaction


class RunningJob:
    """The argument of a handler.

    Attributes:
        stream: The stream that the job came from.
        failures: How often it has failed before.
        job_id: What names it in `Stream.list_jobs`.
        cancelled: Is set when the job is lost or the grace period has ended. asyncio also cancels the handler's task,
            but lets a call of `asyncio.to_thread` end first.
    """

    def __init__(self, native: _native.Handling, streams: "Sequence[Stream]") -> None:
        self._native = native
        message, self.failures, self.job_id, position = native.fields()
        self.message = Message(*message)
        self.body = self.message.body
        self.stream = streams[position]
        self.cancelled = threading.Event()

    @property
    def join(self) -> Joined | None:
        """What the last job of a join has waited for. Other jobs have None."""
        counts = self._native.joined()
        return None if counts is None else Joined(*counts)

    @property
    def traceparent(self) -> str | None:
        """The span of the job's publisher, as in W3C Trace Context."""
        return self._native.traceparent()

    async def progress(self, value: object) -> None:
        """Stores a value as JSON for `Stream.job_status`. It does nothing unless the job was published with `keep`."""
        if self._native.keeps_outcome():
            await run(self._native.progress(to_json(value)))


Handler: TypeAlias = Callable[[RunningJob], MaybeAwaitable[object]]
OnError: TypeAlias = Callable[[BaseException, RunningJob | None], MaybeAwaitable[object]]
OnDead: TypeAlias = Callable[["Transaction", RunningJob, str], MaybeAwaitable[object]]
Around: TypeAlias = Callable[[RunningJob, Callable[[], Any]], MaybeAwaitable[object]]


class WorkOptions(TypedDict, total=False):
    """The options of `Stream.work` and the calls like it.

    Attributes:
        concurrency: How many handlers run at once: 1 by default, at most 1,024.
        consumer: The name that the workers share; by default "workers".
        weights: The proportions in which the jobs of several streams begin. Without them, earlier streams go first.
        by_key: Jobs of one key run one at a time, in order.
        tries: The failures after which a job is a dead letter; 0 for no limit. The default is 5.
        backoff: The pauses between the tries; by default 1 second, doubling up to an hour.
        hold: The timeout of a job, which begins with its handler and includes its transaction.
        ttl: The time after which other workers get the jobs of a process that does not respond; by default 15.
        on_error: Is told of each failed or lost job, and without a job of each outage. By default the logger "atoll".
        on_dead: Is called as `on_dead(tx, job, error)` for each job that dies, also by a timeout or a crash. `tx` is
            the transaction that makes it a dead letter, and `error` is the text of its last error.
        around: Is called as `around(job, run)` in place of the handler. It calls `run()` and returns the result.
    """

    concurrency: int
    consumer: Data
    weights: Sequence[float] | None
    by_key: bool
    tries: int | None
    backoff: Backoff | None
    hold: Seconds | None
    ttl: Seconds
    on_error: OnError | None
    on_dead: OnDead | None
    around: Around | None


DEFAULTS = WorkOptions(
    concurrency=1,
    consumer="workers",
    weights=None,
    by_key=False,
    tries=None,
    backoff=None,
    hold=None,
    ttl=15,
    on_error=None,
    on_dead=None,
    around=None,
)


class Runner(Resource):
    """Calls a handler for each job, until it is stopped or its client is closed. Leaving its `with` stops it."""

    def __init__(
        self,
        streams: "Sequence[Stream]",
        handler: Callable[..., Any],
        on_error: OnError,
        native: _native.Runner,
        on_dead: OnDead | None = None,
        around: Around | None = None,
    ) -> None:
        self._native = native
        self._streams = streams
        self._handler = handler
        self._on_error = on_error
        self._on_dead = on_dead
        self._around = around
        self._broken_by: Exception | None = None
        # What cancels each run, by its name.
        self._running: dict[int, list[Callable[[], object]]] = {}
        self._tasks = Tasks()
        try:
            # `on_error` is called apart from the handlers, so that a slow one delays no job.
            Tasks.start_alone(partial(self._repeat, self._report_one), lambda: None)
            Tasks.start_alone(partial(self._repeat, self._dispatch_one), self._end_dispatch)
        except BaseException:
            self._end_dispatch()
            raise

    async def stop(self, grace: Seconds = 30) -> None:
        """Begins no more jobs, and waits up to `grace` for the handlers.

        Then it cancels them, and gives their jobs back without a failure. Of several calls, the earliest end counts.
        """
        self.begin_stop(grace)
        await self.wait()

    def begin_stop(self, grace: Seconds = 30) -> None:
        """As `stop`, but returns at once, so that a signal handler or a job's handler may call it."""
        self._native.begin_stop(grace)

    async def wait(self) -> None:
        """Waits until the runner has stopped. Raises RuntimeError if it has stopped because it could not go on."""
        await run(self._native.wait())
        if self._broken_by is not None:
            raise RuntimeError(f"the runner could not go on: {self._broken_by!r}") from self._broken_by

    async def close(self) -> None:
        """As `stop`, with its default grace period."""
        await self.stop()

    async def _repeat(self, step: Callable[[], Any]) -> None:
        try:
            while await step():
                pass
        except Exception as error:
            self._broken_by = error
            self._native.begin_stop(0)
            logging.getLogger("atoll").exception("a runner can't go on, and gives its jobs back")
            for name in list(self._running):
                self._cancel(name)

    def _end_dispatch(self) -> None:
        self._native.begin_stop(0)
        self._tasks.close()

    async def _dispatch_one(self) -> bool:
        if (event := await run(self._native.next())) is None:
            return False
        name, start = event
        if start is None:
            self._cancel(name)
            return True
        native, transaction, last_error = start
        job = RunningJob(native, self._streams)
        # A thread may end before `start` returns, so the entry must exist by then.
        cancels: list[Callable[[], object]] = [job.cancelled.set]
        self._running[name] = cancels
        handle = partial(self._handle, job, transaction, last_error)
        cancels.append(self._tasks.start(handle, partial(self._end_run, name, job)))
        return True

    def _cancel(self, name: int) -> None:
        for cancel in self._running.pop(name, ()):
            cancel()

    def _end_run(self, name: int, job: RunningJob) -> None:
        self._running.pop(name, None)
        # This counts only if the run has had no other end, because its task was cancelled.
        job._native.postpone(0, None)

    async def _handle(self, job: RunningJob, transaction: _native.Transaction | None, last_error: str | None) -> None:
        # That module imports this one through the module of streams.
        from ._transaction import call_in

        async def call_handler() -> object:
            if transaction is not None:
                return await call_in(transaction, self._handler, job)
            return having_run(await resolve(self._handler(job)))

        # The run may have waited for a thread or for the event loop.
        if job._native.is_cancelled():
            return
        try:
            if self._on_dead is not None and transaction is not None and last_error is not None:
                await call_in(transaction, self._on_dead, job, last_error)
                job._native.succeed(None)
                return
            result = having_run(await resolve(self._around(job, call_handler) if self._around else call_handler()))
            job._native.succeed(stored_result(result) if job._native.keeps_outcome() else None)
        except BaseException as error:
            if self._tasks.is_cancellation(error):
                raise
            end_by(error, job._native, job)
            if isinstance(error, KeyboardInterrupt):
                raise

    async def _report_one(self) -> bool:
        if (report := await run(self._native.next_report())) is None:
            return False
        if dropped := self._native.take_dropped():
            logging.getLogger("atoll").warning("on_error is too slow, and has missed %d errors", dropped)
        error, job = report
        if isinstance(job, _native.Handling):
            job = RunningJob(job, self._streams)
        try:
            await resolve(self._on_error(error, job))
        except BaseException as raised:
            if isinstance(raised, KeyboardInterrupt) or self._tasks.is_cancellation(raised):
                raise
            logging.getLogger("atoll").exception("on_error has raised an exception")
        return True


def start_runner(
    streams: "Sequence[Stream]", handler: Callable[..., Any], given: WorkOptions, *, in_transaction: bool = False
) -> Opening[Runner]:
    if unknown := given.keys() - DEFAULTS.keys():
        raise TypeError(f"{min(unknown)} is no option of a runner")
    options = DEFAULTS | given
    check_not_negative(concurrency=options["concurrency"], tries=options["tries"])
    on_error = options["on_error"] or log
    on_dead, around = options["on_dead"], options["around"]
    optional = {"on_dead": on_dead, "around": around}
    functions = {"handler": handler, "on_error": on_error} | {k: it for k, it in optional.items() if it is not None}
    for name, function in functions.items():
        check_callable(name, function)
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise TypeError(f"{name} is a generator, whose body would not run")
    streams = [having("consume", it, "streams must be a list of Stream") for it in streams]
    kinds = {"in_transaction": in_transaction, "has_on_dead": on_dead is not None}
    call = _native.work([it._native for it in streams], {**options, **kinds}, options["backoff"])
    return opening(call, partial(Runner, streams, handler, on_error, on_dead=on_dead, around=around))


def having_run(result: object) -> object:
    """Returns the result of a function, unless its body has not run. Then its job must not be acknowledged."""
    if inspect.iscoroutine(result):
        result.close()
        raise TypeError("the handler has returned a coroutine that nobody awaits")
    if inspect.isgenerator(result) or inspect.isasyncgen(result):
        raise TypeError("the handler is a generator, whose body would not run")
    return result


def log(error: BaseException, job: RunningJob | None) -> None:
    logger = logging.getLogger("atoll")
    if job is None:
        logger.warning("a runner has no contact with a stream, and tries again: %s", error)
    else:
        logger.error("job %s of stream %r has not finished", job.job_id, job.stream.name, exc_info=error)
