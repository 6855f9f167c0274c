"""Arguments and results that the blocking and the asyncio API share."""

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, Literal, NamedTuple, TypeAlias, TypedDict

Data: TypeAlias = str | bytes | bytearray | memoryview
"""A key, value or name. Text is stored as UTF-8; results are always bytes."""

Seconds: TypeAlias = float | timedelta

QueuedJobState: TypeAlias = Literal["waiting", "delayed", "in_progress", "retrying", "dead"]

JobState: TypeAlias = Literal["waiting", "delayed", "in_progress", "retrying", "done", "failed", "cancelled"]


class Entry(NamedTuple):
    """A key with its value. Revisions count the changes of the key's shard."""

    key: bytes
    value: bytes
    revision: int
    create_revision: int
    version: int


class Event(NamedTuple):
    """A change of a key. `value` is None if it was deleted, `previous` if it was created."""

    key: bytes
    value: bytes | None
    previous: bytes | None
    revision: int


class Versions(NamedTuple):
    """The concurrent values of a leaderless key, the latest first. `context` identifies them for `put_after`."""

    values: list[bytes]
    context: str
    has_quorum: bool


class Written(NamedTuple):
    """A leaderless write is on at least `copies` of its `replicas`. `has_quorum` says that a majority took part."""

    copies: int
    replicas: int
    has_quorum: bool


class Message(NamedTuple):
    """A message of a stream. `time` is when it was appended, in seconds since 1970."""

    body: bytes
    key: bytes
    offset: int
    time: float
    subject: bytes
    headers: list[tuple[bytes, bytes]]
    partition: int | None

    @property
    def job_name(self) -> bytes | None:
        """The name that its publisher has given to the job."""
        return dict(self.headers[:1]).get(b"atoll-job-name")

    @property
    def due(self) -> datetime | None:
        """The time for which a schedule has published the message, in the schedule's time zone."""
        try:
            return datetime.fromisoformat(dict(self.headers)[b"atoll-due"].decode())
        except (KeyError, ValueError):
            return None


class Published(NamedTuple):
    """Where a message is. `duplicate` says that the stream already had one with its id."""

    offset: int
    duplicate: bool


class ConsumerInfo(NamedTuple):
    """A consumer. `waiting` messages have no worker yet; `held` ones are with a worker and not acknowledged."""

    name: bytes
    waiting: int
    held: int
    failures: int
    workers: int


class StreamInfo(NamedTuple):
    """The size, options and consumers of a stream. With partitions, sizes are sums and limits apply to each."""

    messages: int
    bytes: int
    work: bool
    max_age: float | None
    max_bytes: int
    max_messages: int | None
    consumers: list[ConsumerInfo]


class ConsumerControl(NamedTuple):
    """The pause and the limits of a consumer: at most `rate` deliveries in any `per` seconds.

    `paused_until` is in seconds since 1970. `wait_reason` is "paused", "in_progress_limit", "rate_limit" or None.
    """

    name: bytes
    paused: bool
    paused_until: float | None
    in_progress: int | None
    rate: int | None
    per: float | None
    wait_reason: str | None


class ScheduleInfo(NamedTuple):
    """A schedule with its next three times. `problem` says why it can't publish now."""

    name: bytes
    when: str
    published: int
    skipped: int
    problem: str | None
    next: list[datetime]

    @property
    def paused(self) -> bool:
        """Whether it is paused. It then has no next times."""
        return not self.next


@dataclass(frozen=True)
class SchedulePage:
    """Some of a stream's `total` schedules. `next` is the `after` of the next page, or None on the last page."""

    schedules: list[ScheduleInfo]
    next: bytes | None
    total: int


@dataclass(frozen=True)
class PublishedJob:
    """The id of a job. For a `duplicate`, it names the original."""

    id: str
    duplicate: bool


@dataclass(frozen=True)
class QueuedJob:
    """A job that a consumer has not finished.

    `worker` is the session that has it, and `started_at` is when that one began it. `due_at` is its next time.
    """

    id: str
    state: QueuedJobState
    failures: int
    last_error: str | None
    worker: str | None
    worker_host: str | None
    message: Message
    due_at: datetime | None
    started_at: datetime | None = None


@dataclass(frozen=True)
class QueuedJobPage:
    """Some jobs. `next` is the `start` of the next page, or None on the last page."""

    jobs: list[QueuedJob]
    next: str | None


@dataclass(frozen=True)
class JobOutcome:
    """The result of changing a job, which is false if that came too late. A retried dead letter has a new `id`."""

    status: Literal["done", "in_progress", "gone"]
    id: str | None

    def __bool__(self) -> bool:
        return self.status == "done"


@dataclass(frozen=True)
class Backoff:
    """The pause after a job's first failure, which doubles with each further one.

    Attributes:
        max: The longest pause; by default an hour, or `first` if that is longer.
        jitter: 0 to 1. A random part of each pause, up to this one, is left out.
    """

    first: Seconds = 1
    max: Seconds | None = None
    jitter: float = 0


@dataclass(frozen=True)
class JobStatus:
    """What has become of a named job.

    Attributes:
        progress: What its handler has reported last, until the job has ended.
        result: What its handler has returned, once the job is done.
        error: Its last error.
    """

    state: JobState
    progress: Any
    result: Any
    error: str | None

    @property
    def has_ended(self) -> bool:
        """Whether the job is done, has failed for good or was cancelled."""
        return self.state in ("done", "failed", "cancelled")


class Joined(NamedTuple):
    """The last job of a join has waited for so many `jobs`, of which `dead` have died or were cancelled."""

    jobs: int
    dead: int


class JoinOptions(TypedDict, total=False):
    """The options of all jobs for which a join waits, as in `Stream.publish_job`."""

    key: Data
    headers: Mapping[str, Data] | None
    tries: int | None
    backoff: Backoff | None


class StreamControls(NamedTuple):
    """The consumers of a stream that are paused or have limits, and its schedules."""

    consumers: list[ConsumerControl]
    schedules: list[ScheduleInfo]


class SubjectMessage(NamedTuple):
    """A message of publish-subscribe. A response to it is published to `reply`."""

    subject: str
    body: bytes
    reply: str | None
    headers: list[tuple[str, str]]


class SnapshotPart(NamedTuple):
    """The keys that were one shard when a snapshot was taken. `shard` tells the keyspace from a later one."""

    keyspace: str
    shard: int
    start: bytes
    end: bytes | None
    revision: int


class CacheStats(NamedTuple):
    """The counters of a cache since its start, and the bytes that it holds."""

    hits: int
    misses: int
    invalidated: int
    evicted: int
    bytes: int
