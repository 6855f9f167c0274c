"""Locks, semaphores, elections and leases."""

import sys
import warnings
from collections.abc import AsyncIterator, Callable
from typing import Self

from .. import _native
from .._arguments import having
from ..values import Data, Seconds
from ._feed import Resource
from ._run import Opening, opening, run


class HeldLock(Resource):
    """A lock, or permits of a semaphore. It is renewed until it is released.

    Use it in `with`, or call `release`. If nothing refers to it any more, it stays held until its client is closed.

    A paused process can lose it unawares. Let the cluster check it with `guarded_by`, or give other systems `token`.
    """

    def __init__(self, native: _native.Held) -> None:
        self._native = native
        self._is_used = False

    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        if not is_finalizing() and self._native.is_held():
            self._native.hold_until_lost()
            warnings.warn(
                f"{self._native.name()!r} stays held until its client is closed, "
                f"because nothing refers to its {type(self).__name__}: "
                "use it in `with`, or keep it in a variable until you call release()",
                RuntimeWarning,
                stacklevel=2,
            )

    async def __aenter__(self) -> Self:
        if self._is_used:
            raise RuntimeError("this is one acquisition of a lock: acquire it again for each `with`")
        self._is_used = True
        return self

    @property
    def token(self) -> int:
        """The fencing token, which is higher than that of every earlier holder."""
        return self._native.token()

    @property
    def valid_for(self) -> float:
        """The seconds for which it is certain to be held; 0 once it is lost or released."""
        return self._native.valid_for()

    async def release(self) -> None:
        """Lets the next waiter in. Later calls do nothing.

        If the call is cancelled or times out, the release continues in the background.
        """
        self._is_used = True
        await run(self._native.release())

    async def close(self) -> None:
        await self.release()


class Leader(HeldLock):
    """The leadership of an election; releasing it resigns."""

    async def proclaim(self, value: Data) -> None:
        """Changes the value that observers see."""
        await run(self._native.proclaim(value))


class Semaphore:
    """A number of permits, which are granted in the order of the requests."""

    def __init__(self, keyspace: _native.Keyspace, name: Data) -> None:
        self._keyspace = keyspace
        self.name = name

    async def set_limit(self, permits: int) -> None:
        """Creates the semaphore or changes its limit."""
        await run(self._keyspace.set_semaphore_limit(self.name, permits))

    def acquire(self, permits: int = 1, *, wait: Seconds | None = None, ttl: Seconds = 15) -> Opening[HeldLock]:
        """Waits for permits, as `Keyspace.lock` does for a lock."""
        return opening(self._keyspace.acquire_permits((self.name, wait, ttl), permits), HeldLock)


class Election:
    """Chooses one leader among its candidates."""

    def __init__(self, keyspace: _native.Keyspace, name: Data) -> None:
        self._keyspace = keyspace
        self.name = name

    def campaign(self, value: Data, *, wait: Seconds | None = None, ttl: Seconds = 15) -> Opening[Leader]:
        """Waits until this client leads, and shows `value` to observers."""
        return opening(self._keyspace.campaign((self.name, wait, ttl), value), Leader)

    async def leader(self) -> bytes | None:
        """Returns the leader's value, or None."""
        return await run(self._keyspace.leader(self.name))

    async def observe(self) -> AsyncIterator[bytes | None]:
        """Yields the leader's value now and after each change. A slow reader skips to the latest."""
        leaders = self._keyspace.observe(self.name)
        while (change := await run(leaders.next(None))) is not None:
            yield change[0]


class Lease(Resource):
    """Keys that are put with it are deleted when it is closed.

    It is renewed while the program refers to it. Afterwards, and when this process ends, it expires after its ttl.
    """

    def __init__(self, native: _native.Lease) -> None:
        self._native = native

    def __del__(self) -> None:
        self._native.let_expire()

    @property
    def is_lost(self) -> bool:
        """Whether it may have expired."""
        return self._native.is_lost()

    async def close(self) -> None:
        """Deletes its keys. If the call is cancelled or times out, that continues in the background."""
        await run(self._native.revoke())


def native_lock(held: HeldLock) -> _native.Held:
    return having("_native", held, "a guard must be a HeldLock")._native


def native_lease(lease: Lease | None) -> _native.Lease | None:
    return None if lease is None else having("_native", lease, "lease must be a Lease")._native
