"""Keys and values."""

from collections import deque
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping, Set
from typing import Any

from .. import _native
from .._arguments import Traceparent
from ..values import CacheStats, Data, Entry, Event, Seconds, SnapshotPart, Versions, Written
from ._feed import Feed, Resource
from ._locks import Election, HeldLock, Lease, Semaphore, native_lease, native_lock
from ._run import Opening, opening, run
from ._streams import Stream, position_text


class Keyspace:
    """A named set of keys, locks and streams.

    A write takes effect once, also if it is retried. A range is the keys that begin with `prefix`, from `start` up to
    but excluding `end`; each of the three is optional.
    """

    def __init__(self, native: _native.Keyspace, name: str, traceparent: Traceparent | None = None) -> None:
        self._native = native
        self._traceparent = traceparent
        self.name = name
        self._guards: tuple[HeldLock, ...] = ()

    def __repr__(self) -> str:
        return f"<Keyspace {self.name}>"

    def with_timeout(self, timeout: Seconds) -> "Keyspace":
        """Returns the keyspace with another limit for each call."""
        return self._derive(self._native.with_timeout(timeout))

    def guarded_by(self, held: HeldLock) -> "Keyspace":
        """Returns the keyspace with guarded writes, which raise PreconditionFailed once `held` is lost or released.

        That holds for keys in any shard, and for publishes and acks on its streams.
        """
        return self._derive(self._native.guarded_by(native_lock(held)), held)

    def _derive(self, native: _native.Keyspace, *guards: HeldLock) -> "Keyspace":
        derived = Keyspace(native, self.name, self._traceparent)
        derived._guards = self._guards + guards
        return derived

    async def get(self, key: Data, *, max_age: Seconds | None = None) -> bytes | None:
        """Returns the value, or None. With `max_age`, any replica that is no older may respond."""
        return await run(self._native.get(key) if max_age is None else self._native.get_stale(key, max_age))

    async def entry(self, key: Data) -> Entry | None:
        """Returns the value with its revisions, or None."""
        found = await run(self._native.entry(key))
        return None if found is None else Entry(*found)

    async def put(
        self, key: Data, value: Data, *, ttl: Seconds | None = None, lease: Lease | None = None, keep_ttl: bool = False
    ) -> None:
        """Sets a key. It is deleted after `ttl`, or when `lease` ends.

        With `keep_ttl` it keeps its expiry time or lease, and the call raises NotFound if the key does not exist.
        """
        await run(self._native.put((key, value, ttl, native_lease(lease), keep_ttl)))

    async def increment(
        self, key: Data, amount: int = 1, *, min: int | None = None, max: int | None = None, ttl: Seconds | None = None
    ) -> int:
        """Adds to the decimal number that is a key's value, and returns the sum. A missing key counts as 0.

        It raises OutOfBounds instead of passing `min` or `max`. `ttl` applies unless the key expires already. For a
        leaderless keyspace, see `add`.
        """
        return await run(self._native.increment((key, amount, min, max, ttl)))

    async def put_many(self, pairs: Mapping[str, Data] | Mapping[bytes, Data] | Iterable[tuple[Data, Data]]) -> int:
        """Sets many keys, and returns the number of transactions that this took.

        Up to 512 keys and 1 MiB in 64 shards are one transaction; a larger call may fail in part.
        `pairs` is a dict, a pandas Series with the keys as its index, or (key, value) pairs.
        """
        return await run(self._native.put_many(list(_pairs(pairs))))

    async def delete(self, key: Data) -> bool:
        """Deletes a key, and returns whether it existed."""
        return await run(self._native.delete(key))

    async def delete_range(
        self, prefix: Data | None = None, *, start: Data | None = None, end: Data | None = None, atomic: bool = True
    ) -> int:
        """Deletes a range in one transaction, and returns the number of keys. All keys have the prefix "".

        With `atomic=False` it deletes in batches, so the range may exceed the limits of a transaction.
        """
        return await run(self._native.delete_range(stated_range(prefix, start, end), atomic))

    def scan(
        self,
        prefix: Data | None = None,
        *,
        start: Data | None = None,
        end: Data | None = None,
        limit: int | None = None,
        reverse: bool = False,
        keys_only: bool = False,
        max_age: Seconds | None = None,
    ) -> "Scan":
        """Returns a range in key order. In a strict keyspace, each iteration shows the moment at which it begins.

        With `max_age`, any replica that is no older may respond, and each shard shows another moment.
        """
        options = dict(limit=limit, reverse=reverse, keys_only=keys_only, max_age=max_age)
        return Scan(self._native.scan((prefix, start, end), options))

    def watch(
        self,
        prefix: Data | None = None,
        *,
        start: Data | None = None,
        end: Data | None = None,
        position: str | bytes | None = None,
    ) -> "Opening[Watch]":
        """Receives all later changes of a range, or those after the `position` of an earlier watch of it."""
        return opening(self._native.watch((prefix, start, end), position_text(position)), lambda it: Watch(*it))

    async def versions(self, key: Data) -> Versions:
        """Returns all concurrent values of a key in a leaderless keyspace."""
        return Versions(*await run(self._native.versions(key)))

    async def put_copies(self, key: Data, value: Data) -> Written:
        """Sets a key of a leaderless keyspace as `put` does, and returns how many replicas took part."""
        return Written(*await run(self._native.put_copies(key, value)))

    async def put_after(self, context: str, key: Data, value: Data) -> Written:
        """Replaces only the values that `versions` has returned with this context. Others stay beside the new one."""
        return Written(*await run(self._native.put_after(context, key, value)))

    async def delete_after(self, context: str, key: Data) -> Written:
        """Deletes only the values that `versions` has returned with this context."""
        return Written(*await run(self._native.delete_after(context, key)))

    async def add(self, key: Data, amount: int = 1) -> Written:
        """Adds to a counter of a leaderless keyspace. Concurrent additions all count."""
        return Written(*await run(self._native.add(key, amount)))

    async def counter(self, key: Data) -> int:
        """Returns a counter; 0 if it was never changed."""
        return await run(self._native.counter(key))

    async def insert(self, key: Data, element: Data) -> Written:
        """Adds an element to a set of a leaderless keyspace."""
        return Written(*await run(self._native.insert(key, element)))

    async def remove(self, key: Data, element: Data) -> bool:
        """Removes an element from a set, and returns whether the replica had it."""
        return await run(self._native.remove(key, element))

    async def elements(self, key: Data) -> set[bytes]:
        """Returns a set."""
        return set(await run(self._native.elements(key)))

    def lease(self, ttl: Seconds = 15, *, key: Data | None = None) -> Opening[Lease]:
        """Grants a lease, which is renewed while the program refers to it and has not closed it.

        With `key` it is valid in that key's shard only. Without, it is valid for all keys.
        """
        return opening(self._native.grant_lease(ttl, key), Lease)

    def lock(
        self, name: Data, *, shared: bool = False, wait: Seconds | None = None, ttl: Seconds = 15
    ) -> Opening[HeldLock]:
        """Waits for a lock in a fair queue, and raises Timeout after `wait`. With 0 it takes only a free lock.

        Use the result in `with`, or keep it. The cluster releases the lock if this process does not respond for `ttl`.
        It is not reentrant.
        """
        return opening(self._native.lock((name, wait, ttl), shared), HeldLock)

    def semaphore(self, name: Data) -> Semaphore:
        """Returns a semaphore, without a request."""
        return Semaphore(self._native, name)

    def election(self, name: Data) -> Election:
        """Returns an election, without a request."""
        return Election(self._native, name)

    async def streams(self) -> list[bytes]:
        """Returns the names of all streams, in order, with those of dead letters."""
        return await run(self._native.streams())

    def stream(self, name: Data) -> Stream:
        """Returns a stream, without a request."""
        return Stream(self._native.stream(name), self.name, name, self._guards, self._traceparent)


def _pairs(given: Any) -> Iterator[tuple[Data, Data]]:
    """Refuses what would unpack into something else than keys and values."""
    if (columns := getattr(given, "columns", None)) is not None and not callable(columns):
        raise TypeError('put_many got a table: give it two columns, as in zip(table["key"], table["value"])')
    for pair in given.items() if hasattr(given, "items") else given:
        if type(pair) is not tuple and isinstance(pair, str | bytes | Mapping | Set):
            raise TypeError(f"put_many needs a dict or (key, value) pairs, got an item of type {type(pair).__name__}")
        key, value = pair
        yield key, value


def stated_range(
    prefix: Data | None, start: Data | None, end: Data | None
) -> tuple[Data | None, Data | None, Data | None]:
    """A range to delete: a missing argument must not mean all keys."""
    if prefix is None and start is None and end is None:
        raise ValueError('give a prefix, a start or an end; the prefix "" deletes all keys')
    return prefix, start, end


class Scan:
    """A range of entries, which is read page by page each time that it is iterated.

    It is also an Arrow stream, which pyarrow, pandas, Polars and DuckDB read, with the columns key, value and revision.
    """

    def __init__(self, native: _native.Scan, *, text: bool = False) -> None:
        self._native = native
        self._text = text

    async def __aiter__(self) -> AsyncIterator[Entry]:
        pages = self._native.pages()
        while (page := await run(pages.next(None))) is not None:
            for entry in page:
                yield Entry(*entry)

    async def count(self) -> int:
        """Counts the keys without fetching them, and without the scan's limit."""
        return await run(self._native.count())

    def as_text(self) -> "Scan":
        """Returns the scan with strings instead of bytes in Arrow. Data that is not UTF-8 is then an error."""
        return Scan(self._native, text=True)

    def __arrow_c_stream__(self, requested_schema: object = None) -> object:
        return self._native.arrow_stream(self._text)


class Watch(Feed[Event]):
    """The changes of a range: those of one key in order, none missing, also through failures of nodes.

    Attributes:
        position: Where a new watch continues. Events that arrived together advance it after the last of them, so
            the new watch may repeat some.
    """

    def __init__(self, position: str, cursor: "_native.Cursor[_native._Changes]") -> None:
        super().__init__(cursor)
        self.position = self._position_after = position
        self._events: deque[Event] = deque()

    async def next(self, timeout: Seconds | None = None) -> Event | None:
        while not self._events:
            self.position = self._position_after
            if (changes := await run(self._cursor.next(timeout))) is None:
                return None
            events, self._position_after = changes
            if events is None:
                self.position = self._position_after
                return None
            self._events.extend(Event(*event) for event in events)
        if len(self._events) == 1:
            self.position = self._position_after
        return self._events.popleft()


class Snapshot(Resource):
    """Keyspaces at one moment. The cluster keeps the history for it until it is closed and its scans are gone."""

    def __init__(self, native: _native.Snapshot) -> None:
        self._open: _native.Snapshot | None = native

    @property
    def _native(self) -> _native.Snapshot:
        if self._open is None:
            raise RuntimeError("the snapshot is closed")
        return self._open

    @property
    def parts(self) -> list[SnapshotPart]:
        """One part for each shard: the ranges by which to divide work, and the argument of `Client.resume_snapshot`."""
        return [SnapshotPart(*part) for part in self._native.parts()]

    async def get(self, keyspace: Keyspace | str, key: Data) -> bytes | None:
        """Returns the value that the key had."""
        return await run(self._native.get(name_of(keyspace), key))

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
    ) -> Scan:
        """Returns a range as it was."""
        return Scan(
            self._native.scan(
                name_of(keyspace), (prefix, start, end), dict(limit=limit, reverse=reverse, keys_only=keys_only)
            )
        )

    async def close(self) -> None:
        self._open = None


def name_of(keyspace: Keyspace | str) -> str:
    return keyspace if isinstance(keyspace, str) else keyspace.name


class Cache:
    """A keyspace with a cache in this process, which the cluster invalidates."""

    def __init__(self, native: _native.Cache) -> None:
        self._native = native

    @property
    def stats(self) -> CacheStats:
        return CacheStats(*self._native.stats())

    async def get(self, key: Data) -> bytes | None:
        """Returns the value, or None."""
        return await run(self._native.get(key))

    async def put(self, key: Data, value: Data) -> None:
        """Sets a key in the cluster. The next get sees it."""
        await run(self._native.put(key, value))

    async def delete(self, key: Data) -> bool:
        """Deletes a key in the cluster, and returns whether it existed."""
        return await run(self._native.delete(key))
