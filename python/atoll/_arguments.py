"""Checks the arguments that the native module does not get as they are."""

from collections.abc import Callable, Mapping
from datetime import datetime, timedelta
from typing import TypeAlias, TypeVar

from .values import Data, Seconds

T = TypeVar("T")
Traceparent: TypeAlias = Callable[[], str | None]
# The longest time that the native module takes.
SECONDS_MAX = 100 * 365 * 24 * 3600


def check_not_negative(**numbers: int | None) -> None:
    for name, number in numbers.items():
        if isinstance(number, int) and number < 0:
            raise ValueError(f"{name} is {number}, but must be 0 or more")


def having(attribute: str, value: T, rule: str) -> T:
    """Returns the value. Any type with the attribute will do, such as a lock of the other API."""
    if not hasattr(value, attribute):
        raise TypeError(f"{rule}, not {type(value).__name__}")
    return value


def header_pairs(headers: Mapping[str, T] | None) -> list[tuple[str, T]]:
    return list(having("items", headers, "headers must be a mapping").items()) if headers else []


def due_time(at: datetime, delay: Seconds) -> float:
    if not isinstance(at, datetime):
        raise TypeError(f"at must be a datetime, not {type(at).__name__}")
    if delay:
        raise ValueError("a message has a delay or a due time, not both")
    # Half a microsecond, so that a whole millisecond is not rounded down to the one before.
    return max(0, at.timestamp() + 5e-7)


def postponement(delay: Seconds | None, at: datetime | None) -> tuple[float, float | None]:
    """The arguments of a native `postpone`."""
    if (delay is None) == (at is None):
        raise ValueError("give either a delay or the time `at`")
    if at is not None:
        return 0, min(due_time(at, 0), SECONDS_MAX)
    seconds = delay.total_seconds() if isinstance(delay, timedelta) else delay
    if not isinstance(seconds, int | float):
        raise TypeError(f"delay must be a number of seconds or a timedelta, not {type(delay).__name__}")
    if not 0 <= seconds <= SECONDS_MAX:
        raise ValueError(f"delay is {seconds} seconds, but must be 0 seconds to 100 years")
    return seconds, None


def naming(name: Data | None, keep_existing: bool, keep: Seconds | None) -> tuple[Data, bool, Seconds | None] | None:
    if name is None and keep_existing:
        raise ValueError("keep_existing needs a name")
    if name is None and keep is not None:
        raise ValueError("keep needs a name")
    return None if name is None else (name, keep_existing, keep)


def traced(headers: list[tuple[str, Data]], traceparent: Traceparent | None) -> list[tuple[str, Data]]:
    """Adds the header of the present span, unless there is one."""
    if traceparent is None or any(name == "traceparent" for name, _ in headers):
        return headers
    span = traceparent()
    return [*headers, ("traceparent", span)] if span else headers
