"""Waits for native calls on the caller's thread."""

from collections.abc import Callable
from typing import TypeVar

from .._native import Call

T = TypeVar("T")
C = TypeVar("C")


def run(call: Call[T]) -> T:
    return call.wait()


def resolve(result: T) -> T:
    """The result of a user's function."""
    return result


def opening(call: Call[T], wrap: Callable[[T], C]) -> C:
    return wrap(call.wait())
