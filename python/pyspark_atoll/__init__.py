"""The data source "atoll" for PySpark, which finds it by the name of this package."""

import hashlib
import threading
import uuid
from collections.abc import Iterator, Mapping

import pyarrow  # type: ignore[import-untyped]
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
ROWS_PER_REQUEST = 4096
OPTIONS = {"path", "keyspace", "endpoints", "tls_dir", "user", "password", "timeout", "prefix", "text", "shards"}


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

    def connect(self) -> atoll.Client:
        get = self.given.get
        timeout = float(get("timeout", 60))
        return atoll.connect(
            get("endpoints"), timeout=timeout, tls_dir=get("tls_dir"), user=get("user"), password=get("password")
        )


class Reader(DataSourceReader):
    """One snapshot, with a partition for each of its shards."""

    def __init__(self, options: Options) -> None:
        self.options = options
        with options.connect() as db, db.snapshot(options.keyspace) as snapshot:
            self.parts = snapshot.parts

    def partitions(self) -> list[InputPartition]:
        return [InputPartition(part) for part in self.parts]

    def read(self, partition: InputPartition) -> Iterator[pyarrow.RecordBatch]:
        part, snapshot = partition.value, _resume(self.options, self.parts)
        scan = snapshot.scan(part.keyspace, self.options.given.get("prefix"), start=part.start, end=part.end)
        try:
            yield from pyarrow.RecordBatchReader.from_stream(scan.as_text() if self.options.is_text else scan)
        finally:
            _hold(self.options, self.parts, snapshot)


_Key = tuple[tuple[tuple[str, str], ...], tuple[atoll.SnapshotPart, ...]]
_held: dict[_Key, tuple[atoll.Snapshot, threading.Timer]] = {}


def _resume(options: Options, parts: list[atoll.SnapshotPart]) -> atoll.Snapshot:
    """The snapshot, on the connection of this process's previous task if that is still open."""
    if held := _held.pop((tuple(options.given.items()), tuple(parts)), None):
        held[1].cancel()
        return held[0]
    return options.connect().resume_snapshot(parts)


def _hold(options: Options, parts: list[atoll.SnapshotPart], snapshot: atoll.Snapshot) -> None:
    key = (tuple(options.given.items()), tuple(parts))
    timer = threading.Timer(HOLD_SECONDS, _held.pop, (key, None))
    timer.daemon = True
    _held[key] = (snapshot, timer)
    timer.start()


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
            db.create_keyspace(self.hidden, shards=None if shards is None else int(shards), regions_of=replaced)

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
