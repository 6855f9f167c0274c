"""The data source "atoll" for PySpark, which finds it by the name of this package."""

import hashlib
import json
import logging
import threading
import uuid
import zlib
from collections.abc import Iterator, Mapping
from contextlib import suppress
from datetime import timedelta

import pyarrow  # type: ignore[import-untyped]
from pyspark import TaskContext
from pyspark.sql.datasource import (
    DataSource,
    DataSourceArrowWriter,
    DataSourceReader,
    InputPartition,
    WriterCommitMessage,
)
from pyspark.sql.types import BinaryType, StringType, StructType

import atoll

# After a task, its process keeps the snapshot's history for this long, for the tasks that have not started.
HOLD_SECONDS = 60
# The most snapshots that a process keeps so. Each has connections of its own.
HELD_MAX = 16
# The keyspace in which the tasks of an action find its snapshot, and how long they find it there.
ACTIONS = "atoll-spark"
ACTION_TIME_MAX = timedelta(days=7)
ROWS_PER_REQUEST = 4096
CONNECTION_OPTIONS = {"endpoints", "tls_dir", "user", "password", "timeout"}
OPTIONS = {"path", "keyspace", "prefix", "text", "snapshot", "shards", *CONNECTION_OPTIONS}


class DefaultSource(DataSource):
    """Reads and writes the keyspace that the path or the option "keyspace" names."""

    @classmethod
    def name(cls) -> str:
        return "atoll"

    def schema(self) -> str:
        kind = "string" if Options(self.options).is_text else "binary"
        return f"key {kind}, value {kind}, revision bigint"

    def reader(self, schema: StructType) -> "Reader":
        options = Options(self.options)
        kind = StringType() if options.is_text else BinaryType()
        if schema.fieldNames() != ["key", "value", "revision"] or schema["key"].dataType != kind:
            raise ValueError(f"the schema is fixed: {self.schema()}")
        return Reader(options)

    def writer(self, schema: StructType, overwrite: bool) -> "Writer":
        for name in ("key", "value"):
            if name not in schema.fieldNames() or not isinstance(schema[name].dataType, StringType | BinaryType):
                raise ValueError(f"a column {name} of strings or bytes is needed, got {schema.simpleString()}")
        return Writer(Options(self.options), overwrite)


class Options:
    """The options of a read or write."""

    def __init__(self, given: Mapping[str, str]) -> None:
        self.given = dict(given)
        if unknown := sorted(self.given.keys() - OPTIONS):
            raise ValueError(f"unknown option {unknown[0]}; the options are {', '.join(sorted(OPTIONS))}")
        self.keyspace = self.given.get("keyspace") or self.given.get("path", "")
        if not self.keyspace:
            raise ValueError('name the keyspace, as in load("orders")')
        text = self.given.get("text", "false").lower()
        if text not in ("true", "false"):
            raise ValueError(f"the option text is {text}, expected true or false")
        self.is_text = text == "true"
        snapshot = self.given.get("snapshot", "action")
        if snapshot not in ("action", "first"):
            raise ValueError(f"the option snapshot is {snapshot}, expected action or first")
        self.keeps_first_snapshot = snapshot == "first"

    def connect(self) -> atoll.Client:
        get = self.given.get
        timeout = float(get("timeout", 60))
        return atoll.connect(
            get("endpoints"), timeout=timeout, tls_dir=get("tls_dir"), user=get("user"), password=get("password")
        )


class Reader(DataSourceReader):
    """A partition for each shard.

    Spark makes one reader for each `load`, at its first action, and does not tell it of later ones. So the first task
    of an action takes the snapshot, and stores its parts in the keyspace ACTIONS for the other tasks. A user who may
    not write there gets a single task.
    """

    def __init__(self, options: Options) -> None:
        self.options = options
        self.id = uuid.uuid4().hex
        with options.connect() as db, db.snapshot(options.keyspace) as snapshot:
            self.parts = snapshot.parts
            self.is_one_task = not options.keeps_first_snapshot and not _may_store(db, f"{self.id}/")

    def partitions(self) -> list[InputPartition]:
        ranges = [(b"", None)] if self.is_one_task else [(part.start, part.end) for part in self.parts]
        return [InputPartition(keys) for keys in ranges]

    def read(self, partition: InputPartition) -> Iterator[pyarrow.RecordBatch]:
        (start, end), options = partition.value, self.options
        action = f"{self.id}/{'first' if options.keeps_first_snapshot else _action()}"
        snapshot = _take_held(action) or self._open(options.connect(), action)
        scan = snapshot.scan(options.keyspace, options.given.get("prefix"), start=start, end=end)
        try:
            yield from pyarrow.RecordBatchReader.from_stream(scan.as_text() if options.is_text else scan)
        finally:
            _hold(action, snapshot)

    def _open(self, db: atoll.Client, action: str) -> atoll.Snapshot:
        name = self.options.keyspace
        if self.options.keeps_first_snapshot:
            return db.resume_snapshot(self.parts)
        if self.is_one_task:
            return db.snapshot(name)
        actions = db.keyspace(ACTIONS)
        if (stored := actions.get(action)) is None:
            with actions.lock(action) as held:
                if (stored := actions.get(action)) is None:
                    snapshot = db.snapshot(name)
                    actions.guarded_by(held).put(action, _encode(snapshot.parts), ttl=ACTION_TIME_MAX)
                    return snapshot
        return db.resume_snapshot(_decode(name, stored))


def _may_store(db: atoll.Client, key: str) -> bool:
    """Whether ACTIONS can be read and written. It is created if need be."""
    try:
        if ACTIONS not in db.keyspaces():
            with suppress(atoll.AlreadyExists):
                db.create_keyspace(ACTIONS, shards=1)
        db.keyspace(ACTIONS).put(key, "", ttl=1)
        db.keyspace(ACTIONS).get(key)
    except (atoll.Timeout, atoll.Unavailable):
        raise
    except atoll.Error as error:
        logging.getLogger("atoll").warning('reading with one task, unless the option snapshot is "first": %s', error)
        return False
    return True


def _action() -> str:
    """A name that all tasks of the running action share. Actions of RDDs have none, so each stage counts as one."""
    task = TaskContext.get()
    if task is None:
        raise RuntimeError("a partition can be read only in a task of Spark")
    query = task.getLocalProperty("spark.sql.execution.root.id") or task.getLocalProperty("spark.sql.execution.id")
    return f"query/{query}" if query else f"stage/{task.stageId()}"


def _encode(parts: list[atoll.SnapshotPart]) -> bytes:
    """Each part ends where the next one starts."""
    return zlib.compress(json.dumps([(part.shard, part.start.hex(), part.revision) for part in parts]).encode())


def _decode(keyspace: str, stored: bytes) -> list[atoll.SnapshotPart]:
    rows = json.loads(zlib.decompress(stored))
    ends = [*(bytes.fromhex(start) for _, start, _ in rows[1:]), None]
    return [
        atoll.SnapshotPart(keyspace, shard, bytes.fromhex(start), end, revision)
        for (shard, start, revision), end in zip(rows, ends)
    ]


_held: dict[str, tuple[atoll.Snapshot, threading.Timer]] = {}


def _take_held(action: str) -> atoll.Snapshot | None:
    """The snapshot of this process's previous task of the action, if that is still open."""
    if (held := _held.pop(action, None)) is None:
        return None
    held[1].cancel()
    return held[0]


def _hold(action: str, snapshot: atoll.Snapshot) -> None:
    timer = threading.Timer(HOLD_SECONDS, _held.pop, (action, None))
    timer.daemon = True
    _held[action] = (snapshot, timer)
    timer.start()
    while len(_held) > HELD_MAX:
        _take_held(next(iter(list(_held)), ""))


class Writer(DataSourceArrowWriter):
    """Fills a hidden keyspace, which gets its name when all tasks have succeeded."""

    def __init__(self, options: Options, overwrite: bool) -> None:
        self.options = options
        self.overwrite = overwrite
        if "prefix" in options.given:
            raise ValueError("the option prefix is for reads: a write makes the whole keyspace")
        prefix = f"atoll.load.{hashlib.sha256(options.keyspace.encode()).hexdigest()[:16]}."
        self.hidden = prefix + uuid.uuid4().hex[:16]
        shards = options.given.get("shards")
        with options.connect() as db:
            replaced = options.keyspace if options.keyspace in db.keyspaces() else None
            if not overwrite and replaced:
                raise ValueError(f'keyspace {options.keyspace} exists: mode("overwrite") replaces it')
            # Of a write whose driver died. If it is still running, it fails.
            for left in db.keyspaces():
                if left.startswith(prefix):
                    db.drop_keyspace(left)
            db.create_keyspace(self.hidden, shards=None if shards is None else int(shards), settings_of=replaced)

    def write(self, iterator: Iterator[pyarrow.RecordBatch]) -> WriterCommitMessage:
        with self.options.connect() as db:
            keyspace = db.keyspace(self.hidden)
            for batch in iterator:
                keys, values = batch["key"], batch["value"]
                if keys.null_count or values.null_count:
                    raise ValueError("a key or a value is null")
                for at in range(0, len(keys), ROWS_PER_REQUEST):
                    rows = slice(at, at + ROWS_PER_REQUEST)
                    keyspace.put_many(zip(keys[rows].to_pylist(), values[rows].to_pylist()))
        return WriterCommitMessage()

    def commit(self, messages: list[WriterCommitMessage | None]) -> None:
        with self.options.connect() as db:
            db.rename_keyspace(self.hidden, self.options.keyspace, replace=self.overwrite)

    def abort(self, messages: list[WriterCommitMessage | None]) -> None:
        with self.options.connect() as db:
            if self.hidden in db.keyspaces():
                db.drop_keyspace(self.hidden)
