"""Runs the handlers of a runner as tasks of the event loop."""

import asyncio
from collections.abc import Callable, Coroutine, Generator
from typing import Any, TypeAlias

Function: TypeAlias = Callable[[], Coroutine[Any, Any, None]]
# The event loop keeps only weak references to its tasks.
_running: set[asyncio.Task[None]] = set()


class Tasks:
    def is_cancellation(self, error: BaseException) -> bool:
        """Whether the caller's task is to end. It may also have awaited another task that was cancelled."""
        task = asyncio.current_task()
        return isinstance(error, asyncio.CancelledError) and task is not None and task.cancelling() > 0

    @staticmethod
    def start_alone(function: Function, after: Callable[[], object]) -> None:
        """As `start`, for a function that lasts as long as the runner."""
        _start(function(), after)

    def start(self, function: Function, after: Callable[[], object]) -> Callable[[], object]:
        """Returns what cancels the function. `after` is called in the end, even if the function never began."""
        driver = _Driver(function)
        task = _start(driver.run(), after)
        return lambda: driver.defer_cancel() or task.cancel()

    def close(self) -> None:
        """A task ends with its function, so nothing is left to end."""


class _Driver:
    """Runs a coroutine, and can cancel it when its call of `asyncio.to_thread` has ended.

    Nothing stops that thread. If the task ended earlier, the next job would begin beside it, above the concurrency.
    """

    def __init__(self, function: Function) -> None:
        self._function = function
        self._coroutine: Coroutine[Any, Any, None] | None = None
        self._is_cancel_deferred = False

    async def run(self) -> None:
        await self

    def defer_cancel(self) -> bool:
        """Returns false, and does nothing, unless the coroutine waits for a thread."""
        awaited: object = self._coroutine
        while awaited is not None and getattr(awaited, "cr_code", None) is not asyncio.to_thread.__code__:
            awaited = getattr(awaited, "cr_await", None)
        self._is_cancel_deferred = awaited is not None
        return self._is_cancel_deferred

    def __await__(self) -> Generator[Any, None, None]:
        coroutine = self._coroutine = self._function()
        error: BaseException | None = None
        while True:
            try:
                future = coroutine.send(None) if error is None else coroutine.throw(error)
            except StopIteration:
                return
            finally:
                error = None
            try:
                yield future
            except GeneratorExit:
                coroutine.close()
                raise
            except BaseException as thrown:
                error = thrown
            if self._is_cancel_deferred:
                self._is_cancel_deferred = False
                error = asyncio.CancelledError()


def _start(coroutine: Coroutine[Any, Any, None], after: Callable[[], object]) -> asyncio.Task[None]:
    task = asyncio.create_task(coroutine)
    _running.add(task)
    task.add_done_callback(_running.discard)
    task.add_done_callback(lambda _: after())
    return task


def check_callable(name: str, function: object) -> None:
    if not callable(function):
        raise TypeError(f"{name} must be a function, not {type(function).__name__}")
