"""The base classes of objects that must be closed."""

from abc import ABC, abstractmethod
from typing import Any, Generic, Self, TypeVar

from .. import _native
from ..values import Seconds
from ._run import run

T = TypeVar("T")


class Resource(ABC):
    """A context manager that calls `close`."""

    @abstractmethod
    async def close(self) -> None: ...

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.close()


def has_crashed(error: tuple[object, ...]) -> bool:
    """Whether a `with` ends by an error. Ctrl-C, `sys.exit` and the cancellation of a task are orderly ends."""
    return any(isinstance(part, Exception) for part in error)


class Feed(Resource, Generic[T]):
    """Items that arrive over time. Iterating waits for each, until the feed ends or is closed."""

    def __init__(self, cursor: "_native.Cursor[Any]") -> None:
        self._cursor = cursor

    @abstractmethod
    async def next(self, timeout: Seconds | None = None) -> T | None:
        """Returns the next item, or None at the end and after `timeout`."""

    async def close(self) -> None:
        """Ends the feed, also for another thread or task that waits for an item."""
        await run(self._cursor.close(False))

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        if (item := await self.next()) is None:
            raise StopAsyncIteration
        return item
