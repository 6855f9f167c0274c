# Generated from atoll/aio by generate.py. Do not edit.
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
    def close(self) -> None: ...

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()


def has_crashed(error: tuple[object, ...]) -> bool:
    """Whether a `with` ends by an error. Ctrl-C, `sys.exit` and the cancellation of a task are orderly ends."""
    return any(isinstance(part, Exception) for part in error)


class Feed(Resource, Generic[T]):
    """Items that arrive over time. Iterating waits for each, until the feed ends or is closed."""

    def __init__(self, cursor: "_native.Cursor[Any]") -> None:
        self._cursor = cursor

    @abstractmethod
    def next(self, timeout: Seconds | None = None) -> T | None:
        """Returns the next item, or None at the end and after `timeout`."""

    def close(self) -> None:
        """Ends the feed, also for another thread or task that waits for an item."""
        run(self._cursor.close(False))

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        if (item := self.next()) is None:
            raise StopIteration
        return item
