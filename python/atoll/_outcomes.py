"""How a handler's return value or exception ends its job, and the JSON of results and progress."""

import json
import time
from collections.abc import Iterator
from typing import Any

from . import _native
from ._causes import reason_text
from .errors import Error, NeverRetry, RetryLater
from .values import JobStatus


def to_json(value: object) -> str:
    return json.dumps(value, allow_nan=False, separators=(",", ":"))


def from_json(stored: bytes | None) -> Any:
    """A handler in Rust may store any bytes, which are returned as they are."""
    try:
        return json.loads(stored) if stored else None
    except ValueError:
        return stored


def status_of(native: _native.JobStatus) -> JobStatus:
    state, progress, result, error = native.fields()
    return JobStatus(state, from_json(progress), from_json(result), error)


def stored_result(result: object) -> str:
    try:
        return "" if result is None else to_json(result)
    except (TypeError, ValueError, RecursionError) as error:
        raise NeverRetry("the handler's result is not JSON") from error


def end_by(error: BaseException, native: _native.Handling, job: object) -> None:
    """Ends a run that has raised `error`. The Rust runner passes it to `on_error` together with `job`."""
    match _unwrapped(error):
        case RetryLater() as later:
            native.postpone(*later._due)
        case NeverRetry() as never:
            native.reject((_text_of(never), never, job))
        case Error() as failure:
            # Rust adds the code to the text again.
            native.fail((_text_of(failure).replace(str(failure), failure.message, 1), failure, job), failure.code)
        case other:
            native.fail((_text_of(other), other, job), None)


def _unwrapped(error: BaseException) -> BaseException:
    """A group that holds only `NeverRetry` and `RetryLater` stands for the first `NeverRetry`, or the latest time."""
    leaves = list(_leaves(error))
    rejections = [it for it in leaves if isinstance(it, NeverRetry)]
    postponements = [it for it in leaves if isinstance(it, RetryLater)]
    if len(rejections) + len(postponements) < len(leaves):
        return error
    return rejections[0] if rejections else max(postponements, key=_due_time)


def _leaves(error: BaseException) -> Iterator[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        for inner in error.exceptions:
            yield from _leaves(inner)
    else:
        yield error


def _due_time(later: RetryLater) -> float:
    delay, at = later._due
    return time.time() + delay if at is None else at


def _text_of(error: BaseException) -> str:
    try:
        return reason_text(error)
    except Exception:
        return "the handler's exception has no text"
