"""The exceptions of calls to a cluster, and those with which a handler decides about its job."""

from datetime import datetime, timedelta
from typing import Literal

from ._arguments import postponement
from .values import Seconds


class Error(Exception):
    """A call has failed, after the retries that its timeout allowed.

    Attributes:
        message: The cause.
        code: A stable name of the cause, such as "not_found".
        happened: Whether the call took effect. After "maybe", read before you write again.
        retry: Whether the same call can succeed: "now", "after" `retry_after` seconds, or "never".
    """

    def __init__(
        self,
        message: str,
        code: str,
        happened: Literal["no", "maybe", "yes"],
        retry: Literal["now", "after", "never"],
        retry_after: float | None,
    ) -> None:
        super().__init__(message, code, happened, retry, retry_after)
        self.message = message
        self.code = code
        self.happened = happened
        self.retry = retry
        self.retry_after = retry_after

    def __str__(self) -> str:
        retry = f"after {self.retry_after} s" if self.retry == "after" else self.retry
        return f"{self.message} (code {self.code}; happened: {self.happened}; retry: {retry})"


class InvalidArgument(Error):
    """An argument is malformed, too large, or not supported by the keyspace's protocol."""


class NotFound(Error):
    """A keyspace, stream, lease or job does not exist."""


class AlreadyExists(Error):
    """The name is in use."""


class PreconditionFailed(Error):
    """A lock is no longer held, another worker has the message, or a job has failed."""


class OutOfBounds(PreconditionFailed):
    """An increment would have passed its `min` or `max`."""


class ConcurrentValues(PreconditionFailed):
    """A get or scan has found a leaderless key with differing values. `versions` reads them all."""


class JobFailed(PreconditionFailed):
    """The job whose result was awaited has failed for good, or was cancelled."""


class Compacted(Error):
    """The history that a watch or snapshot needs was removed."""


class Conflict(Error):
    """A transaction conflicted with others until its timeout."""


class PermissionDenied(Error):
    """The login failed, or the user lacks a permission."""


class Unavailable(Error):
    """The cluster cannot serve the call at present."""


class Timeout(Error):
    """A call, or the wait for a lock, has taken too long."""


class NeverRetry(Exception):
    """A handler raises it to make its job a dead letter at once: `raise NeverRetry("no such user") from error`."""


class RetryLater(Exception):
    """A handler raises it to have its job come again after `delay` or `at` a time, without using a try.

    A delay below zero counts as 0.
    """

    def __init__(self, delay: Seconds | None = None, *, at: datetime | None = None) -> None:
        seconds = delay.total_seconds() if isinstance(delay, timedelta) else delay
        is_past = isinstance(seconds, int | float) and seconds < 0
        self._due = postponement(0 if is_past else delay, at)
        super().__init__(delay if at is None else at)

    def __reduce__(self) -> tuple[object, ...]:
        # The default would call the constructor, and pass `at` as the delay.
        return _unpickle, (type(self), self.args), self.__dict__


def _unpickle(kind: type[RetryLater], arguments: tuple[object, ...]) -> RetryLater:
    return kind.__new__(kind, *arguments)


_CLASSES: dict[str, type[Error]] = {
    **dict.fromkeys(["invalid_argument", "too_large", "unsupported", "future_revision"], InvalidArgument),
    **dict.fromkeys(["unauthenticated", "permission_denied"], PermissionDenied),
    **dict.fromkeys(["not_leader", "no_leader", "stale_epoch", "unreachable", "shutting_down"], Unavailable),
    **dict.fromkeys(["overloaded", "disk_full", "damaged"], Unavailable),
    "not_found": NotFound,
    "already_exists": AlreadyExists,
    "precondition_failed": PreconditionFailed,
    "compacted": Compacted,
    "conflict": Conflict,
    "deadline_exceeded": Timeout,
}


def _create(
    message: str,
    code: str,
    happened: Literal["no", "maybe", "yes"],
    retry: Literal["now", "after", "never"],
    retry_after: float | None,
) -> Error:
    """Called by the native module."""
    return _CLASSES.get(code, Error)(message, code, happened, retry, retry_after)
