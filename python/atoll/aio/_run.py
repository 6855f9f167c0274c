"""Waits for native calls on an event loop."""

import asyncio
import inspect
import itertools
import weakref
from collections.abc import Awaitable, Callable, Coroutine, Generator
from typing import Any, Protocol, TypeAlias, TypeVar

from .._native import Call, Wakeups

T = TypeVar("T")
MaybeAwaitable: TypeAlias = Awaitable[T] | T


class Closeable(Protocol):
    async def __aexit__(self, *error: object) -> None: ...


C = TypeVar("C", bound=Closeable)


class _Waiters:
    """The calls that wait on one event loop."""

    def __init__(self) -> None:
        self.wakeups = Wakeups()
        self.tokens = itertools.count()
        self.futures: dict[int, asyncio.Future[None]] = {}

    def wake(self) -> None:
        for token in self.wakeups.take():
            if (future := self.futures.get(token)) is not None and not future.done():
                future.set_result(None)


_WAITERS: weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, _Waiters] = weakref.WeakKeyDictionary()


async def run(call: Call[T]) -> T:
    """Returns the call's result. Cancelling the task cancels the call."""
    loop = asyncio.get_running_loop()
    if (waiters := _WAITERS.get(loop)) is None:
        waiters = _WAITERS[loop] = _Waiters()
        loop.add_reader(waiters.wakeups, waiters.wake)
    token = next(waiters.tokens)
    try:
        while (result := call.poll(waiters.wakeups, token)) is None:
            future = waiters.futures[token] = loop.create_future()
            await future
        return result[0]
    finally:
        waiters.futures.pop(token, None)
        call.cancel()


async def resolve(result: MaybeAwaitable[T]) -> T:
    """The result of a user's function, which may be a coroutine function."""
    return await result if inspect.isawaitable(result) else result


class Opening(Coroutine[Any, Any, C]):
    """A coroutine whose result must be closed. In `async with` it is awaited and closed."""

    def __init__(self, start: Coroutine[Any, Any, C]) -> None:
        self._start = start

    def __await__(self) -> Generator[Any, None, C]:
        return self._start.__await__()

    def send(self, value: Any) -> Any:
        return self._start.send(value)

    def throw(self, *error: Any) -> Any:
        return self._start.throw(*error)

    def close(self) -> None:
        self._start.close()

    async def __aenter__(self) -> C:
        self._opened = await self._start
        return self._opened

    async def __aexit__(self, *error: object) -> None:
        await self._opened.__aexit__(*error)


def opening(call: Call[T], wrap: Callable[[T], C]) -> Opening[C]:
    async def start() -> C:
        return wrap(await run(call))

    return Opening(start())
