# Generated from atoll/aio by generate.py. Do not edit.
"""The argument of a transaction's function, and the attempts to commit it."""

import inspect
import itertools
from collections.abc import Callable, Mapping
from datetime import datetime
from typing import Any, TypeVar, cast

from .. import _native
from .._arguments import due_time, naming, postponement
from .._causes import reason_text
from ..errors import Error, Timeout
from ..values import Backoff, Data, Published, Seconds
from ._keyspace import Keyspace, name_of, stated_range
from ._locks import HeldLock, Lease, native_lease, native_lock
from ._run import resolve, run
from ._streams import Delivery, Stream

T = TypeVar("T")
# These call a function or advance another iterator only when they are iterated.
_LAZY = (map, filter, zip, enumerate, itertools.starmap, itertools.chain)


class Publication:
    """A message of `Transaction.publish`. Return it from the function, and read it after the commit."""

    def __init__(self, native: _native.Publication) -> None:
        self._native = native

    @property
    def offset(self) -> int:
        """The offset of the message, or of the earlier one with its id."""
        return self._result().offset

    @property
    def duplicate(self) -> bool:
        """Whether the message was left out, because the stream had a recent one with its id."""
        return self._result().duplicate

    @property
    def job_id(self) -> str:
        """What names the message as a job."""
        return _committed("message", self._native.job_id())

    def _result(self) -> Published:
        return Published(*_committed("message", self._native.result()))


class Cancellation:
    """A cancel of `Transaction.cancel_job`. Return it from the function, and read it after the commit."""

    def __init__(self, native: _native.Cancellation) -> None:
        self._native = native

    @property
    def is_cancelled(self) -> bool:
        """False if the cancel came too late."""
        return _committed("cancel", self._native.is_cancelled())

    def __bool__(self) -> bool:
        return self.is_cancelled


def _committed(step: str, result: T | None) -> T:
    if result is None:
        raise RuntimeError(f"the {step} has no result: its transaction is not committed, or the response was lost")
    return result


class Transaction:
    """One attempt of `Client.transaction`, over any strict keyspaces.

    Writes are buffered until the commit, and reads see them. Writing to a keyspace from `guarded_by` makes the whole
    transaction depend on its locks.
    """

    def __init__(self, native: _native.Transaction) -> None:
        self._open: _native.Transaction | None = native
        self._guards: set[HeldLock] = set()
        self._settled: list[Delivery] = []

    @property
    def _native(self) -> _native.Transaction:
        if self._open is None:
            raise RuntimeError("the transaction has ended: use it only inside its function")
        return self._open

    def _to_write(self, target: Keyspace | Stream | str) -> str:
        for held in () if isinstance(target, str) else target._guards:
            self.guarded_by(held)
        return target.keyspace if isinstance(target, Stream) else name_of(target)

    def get(self, keyspace: Keyspace | str, key: Data) -> bytes | None:
        """Returns the value, or None."""
        return run(self._native.get(name_of(keyspace), key))

    def scan(
        self,
        keyspace: Keyspace | str,
        prefix: Data | None = None,
        *,
        start: Data | None = None,
        end: Data | None = None,
        limit: int | None = None,
        reverse: bool = False,
        keys_only: bool = False,
    ) -> dict[bytes, bytes]:
        """Returns a range of at most 100,000 keys and 64 MiB, with the options of `Keyspace.scan`.

        A key that is added to it meanwhile is a conflict. With `limit`, changes beyond the last key are none.
        """
        return dict(run(self._native.scan(name_of(keyspace), (prefix, start, end), limit, reverse, keys_only)))

    def put(
        self,
        keyspace: Keyspace | str,
        key: Data,
        value: Data,
        *,
        ttl: Seconds | None = None,
        lease: Lease | None = None,
        keep_ttl: bool = False,
    ) -> None:
        """Sets a key, as `Keyspace.put` does."""
        put = (key, value, ttl, native_lease(lease), keep_ttl)
        self._native.put(self._to_write(keyspace), put)

    def increment(
        self,
        keyspace: Keyspace | str,
        key: Data,
        amount: int = 1,
        *,
        min: int | None = None,
        max: int | None = None,
        ttl: Seconds | None = None,
    ) -> None:
        """Adds to a number at the commit, as `Keyspace.increment` does. It reads nothing, so it causes no retry.

        The transaction can't read the key afterwards, and can't also put or delete it.
        """
        self._native.increment(self._to_write(keyspace), (key, amount, min, max, ttl))

    def delete(self, keyspace: Keyspace | str, key: Data) -> None:
        """Deletes a key."""
        self._native.delete(self._to_write(keyspace), key)

    def delete_range(
        self,
        keyspace: Keyspace | str,
        prefix: Data | None = None,
        *,
        start: Data | None = None,
        end: Data | None = None,
    ) -> None:
        """Deletes a range."""
        self._native.delete_range(self._to_write(keyspace), stated_range(prefix, start, end))

    def publish(
        self,
        stream: Stream,
        body: Data,
        *,
        key: Data = "",
        id: Data | None = None,
        headers: Mapping[str, Data] | None = None,
        delay: Seconds = 0,
        at: datetime | None = None,
        name: Data | None = None,
        keep_existing: bool = False,
        keep: Seconds | None = None,
        tries: int | None = None,
        backoff: Backoff | None = None,
    ) -> Publication:
        """Appends a message, as `Stream.publish_job` does. After the commit, the result tells of a duplicate."""
        message = stream._message(body, key, id, headers, delay, tries, backoff)
        if (named := naming(name, keep_existing, keep)) is not None:
            due = None if at is None else due_time(at, delay)
            return Publication(self._native.publish_named(self._to_write(stream), stream.name, message, due, named))
        if at is not None:
            return Publication(
                self._native.publish_at(self._to_write(stream), stream.name, message, due_time(at, delay))
            )
        return Publication(self._native.publish(self._to_write(stream), stream.name, message))

    def cancel_job(self, stream: Stream, job_id: Data) -> Cancellation:
        """Cancels a job, as `Stream.cancel_job` does. The transaction also commits if that comes too late."""
        return Cancellation(self._native.cancel_job(self._to_write(stream), stream.name, job_id))

    def cancel_named_job(self, stream: Stream, name: Data) -> Cancellation:
        """As `cancel_job`, for the waiting jobs of a name. A transaction may use each name of a stream once."""
        return Cancellation(self._native.cancel_named_job(self._to_write(stream), stream.name, name))

    def ack(self, delivery: Delivery) -> None:
        """Acknowledges a message. If another worker has it by then, the transaction raises PreconditionFailed."""
        self._native.ack(delivery._native)
        self._settled.append(delivery)

    def nak(
        self, delivery: Delivery, delay: Seconds | None = None, *, reason: str | BaseException | None = None
    ) -> None:
        """Reports a failure: the message comes again after `delay`, as after `Delivery.nak`. Fails like `ack`."""
        self._native.nak(delivery._native, delay, reason_text(reason))
        self._settled.append(delivery)

    def reject(self, delivery: Delivery, reason: str | BaseException | None = None) -> None:
        """Makes a message a dead letter, as `Delivery.reject` does. Fails like `ack`."""
        self._native.reject(delivery._native, reason_text(reason))
        self._settled.append(delivery)

    def postpone(self, delivery: Delivery, delay: Seconds | None = None, *, at: datetime | None = None) -> None:
        """Has a message come again without using a try, as `Delivery.postpone` does. Fails like `ack`."""
        self._native.postpone(delivery._native, *postponement(delay, at))
        self._settled.append(delivery)

    def guarded_by(self, held: HeldLock) -> None:
        """Makes the writes conditional: they raise PreconditionFailed if the lock is not held at the commit."""
        if held not in self._guards:
            self._native.guarded_by(native_lock(held))
            self._guards.add(held)


def call_in(native: _native.Transaction, function: Callable[..., Any], *arguments: object) -> Any:
    """Calls a function with a transaction that a runner commits or repeats."""
    transaction = Transaction(native)
    try:
        return _finished(resolve(function(transaction, *arguments)))
    finally:
        transaction._open = None


def transact(attempts: _native.Attempts, function: Callable[[Transaction], T], settled: set[Delivery]) -> T:
    """Makes the attempts, and adds the messages that they ack or nak to `settled`."""
    result: T | None = None
    error: Exception | None = None
    try:
        while True:
            has_timed_out = isinstance(error, Timeout) and error.happened == "no"
            try:
                native = run(attempts.next(error is None, has_timed_out))
            except Error as failure:
                raise failure from error
            if native is None:
                break
            transaction = Transaction(native)
            try:
                result, error = _finished(resolve(function(transaction))), None
            except Exception as raised:
                # Inconsistent reads may be the cause; then there is another attempt.
                error = raised
            finally:
                transaction._open = None
                settled.update(transaction._settled)
    finally:
        # The traceback of a cancelled task may keep the attempt alive for long, with its turn or its priority.
        attempts.close()
    if error is not None:
        raise error
    for delivery in transaction._settled:
        delivery._worker = None
    return cast(T, result)


def _finished(result: T) -> T:
    """Refuses the result of a function that has not run its body, and so has written nothing."""
    if inspect.iscoroutine(result):
        result.close()
        raise TypeError("the transaction's coroutine would not run: it needs atoll.aio, and must be awaited")
    if inspect.isgenerator(result) or inspect.isasyncgen(result):
        raise TypeError("the transaction's generator would not run: return a list")
    return cast(T, _evaluated(result))


def _evaluated(result: Any) -> Any:
    """Runs the lazy iterators in a result while their writes can still be committed."""
    if type(result) is tuple:
        return tuple(_evaluated(item) for item in result)
    return iter(list(result)) if isinstance(result, _LAZY) or inspect.isgenerator(result) else result
