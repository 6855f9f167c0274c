"""The client of a cluster."""

import logging
import os
import sys
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from datetime import datetime, timedelta
from functools import partial
from typing import Literal, TypeVar, Unpack, overload

from .. import _native
from .._arguments import Traceparent, header_pairs
from .._causes import reason_text
from .._process import Outbox
from ..errors import Error
from ..values import Data, Seconds, SnapshotPart, SubjectMessage
from ._feed import Resource, has_crashed
from ._jobs import Job
from ._keyspace import Cache, Keyspace, Snapshot
from ._run import MaybeAwaitable, Opening, opening, run
from ._runner import Handler, Runner, RunningJob, WorkOptions, start_runner
from ._streams import Delivery, Stream
from ._subjects import Subscription
from ._transaction import Transaction, transact

T = TypeVar("T")


def connect(
    endpoints: str | Sequence[str] | None = None,
    *,
    timeout: Seconds = 10,
    tls_dir: str | os.PathLike[str] | None = None,
    user: str | None = None,
    password: str | None = None,
    region: str | None = None,
    traceparent: Traceparent | None = None,
) -> "Opening[Client]":
    """Connects to a cluster through any of its nodes.

    Arguments that are missing come from ATOLL_ENDPOINTS, ATOLL_TLS_DIR, ATOLL_USER, ATOLL_PASSWORD_FILE and
    ATOLL_REGION.

    Args:
        endpoints: "host:port", several separated by commas, or a list. By default 127.0.0.1:7400.
        timeout: The limit of each call, with its retries.
        tls_dir: A folder with ca.crt, and with tls.crt and tls.key for a client certificate.
        region: Where this program runs; reads prefer its replicas. By default that of the fastest endpoint.
        traceparent: Returns the present span, or None. That becomes the header "traceparent" of each message that is
            published to a stream without one.
    """
    if traceparent is not None and not callable(traceparent):
        raise TypeError(f"traceparent must be a function, not {type(traceparent).__name__}")
    if endpoints is None:
        endpoints = os.environ.get("ATOLL_ENDPOINTS") or "127.0.0.1:7400"
    seeds = endpoints.split(",") if isinstance(endpoints, str) else list(endpoints)
    user, login = user or os.environ.get("ATOLL_USER"), None
    if user:
        if password is None and (path := os.environ.get("ATOLL_PASSWORD_FILE")):
            password = _native.read_password(path)
        if password is None:
            raise ValueError(f"user {user} needs a password, or ATOLL_PASSWORD_FILE")
        login = (user, password)
    elif password is not None:
        raise ValueError("a password needs a user")
    tls_dir = tls_dir or os.environ.get("ATOLL_TLS_DIR") or None
    region = region or os.environ.get("ATOLL_REGION") or None
    return opening(_native.connect(seeds, timeout, tls_dir, login, region), partial(Client, traceparent=traceparent))


class Client(Resource):
    """A connection to all nodes of a cluster. Threads and tasks may share it; a forked process needs its own."""

    def __init__(self, native: _native.Client, traceparent: Traceparent | None = None) -> None:
        self._traceparent = traceparent
        self._open: _native.Client | None = native
        self._outbox: Outbox | None = None

    @property
    def _native(self) -> _native.Client:
        if self._open is None:
            raise RuntimeError("the client is closed")
        return self._open

    async def close(self) -> None:
        """Flushes, and releases this client's locks and messages.

        Its workers then raise PreconditionFailed. Keyspaces and other objects that were made from it stay usable, and
        the connections end with the last of them.
        """
        await self._close(has_crashed=False)

    async def __aexit__(self, *error: object) -> None:
        await (self._close(has_crashed=True) if has_crashed(error) else self.close())

    async def _close(self, *, has_crashed: bool) -> None:
        native, self._open = self._open, None
        outbox, self._outbox = self._outbox, None
        is_handling_error = sys.exc_info()[1] is not None
        if native is not None:
            try:
                if outbox is not None:
                    outbox.flushed = outbox.published
                    await run(native.flush())
            except Error as error:
                # Messages arrive at most once, so a connection that broke earlier does not fail the program.
                if error.code != "indeterminate" and not is_handling_error:
                    raise
                logging.getLogger("atoll").warning("messages of publish may be lost: %s", error)
            finally:
                await run(native.close(has_crashed))

    def keyspace(
        self, name: str = "default", *, copies: Literal["auto", "one", "quorum", "all", "local"] | None = None
    ) -> Keyspace:
        """Returns a keyspace without a request.

        `copies` is how many replicas of a leaderless one must respond. The default, "auto", is a majority, or fewer
        in a partition. "local" is a majority of those in this region.
        """
        return Keyspace(self._native.keyspace(name, copies), name, self._traceparent)

    async def create_keyspace(
        self,
        name: str,
        *,
        protocol: Literal["raft", "primary-backup", "leaderless"] = "raft",
        replicas: int | None = None,
        min_in_sync: int | None = None,
        shards: int | None = None,
        split: Sequence[Data] = (),
        regions_of: str | None = None,
        settings_of: str | None = None,
    ) -> Keyspace:
        """Creates a keyspace with a number of `shards`, or with shards that start at the keys in `split`.

        A primary-backup keyspace acknowledges a write only when `min_in_sync` replicas have it, by default 2.

        It gets the region policy of the keyspace `regions_of`. To replace the keyspace `settings_of`, it gets the
        protocol, the replicas, the regions and the options of that one, where they differ from the defaults.
        """
        if regions_of is not None and settings_of is not None:
            raise ValueError("settings_of includes the regions, and so excludes regions_of")
        if min_in_sync is not None and settings_of is not None:
            raise ValueError("settings_of includes the minimum of in-sync replicas, and so excludes min_in_sync")
        copies = (replicas, min_in_sync)
        await run(self._native.create_keyspace(name, protocol, copies, shards, split, (regions_of, settings_of)))
        return self.keyspace(name)

    async def drop_keyspace(self, name: str) -> None:
        """Deletes a keyspace with all its data."""
        await run(self._native.drop_keyspace(name))

    async def rename_keyspace(self, old: str, new: str, *, replace: bool = False) -> None:
        """Renames a keyspace. With `replace`, one that has the new name is dropped in the same step.

        That one passes on its quota and its settings for splits and history.
        """
        await run(self._native.rename_keyspace(old, new, replace))

    async def keyspaces(self) -> list[str]:
        """Returns the names of the keyspaces that the user may use, in order."""
        return await run(self._native.keyspaces())

    @overload
    async def transaction(self, function: Callable[[Transaction], Awaitable[T]]) -> T: ...
    @overload
    async def transaction(self, function: Callable[[Transaction], T]) -> T: ...
    async def transaction(self, function: Callable[[Transaction], MaybeAwaitable[T]]) -> T:
        """Calls `function`, commits its reads and writes atomically, and returns its result.

        After a conflict the function is called again, so it must have no other effects. If it raises, nothing is
        written. A lazy result, such as a `map`, is evaluated before the commit.
        """
        settled: set[Delivery] = set()
        try:
            return await transact(self._native.transaction(), function, settled)
        except BaseException as error:
            # Also after a cancellation, so that the messages come again unless the program settles them.
            for delivery in settled:
                delivery._native.on_failed_transaction(reason_text(error))
            raise

    def work(self, streams: Sequence[Stream], handler: Handler, **options: Unpack[WorkOptions]) -> Opening[Runner]:
        """As `Stream.work`, for several streams. A job of an earlier one begins first, unless there are `weights`."""
        return start_runner(streams, handler, options)

    def work_in_transaction(
        self,
        streams: Sequence[Stream],
        handler: Callable[[Transaction, RunningJob], MaybeAwaitable[object]],
        **options: Unpack[WorkOptions],
    ) -> Opening[Runner]:
        """As `Stream.work_in_transaction`, for several streams as in `work`."""
        return start_runner(streams, handler, options, in_transaction=True)

    def snapshot(self, *keyspaces: str, as_of: datetime | timedelta | None = None) -> Opening[Snapshot]:
        """Takes a view of these keyspaces at one moment, while writes continue.

        `as_of` selects a past moment, by its time or its age. A time without a zone is local.
        """
        if isinstance(as_of, timedelta):
            seconds = time.time() - as_of.total_seconds()
        elif isinstance(as_of, datetime):
            # Half a microsecond, so that a whole millisecond is not rounded down to the one before.
            seconds = as_of.timestamp() + 5e-7
        elif as_of is None:
            seconds = None
        else:
            raise TypeError(f"as_of must be a datetime or a timedelta, not {type(as_of).__name__}")
        return opening(self._native.snapshot(keyspaces, seconds), Snapshot)

    def resume_snapshot(self, parts: Iterable[SnapshotPart]) -> Opening[Snapshot]:
        """Opens a snapshot, for example in another process, from all its `parts` or all of some keyspaces.

        Raises NotFound if a keyspace was dropped, renamed or replaced since.
        """
        ordered = sorted(parts, key=lambda part: (part.keyspace, part.start))
        starts = {(part.keyspace, part.start) for part in ordered}
        needed = {(part.keyspace, key) for part in ordered for key in (b"", part.end) if key is not None}
        if missing := sorted(needed - starts):
            raise ValueError("the part of keyspace {} that starts at {!r} is missing".format(*missing[0]))
        return opening(self._native.resume_snapshot(ordered), Snapshot)

    async def cache(
        self, keyspace: str = "default", *, prefix: Data = "", max_age: Seconds = 1, memory: int = 64 << 20
    ) -> Cache:
        """Caches the keys with `prefix` in `memory` bytes. Even during faults no get is older than `max_age`."""
        return Cache(await run(self._native.cache(keyspace, prefix, max_age, memory)))

    async def publish(
        self, subject: str, body: Data, *, headers: Mapping[str, str] | None = None, reply: str | None = None
    ) -> None:
        """Sends a message to the present subscribers, at most once.

        `flush` waits until it has left; so do `close` and the orderly end of the program.
        """
        call = self._native.publish(subject, body, header_pairs(headers), reply)
        outbox = self._outbox = self._outbox or Outbox(self._native)
        await run(call)
        outbox.published += 1

    async def request(
        self, subject: str, body: Data, *, headers: Mapping[str, str] | None = None, timeout: Seconds | None = None
    ) -> SubjectMessage:
        """Publishes a message and returns the first response."""
        return SubjectMessage(*await run(self._native.request(subject, body, header_pairs(headers), timeout)))

    def subscribe(self, pattern: str, *, queue: str | None = None) -> Opening[Subscription]:
        """Receives the subjects that match: `*` is one token, `>` the rest. In a `queue` one member gets each."""
        return opening(self._native.subscribe(pattern, queue), Subscription)

    async def flush(self) -> None:
        """Waits until the node has forwarded all messages of `publish`."""
        outbox = self._outbox
        published = outbox.published if outbox else 0
        await run(self._native.flush())
        if outbox:
            outbox.flushed = published

    async def submit_job(
        self,
        function: str | None = None,
        *,
        input: str | os.PathLike[str] | Sequence[str | os.PathLike[str]],
        output: str | os.PathLike[str] | None = None,
        map: str | None = None,
        reduce: str | None = None,
        parts: int | None = None,
        skip_bad: int = 0,
        options: Mapping[str, str] | None = None,
    ) -> Job:
        """Starts a MapReduce job, as `atoll job run` does: a built-in `function`, or the commands `map` and `reduce`.

        Args:
            input: Files, folders, patterns or "keyspace:NAME".
            output: A folder or "keyspace:NAME". Without it, `Job.lines` reads the output.
            options: Flags of `atoll job run` for tables, such as {"key": "customer"}.
        """
        inputs = [input] if isinstance(input, str | os.PathLike) else input
        spec = {
            "function": function,
            "map": map,
            "reduce": reduce,
            "inputs": [os.fspath(one) for one in inputs],
            "output": None if output is None else os.fspath(output),
            "parts": parts,
            "skip_bad": skip_bad,
            "options": list((options or {}).items()),
        }
        return Job(await run(self._native.submit_job(spec)))

    def job(self, id: int) -> Job:
        """Returns a job that was submitted earlier."""
        return Job(self._native.job(id))
