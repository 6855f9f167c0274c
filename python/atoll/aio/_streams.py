"""Durable streams and work queues."""

import weakref
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Literal, TypeVar, Unpack

from .. import _native
from .._arguments import Traceparent, check_not_negative, due_time, having, header_pairs, naming, postponement, traced
from .._causes import reason_text
from .._outcomes import from_json, status_of
from ..errors import Error, JobFailed, NotFound, PreconditionFailed
from ..values import (
    Backoff,
    ConsumerControl,
    ConsumerInfo,
    Data,
    JobOutcome,
    JobStatus,
    JoinOptions,
    Message,
    Published,
    PublishedJob,
    QueuedJob,
    QueuedJobPage,
    QueuedJobState,
    ScheduleInfo,
    SchedulePage,
    Seconds,
    StreamControls,
    StreamInfo,
)
from ._feed import Feed, has_crashed
from ._locks import HeldLock
from ._run import MaybeAwaitable, Opening, opening, run
from ._runner import Handler, Runner, RunningJob, WorkOptions, start_runner

if TYPE_CHECKING:
    from ._transaction import Transaction

T = TypeVar("T")


class Stream:
    """A durable sequence of messages."""

    def __init__(
        self,
        native: _native.Stream,
        keyspace: str,
        name: Data,
        guards: tuple[HeldLock, ...] = (),
        traceparent: Traceparent | None = None,
    ) -> None:
        self._traceparent = traceparent
        self._guards = guards
        self._native = native
        self.keyspace = keyspace
        self.name = name

    def _message(
        self,
        body: Data,
        key: Data = "",
        id: Data | None = None,
        headers: Mapping[str, Data] | None = None,
        delay: Seconds = 0,
        tries: int | None = None,
        backoff: Backoff | None = None,
    ) -> "_native._Publish":
        check_not_negative(tries=tries)
        return body, key, id, traced(header_pairs(headers), self._traceparent), delay, tries, backoff

    async def create(
        self,
        *,
        work: bool = False,
        max_age: Seconds | None = None,
        max_bytes: int | None = None,
        max_messages: int | None = None,
        subjects: Sequence[str] = (),
        partitions: int | None = None,
    ) -> None:
        """Creates the stream, unless it exists with these options.

        A limit that is left out matches any, and so does every limit after an `update`.

        Args:
            work: Keeps a message until it is acknowledged, and refuses new ones at the limits. Otherwise the oldest
                are removed.
            subjects: Patterns of the subjects whose messages are appended.
            partitions: Spreads the messages over so many shards. Those of one key stay in order.
        """
        check_not_negative(max_bytes=max_bytes, max_messages=max_messages, partitions=partitions)
        limits = {"max_age": max_age, "max_bytes": max_bytes, "max_messages": max_messages}
        await run(self._native.create({"work": work, "subjects": subjects, "partitions": partitions, **limits}))

    async def update(
        self,
        *,
        max_age: Seconds | None = None,
        max_bytes: int | None = None,
        max_messages: int | None = None,
        subjects: Sequence[str] | None = None,
    ) -> None:
        """Changes the options that are given. A `max_age` or `max_messages` of 0 removes that limit.

        Above its new limits a work stream refuses messages, and any other stream removes its oldest ones.
        """
        check_not_negative(max_bytes=max_bytes, max_messages=max_messages)
        limits = {"max_age": max_age, "max_bytes": max_bytes, "max_messages": max_messages}
        await run(self._native.update({"subjects": subjects, **limits}))

    async def info(self) -> StreamInfo:
        """Returns the size, the options and the consumers."""
        stream, consumers = await run(self._native.info())
        return StreamInfo(*stream, [ConsumerInfo(*consumer) for consumer in consumers])

    async def delete_consumer(self, consumer: Data) -> None:
        """Deletes a consumer that has no workers. A work stream keeps no messages for it any more."""
        await run(self._native.delete_consumer(consumer))

    async def pause(self, consumer: Data, duration: Seconds | None = None, *, until: datetime | None = None) -> None:
        """Stops the deliveries to a consumer: for `duration`, until a time, or until `resume`.

        Messages in progress finish.
        """
        if duration is not None and until is not None:
            raise ValueError("a pause has a duration or an end, not both")
        end = None if until is None else having("timestamp", until, "until must be a datetime").timestamp()
        await run(self._native.pause(consumer, duration, end))

    async def resume(self, consumer: Data) -> None:
        """Ends the pause of a consumer, if it has one."""
        await run(self._native.resume(consumer))

    async def limit(
        self, consumer: Data, *, in_progress: int | None = None, rate: int | None = None, per: Seconds = 1
    ) -> None:
        """Changes the limits that are given, over all workers of a consumer. It need not exist yet. 0 removes a limit.

        Args:
            in_progress: The most messages that its workers have at once.
            rate: The most deliveries in any period of the length `per`.
        """
        check_not_negative(in_progress=in_progress, rate=rate)
        if in_progress is None and rate is None:
            raise ValueError("give in_progress or rate; 0 removes a limit")
        if rate is None and per != 1:
            raise ValueError("per needs rate")
        await run(self._native.limit(consumer, in_progress, rate, per))

    async def set_schedule(
        self,
        name: Data,
        body: Data = "",
        *,
        every: Seconds | None = None,
        cron: str | None = None,
        time_zone: str | None = None,
        key: Data = "",
        headers: Mapping[str, Data] | None = None,
        missed: Literal["one", "all", "skip"] = "one",
        overlap: Literal["allow", "skip"] = "allow",
        grace: Seconds = 10,
    ) -> ScheduleInfo:
        """Publishes a message at each multiple of `every`, or at the times of `cron`. A repeat changes nothing.

        Args:
            time_zone: That of `cron`, such as "Europe/Berlin"; by default UTC.
            missed: What is published after an outage: the latest occurrence, all of them, or none.
            overlap: Whether an occurrence is published while the last one is unacknowledged.
            grace: How far it may fall behind before that counts as an outage.
        """
        message = (body, key, None, header_pairs(headers), 0, None, None)
        timing = {"every": every, "cron": cron, "time_zone": time_zone}
        options = {"missed": missed, "overlap": overlap, "grace": grace, **timing}
        return schedule_info(*await run(self._native.set_schedule(name, message, options)))

    async def delete_schedule(self, name: Data) -> None:
        """Deletes a schedule. The messages that it has published stay."""
        await run(self._native.delete_schedule(name))

    async def schedule(self, name: Data) -> ScheduleInfo | None:
        """Returns a schedule, or None."""
        found = await run(self._native.schedule(name))
        return None if found is None else schedule_info(*found)

    async def schedules(self, *, after: Data = "", limit: int = 100) -> SchedulePage:
        """Returns up to `limit` schedules, at most 1,000, whose names follow `after`."""
        found, following, total = await run(self._native.schedules(after, limit))
        return SchedulePage([schedule_info(*it) for it in found], following, total)

    async def pause_schedule(self, name: Data) -> None:
        """Stops a schedule until `resume_schedule`. Setting it again does not end the pause."""
        await run(self._native.pause_schedule(name))

    async def resume_schedule(self, name: Data) -> None:
        """Continues a schedule from the present, without the occurrences of its pause."""
        await run(self._native.resume_schedule(name))

    async def run_schedule(self, name: Data) -> Published:
        """Publishes a schedule's message now, even if it is paused. Its times stay the same."""
        return Published(*await run(self._native.run_schedule(name)))

    async def controls(self) -> StreamControls:
        """Returns the pauses and limits of the consumers, and the first schedules. `schedules` lists them all."""
        consumers, schedules = await run(self._native.controls())
        return StreamControls([ConsumerControl(*it) for it in consumers], [schedule_info(*it) for it in schedules])

    async def delete(self) -> None:
        """Deletes the stream with its messages and consumers."""
        await run(self._native.delete())

    async def publish(
        self,
        body: Data,
        *,
        key: Data = "",
        id: Data | None = None,
        headers: Mapping[str, Data] | None = None,
        delay: Seconds = 0,
    ) -> Published:
        """Appends a message durably. A recent `id` is not appended again; consumers get the message after `delay`."""
        return Published(*await run(self._native.publish(self._message(body, key, id, headers, delay))))

    async def publish_job(
        self,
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
    ) -> PublishedJob:
        """As `publish`, and returns the job's id. It is due after `delay`, or `at` a time; without a zone, a local one.

        Concurrent calls are not batched.

        Args:
            name: The job replaces the waiting jobs of this name in a work stream.
            keep_existing: A waiting job of that name stays instead, and this one is a duplicate.
            keep: The job's progress and outcome are stored under its name for so long; see `job_status`.
            tries: Replaces this option of the runner.
            backoff: Replaces this option of the runner.
        """
        message = self._message(body, key, id, headers, delay, tries, backoff)
        due = None if at is None else due_time(at, delay)
        return PublishedJob(*await run(self._native.publish_job(message, due, naming(name, keep_existing, keep))))

    async def publish_join(
        self,
        id: Data,
        bodies: Iterable[Data],
        last_stream: "Stream",
        last_body: Data,
        *,
        name: Data | None = None,
        keep: Seconds | None = None,
        tries: int | None = None,
        backoff: Backoff | None = None,
        headers: Mapping[str, Data] | None = None,
        each: JoinOptions | None = None,
    ) -> bool:
        """Publishes a job for each body. When all of them have ended, `last_body` is published to `last_stream`.

        Within a day, a repeat with the same `id` publishes only what is missing. The result is true if nothing was.
        `each` has the options of the jobs of `bodies`. The other options are those of the last job, as in
        `publish_job`, and its name is `id` by default.
        """
        if isinstance(bodies, str | bytes | bytearray | memoryview):
            raise TypeError("bodies must be a list of bodies, not one body")
        if unknown := (each or {}).keys() - JoinOptions.__annotations__.keys():
            raise TypeError(f"{min(unknown)} is no option of the jobs of a join")
        _, *options = self._message("", **each or {})
        jobs: list[Any] = [(body, *options) for body in bodies]
        target = having("consume", last_stream, "last_stream must be a Stream")._native
        last = self._message(last_body, headers=headers, tries=tries, backoff=backoff)
        return await run(self._native.publish_join(id, jobs, target, last, (id if name is None else name, False, keep)))

    async def job_status(self, name: Data) -> JobStatus | None:
        """Returns the status of the last job with a name, or None. Only a job with `keep` has one after its end."""
        found = await run(self._native.job_status(name))
        return None if found is None else status_of(found)

    async def follow_job(self, name: Data) -> AsyncIterator[JobStatus]:
        """Yields the status of a name, and then its changes up to the job's end. It may skip some before that end.

        Raises NotFound if the name has neither a job nor an outcome.
        """
        found = await run(self._native.job_status(name))
        while found is not None:
            status = status_of(found)
            yield status
            if status.has_ended:
                return
            found = await run(self._native.next_job_status(name, found))
        text = f"stream {self.name!r} has neither a job nor an outcome with the name {name!r}"
        raise NotFound(text, "not_found", "no", "never", None)

    async def job_result(self, name: Data, timeout: Seconds | None = None) -> Any:
        """Waits for the end of a job with `keep`, also through outages, and returns what its handler has returned.

        Raises JobFailed if the job has failed for good or was cancelled by its id, Timeout after `timeout`, and
        NotFound if the name has neither a job nor an outcome.
        """
        try:
            return from_json(await run(self._native.job_result(name, timeout)))
        except PreconditionFailed as error:
            # The call itself can be refused with this code too, but then the message is not about a job.
            if not error.message.startswith("job "):
                raise
            raise JobFailed(*error.args) from None

    async def list_jobs(
        self, consumer: Data, state: QueuedJobState, *, start: Data | None = None, limit: int = 100
    ) -> QueuedJobPage:
        """Returns up to `limit` jobs, at most 1,000, that a consumer has in a state."""
        found, following = await run(self._native.list_jobs(consumer, state, start, limit))
        jobs = [
            QueuedJob(*fields, Message(*message), time_of(due_ms), time_of(started_ms))
            for fields, message, due_ms, started_ms in found
        ]
        return QueuedJobPage(jobs, following)

    async def count_jobs(self, consumer: Data) -> dict[QueuedJobState, int]:
        """Counts a consumer's jobs in each state."""
        return dict(await run(self._native.count_jobs(consumer)))

    async def cancel_job(self, job_id: Data, *, force: bool = False) -> JobOutcome:
        """Removes a job of a work stream, or a dead letter. The result is false if a worker has it or it is gone.

        With `force` it also removes a job that a worker has. A runner then tells its handler to stop.
        """
        cancel = self._native.force_cancel_job if force else self._native.cancel_job
        return JobOutcome(*await run(cancel(job_id)))

    async def cancel_named_job(self, name: Data) -> JobOutcome:
        """Removes the waiting jobs of a name. The result is false if there was none."""
        return JobOutcome(*await run(self._native.cancel_named_job(name)))

    async def run_job_now(self, job_id: Data) -> JobOutcome:
        """Ends the delay or the backoff of a job, or retries a dead letter. Pauses and limits still apply."""
        return JobOutcome(*await run(self._native.run_job_now(job_id)))

    async def purge_jobs(self) -> int:
        """Cancels all jobs that no worker has, and returns their number. Dead letters stay."""
        return await run(self._native.purge_jobs())

    async def purge_dead_jobs(self) -> int:
        """Removes the dead letters of all consumers, and returns their number."""
        return await run(self._native.purge_dead_jobs())

    async def count(self) -> int:
        """Returns the number of messages."""
        return await run(self._native.count())

    async def redrive(self, limit: int | None = None) -> int:
        """Moves dead letters back into the stream, and returns their number."""
        return await run(self._native.redrive(limit))

    def read(
        self, start: int | str | bytes | None = None, *, follow: bool = False, skip_removed: bool = False
    ) -> "Reader":
        """Reads from `start`: an offset, or a reader's `position`. With `follow` it waits for new messages.

        It raises `Compacted` if the stream's limits have removed its next message, unless `skip_removed` is set.
        """
        reader = Reader(self._native.read(position_text(start), follow, skip_removed))
        reader.position = None if start is None else str(position_text(start))
        return reader

    def work(self, handler: Handler, **options: Unpack[WorkOptions]) -> Opening[Runner]:
        """Starts a runner, which calls `handler` for each job. `WorkOptions` lists the options.

        A return acknowledges the job, and for a job with `keep` stores the value as JSON. An exception fails the job,
        except for `NeverRetry` and `RetryLater`.
        """
        return start_runner([self], handler, options)

    def work_in_transaction(
        self, handler: "Callable[[Transaction, RunningJob], MaybeAwaitable[object]]", **options: Unpack[WorkOptions]
    ) -> Opening[Runner]:
        """As `work`, and `handler(tx, job)` runs in a transaction that also acknowledges the job.

        So its writes happen exactly once, and not at all after an exception. See `Client.transaction`.
        """
        return start_runner([self], handler, options, in_transaction=True)

    def consume(
        self,
        consumer: Data,
        *,
        prefetch: int = 16,
        start: int | str | bytes | None = None,
        by_key: bool = False,
        tries: int | None = None,
        hold: Seconds | None = None,
        ttl: Seconds = 15,
    ) -> "Opening[Worker]":
        """Joins a consumer, which is created if need be. Each message goes to one of its workers.

        Args:
            prefetch: The most unacknowledged messages of this worker.
            start: Where a new consumer begins, as for `read`; by default a work stream's start and another's end.
            by_key: Messages of one key are processed one at a time, in order.
            tries: The failures after which a message becomes a dead letter: 5 by default, 0 for no limit.
            hold: The time for which the program may have a message. Then the message counts as failed.
            ttl: The time after which other workers get the messages of one that does not respond.
        """
        check_not_negative(prefetch=prefetch, tries=tries)
        options = {"prefetch": prefetch, "by_key": by_key, "tries": tries, "hold": hold, "ttl": ttl}
        return opening(self._native.consume(consumer, {"start": position_text(start), **options}), Worker)


def schedule_info(times: list[str], fields: tuple[bytes, str, int, int, str | None]) -> ScheduleInfo:
    return ScheduleInfo(*fields, [datetime.fromisoformat(time) for time in times])


def time_of(ms: int | None) -> datetime | None:
    return None if ms is None else datetime.fromtimestamp(ms / 1e3, UTC)


def position_text(position: T | bytes) -> T | str:
    """A position that was stored in a key comes back as bytes."""
    return position.decode() if isinstance(position, bytes) else position


class Reader(Feed[Message]):
    """The messages of a stream, in order.

    Attributes:
        skipped: The number of messages that were removed before they were read.
        position: Where a new reader continues after the last message. Before the first one it is this reader's start.
    """

    skipped = 0
    position: str | None = None

    async def next(self, timeout: Seconds | None = None) -> Message | None:
        if (item := await run(self._cursor.next(timeout))) is None:
            return None
        self.skipped = item[1]
        message = Message(*item[0])
        self.position = item[2]
        return message


class Delivery:
    """A message that this worker has. If it is garbage collected without an ack, that counts as a failure.

    Attributes:
        failures: How often it has failed before.
        job_id: What names it in `Stream.list_jobs`.
    """

    def __init__(
        self, message: Message, failures: int, native: _native.Delivery, worker: "Worker", job_id: str = ""
    ) -> None:
        self._native = native
        # Collecting the worker would give the message to another one.
        self._worker: Worker | None = worker
        self.message = message
        self.failures = failures
        self.job_id = job_id

    @property
    def body(self) -> bytes:
        return self.message.body

    async def ack(self) -> None:
        """Marks the message as done. `Transaction.ack` does so together with writes.

        After an error the call can be repeated within the worker's `ttl`. Otherwise the message comes again.
        """
        await run(self._native.ack())
        self._worker = None

    async def nak(self, delay: Seconds | None = None, *, reason: str | BaseException | None = None) -> None:
        """Reports a failure. The message comes again after `delay`, or after a time that doubles with each failure.

        The first 1,024 bytes of `reason` become the job's last error.
        """
        await run(self._native.nak(delay, reason_text(reason)))
        self._worker = None

    async def reject(self, reason: str | BaseException | None = None) -> None:
        """Makes the message a dead letter at once, with `reason` as its last error."""
        await run(self._native.reject(reason_text(reason)))
        self._worker = None

    async def postpone(self, delay: Seconds | None = None, *, at: datetime | None = None) -> None:
        """Has the message come again after `delay` or `at` a time, without using a try."""
        await run(self._native.postpone(*postponement(delay, at)))
        self._worker = None


class Worker(Feed[Delivery]):
    """A member of a consumer. When it or its client is closed, other workers get its unacknowledged messages.

    If an exception ends its `with` or that of its client, the messages that the program has count as failed.
    """

    def __init__(self, cursor: "_native.Cursor[Any]") -> None:
        super().__init__(cursor)
        self._given: weakref.WeakSet[Delivery] = weakref.WeakSet()

    async def __aexit__(self, *error: object) -> None:
        if not has_crashed(error):
            await self.close()
            return
        try:
            # With several messages the cause is unknown. After a crash, the next worker gets each of them alone.
            if len(unsettled := [it for it in self._given if it._worker is not None]) == 1:
                with suppress(Error):
                    await unsettled[0].nak(reason=reason_text(error[1]))
        finally:
            await run(self._cursor.close(True))

    async def next(self, timeout: Seconds | None = None) -> Delivery | None:
        if (item := await run(self._cursor.next(timeout))) is None:
            return None
        message, failures, native, job_id = item
        delivery = Delivery(Message(*message), failures, native, self, job_id)
        self._given.add(delivery)
        return delivery

    async def drain(self, timeout: Seconds | None = None) -> None:
        """Yields no more messages, waits until those in progress have their ack or nak, and closes the worker.

        After `timeout` it closes the worker too, and raises Timeout.
        """
        finished = self._cursor.work_finished(timeout)
        self.begin_drain(None)
        try:
            await run(finished)
        finally:
            await self.close()

    def begin_drain(self, timeout: Seconds | None = 30) -> None:
        """As `drain`, but returns at once, so a signal handler may call it. The worker's loop waits, and then ends."""
        self._cursor.begin_drain(timeout)
