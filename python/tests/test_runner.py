"""What is special to Python's runners. The libraries' contract has the rest."""

import asyncio
import contextlib
import ctypes
import logging.handlers
import os
import pickle
import queue
import signal
import subprocess
import sys
import textwrap
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta

import pytest

import atoll
from atoll._causes import reason_text

LONG = 60


@pytest.fixture
def jobs(keys):
    jobs = keys.stream("jobs")
    jobs.create(work=True)
    return jobs


def caught(function):
    with pytest.raises(BaseException) as raised:
        function()
    return raised.value


def test_last_error_has_causes_contexts_and_groups():
    def chain():
        try:
            try:
                raise ConnectionRefusedError("refused")
            except OSError:
                raise KeyError("while handling")
        except KeyError as error:
            raise RuntimeError("x" * 5000) from error

    def hidden():
        try:
            raise OSError("secret")
        except OSError:
            raise RuntimeError("outer") from None

    text = reason_text(ExceptionGroup("tasks", [caught(chain), ValueError("second")]))
    assert text.endswith("'while handling'; caused by: ConnectionRefusedError: refused; caused by: ValueError: second")
    assert len(text) < 1024
    assert reason_text(caught(hidden)) == "RuntimeError: outer"


def test_circular_and_endless_causes_end():
    first, second = ValueError("a"), ValueError("b")
    first.__cause__, second.__cause__ = second, first
    assert reason_text(first) == "ValueError: a; caused by: ValueError: b"
    for _ in range(5000):
        cause, first = first, ValueError("a")
        first.__cause__ = cause
    assert reason_text(first).count("ValueError") == 32


def test_failure_is_logged_and_the_runner_outlives_exits_and_a_faulty_callback(jobs, request):
    records = queue.Queue()
    handler = logging.handlers.QueueHandler(records)
    logging.getLogger("atoll").addHandler(handler)
    request.addfinalizer(lambda: logging.getLogger("atoll").removeHandler(handler))

    def cancelled(*_):
        raise asyncio.CancelledError

    cases = [(None, "the handler exits"), (lambda *_: 1 / 0, "ZeroDivisionError"), (cancelled, "CancelledError")]
    for on_error, logged in cases:
        jobs.publish("first")
        jobs.publish("second")
        with jobs.work(lambda _: sys.exit("the handler exits"), tries=1, on_error=on_error):
            for _ in range(2):
                assert logged in records.get(timeout=LONG).getMessage()
    assert [it.last_error for it in jobs.list_jobs("workers", "dead").jobs] == ["SystemExit: the handler exits"] * 6


def test_handler_that_would_not_run_acknowledges_nothing(jobs):
    async def coroutine(job):
        pass

    def generator(job):
        yield

    for wrong in (coroutine, generator, None):
        with pytest.raises(TypeError, match="handler"):
            jobs.work(wrong)
    with pytest.raises(TypeError, match="concurency"):
        jobs.work(print, concurency=2)
    errors = queue.Queue()
    for handler in (lambda job: generator(job), lambda job: coroutine(job)):
        jobs.publish("1")
        with jobs.work(handler, tries=1, on_error=lambda error, _: errors.put(error)):
            assert isinstance(errors.get(timeout=LONG), TypeError)
    assert jobs.count_jobs("workers")["dead"] == 2


def test_refused_postponement_is_reported_and_fails_the_job(jobs):
    def handle(job):
        raise atoll.RetryLater(400 * 86400)

    errors = queue.Queue()
    jobs.publish("1")
    with jobs.work(handle, tries=1, on_error=lambda error, _: errors.put(error)):
        refusal = errors.get(timeout=LONG)
    assert isinstance(refusal, atoll.InvalidArgument)
    assert [it.last_error for it in jobs.list_jobs("workers", "dead").jobs] == [refusal.message]


def test_slow_callback_delays_no_job(jobs):
    reporting, done = threading.Event(), threading.Event()

    def handle(job):
        if job.body == b"raises":
            raise ValueError
        if job.body == b"is refused":
            raise atoll.RetryLater(400 * 86400)
        done.set()

    def on_error(error, job):
        reporting.set()
        done.wait(2 * LONG)

    for body in ("raises", "is refused"):
        reporting.clear()
        done.clear()
        jobs.publish(body)
        with jobs.work(handle, tries=1, on_error=on_error):
            assert reporting.wait(LONG)
            jobs.publish("last")
            assert done.wait(LONG)


def test_slow_coroutine_as_callback_delays_no_job(cluster, keys, jobs):
    async def main():
        done = asyncio.Event()
        async with atoll.aio.connect(cluster.endpoints, timeout=LONG) as db:
            stream = db.keyspace(keys.name).stream("jobs")
            async with stream.work(lambda job: 1 / int(job.body) and done.set(), on_error=lambda *_: done.wait()):
                await asyncio.wait_for(done.wait(), LONG)

    jobs.publish("0")
    jobs.publish("1")
    asyncio.run(main())


def test_transaction_of_a_handler_that_returns_when_it_is_told_is_not_committed(keys, jobs):
    begun = threading.Event()

    def handle(tx, job):
        tx.put(keys, "half", "done")
        begun.set()
        job.cancelled.wait(LONG)

    jobs.publish("1")
    runner = jobs.work_in_transaction(handle)
    assert begun.wait(LONG)
    runner.stop(0)
    assert (keys.get("half"), jobs.count()) == (None, 1)


def test_transaction_of_a_handler_that_catches_its_cancellation_is_not_committed(cluster, keys, jobs):
    async def main():
        async def handle(tx, job):
            tx.put(keys.name, "half", "done")
            runner.begin_stop(0)
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.Event().wait()

        async with atoll.aio.connect(cluster.endpoints, timeout=LONG) as db:
            runner = await db.keyspace(keys.name).stream("jobs").work_in_transaction(handle)
            await runner.wait()

    jobs.publish("1")
    asyncio.run(main())
    assert (keys.get("half"), jobs.count()) == (None, 1)


def test_handler_that_keeps_the_gil_and_the_loop_for_longer_than_the_ttl_keeps_its_job(cluster, keys, jobs):
    jobs.publish("1")
    errors = []

    async def main():
        async with atoll.aio.connect(cluster.endpoints, timeout=LONG) as db:

            async def handle(job):
                runner.begin_stop(LONG)
                # The wait is what is tested. A call through PyDLL keeps the GIL.
                ctypes.PyDLL(None).sleep(6)

            stream = db.keyspace(keys.name).stream("jobs")
            runner = await stream.work(handle, ttl=5, on_error=lambda *it: errors.append(it))
            await runner.wait()

    asyncio.run(main())
    assert (jobs.count(), errors) == (0, [])


def test_postponement_survives_pickling():
    for later in (atoll.RetryLater(at=datetime.now(UTC)), atoll.RetryLater(5), atoll.RetryLater(timedelta(seconds=-1))):
        copy = pickle.loads(pickle.dumps(later))
        assert (type(copy), copy.args, copy._due) == (atoll.RetryLater, later.args, later._due)


def test_group_that_holds_only_verdicts_is_unwrapped(jobs):
    groups = {
        b"later": [atoll.RetryLater(1), ExceptionGroup("inner", [atoll.RetryLater(86400)])],
        b"never": [atoll.RetryLater(1), atoll.NeverRetry("no such user")],
        b"mixed": [atoll.NeverRetry("no such user"), OSError()],
    }
    errors = queue.Queue()

    def handle(job):
        raise ExceptionGroup("tasks", groups[job.body])

    for body in groups:
        jobs.publish(body)
    with jobs.work(handle, backoff=atoll.Backoff(600), on_error=lambda error, _: errors.put(type(error))):
        assert [errors.get(timeout=LONG) for _ in range(2)] == [atoll.NeverRetry, ExceptionGroup]
    [delayed], [dead], [retrying] = (jobs.list_jobs("workers", it).jobs for it in ("delayed", "dead", "retrying"))
    assert delayed.due_at > datetime.now(UTC) + timedelta(hours=23)
    assert (dead.message.body, retrying.message.body) == (b"never", b"mixed")


def test_on_error_gets_the_exceptions_of_the_handler_and_of_on_dead(keys, jobs):
    raised, errors = [], queue.Queue()

    def handle(job):
        raised.append(caught(lambda: keys.put("k" * 70_000, "1")))
        raise raised[-1]

    def on_dead(tx, job, error):
        raised.append(KeyError(error))
        raise raised[-1]

    jobs.publish("1")
    with jobs.work(handle, on_dead=on_dead, on_error=lambda error, _: errors.put(error)):
        assert [errors.get(timeout=LONG) for _ in range(2)] == raised
    [dead] = jobs.list_jobs("workers", "dead").jobs
    assert (dead.failures, dead.last_error.count("code too_large")) == (1, 1)


def test_conflict_repeats_the_handler_without_a_try_or_a_report(keys, jobs):
    errors = []

    def handle(tx, job):
        first = tx.get(keys, "a")
        if first is None:
            keys.put_many({"a": "1", "z": "1"})
        if first != tx.get(keys, "z"):
            raise atoll.NeverRetry("this follows from inconsistent reads")
        return int(first)

    jobs.publish_job("1", name="n", keep=LONG)
    with jobs.work_in_transaction(handle, tries=1, on_error=lambda *it: errors.append(it)):
        assert jobs.job_result("n", LONG) == 1
    assert errors == []


@pytest.mark.parametrize("waits_in", ["handler", "on_dead"])
def test_cancel_of_all_tasks_uses_no_try(cluster, keys, jobs, waits_in):
    async def main():
        begun = asyncio.Barrier(5)

        async def wait(*_):
            await begun.wait()
            await asyncio.Event().wait()

        async with atoll.aio.connect(cluster.endpoints, timeout=LONG) as db:
            stream = db.keyspace(keys.name).stream("jobs")
            handler = wait if waits_in == "handler" else lambda _: 1 / 0
            runner = await stream.work(handler, concurrency=4, tries=1, on_dead=wait, on_error=lambda *_: None)
            await begun.wait()
            tasks = asyncio.all_tasks() - {asyncio.current_task()}
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            await runner.wait()

    for body in "1234":
        jobs.publish(body)
    asyncio.run(main())
    assert (jobs.count(), jobs.count_jobs("workers")["dead"]) == (4, 0)


def test_lost_job_keeps_its_slot_until_its_thread_has_ended(cluster, keys, jobs):
    events, released = [], threading.Event()

    async def main():
        told, done = asyncio.Event(), asyncio.Event()
        loop = asyncio.get_running_loop()

        def convert(job):
            job.cancelled.wait(LONG)
            loop.call_soon_threadsafe(told.set)
            released.wait(LONG)
            events.append("thread has ended")

        async def handle(job):
            if job.body == b"next":
                events.append("next job")
                return done.set()
            try:
                await asyncio.to_thread(convert, job)
            except asyncio.CancelledError:
                events.append("cancelled")
                raise

        async with atoll.aio.connect(cluster.endpoints, timeout=LONG) as db:
            stream = db.keyspace(keys.name).stream("jobs")
            async with stream.work(handle, hold=1, tries=1, on_error=lambda *_: None):
                await told.wait()
                with pytest.raises(atoll.JobFailed):
                    await stream.job_result("slow", LONG)
                released.set()
                await done.wait()

    jobs.publish_job("slow", name="slow", keep=LONG)
    jobs.publish("next")
    asyncio.run(main())
    assert events == ["thread has ended", "cancelled", "next job"]


@pytest.mark.parametrize("threads", [0, 2])
def test_runner_goes_on_with_the_threads_that_it_has(jobs, monkeypatch, threads):
    # Two more dispatch the jobs and report the errors.
    allowed = threading.Semaphore(threads + 2)
    start_thread = atoll.blocking._tasks._start_thread
    refused, done = threading.Event(), queue.Queue()

    def start_if_allowed(function):
        if not allowed.acquire(blocking=False):
            refused.set()
            raise RuntimeError("can't start new thread")
        start_thread(function)

    monkeypatch.setattr(atoll.blocking._tasks, "_start_thread", start_if_allowed)
    for body in range(12):
        jobs.publish(str(body))
    runner = jobs.work(lambda _: done.put(refused.wait(LONG)), concurrency=8, tries=1)
    if threads == 0:
        with pytest.raises(RuntimeError, match="can't start new thread"):
            runner.wait()
    else:
        assert all(done.get(timeout=LONG) for _ in range(12))
        runner.stop()
    assert (jobs.count(), jobs.count_jobs("workers")["dead"]) == (0 if threads else 12, 0)


PROGRAMS = {
    "blocking": """
        def handle(job):
            print("begun", flush=True)
            os.read(0, 1)

        def stop(*_):
            runner.begin_stop(float(sys.argv[2]))
            print("stopping", flush=True)

        with atoll.connect(timeout=60) as db:
            stream = db.keyspace(sys.argv[1]).stream("jobs")
            runner = stream.work(handle, ttl=600)
            signal.signal(signal.SIGTERM, stop)
            print("ready", flush=True)
            runner.wait()
    """,
    "asyncio": """
        async def handle(job):
            print("begun", flush=True)
            line = asyncio.Event()
            asyncio.get_running_loop().add_reader(0, line.set)
            await line.wait()

        async def main():
            def stop():
                runner.begin_stop(float(sys.argv[2]))
                print("stopping", flush=True)

            async with atoll.aio.connect(timeout=60) as db:
                runner = await db.keyspace(sys.argv[1]).stream("jobs").work(handle, ttl=600)
                asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop)
                print("ready", flush=True)
                await runner.wait()

        asyncio.run(main())
    """,
}


@pytest.mark.parametrize("api", PROGRAMS)
@pytest.mark.parametrize("finishes", [True, False])
def test_term_ends_the_process_without_a_failed_job(cluster, keys, jobs, api, finishes):
    source = "import asyncio, os, signal, sys, atoll\n" + textwrap.dedent(PROGRAMS[api])
    command = [sys.executable, "-c", source, keys.name, "600" if finishes else "0"]
    environment = os.environ | {"ATOLL_ENDPOINTS": ",".join(cluster.endpoints)}
    with subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as worker:
        try:
            assert worker.stdout.readline() == "ready\n"
            jobs.publish("1")
            jobs.publish("2")
            assert worker.stdout.readline() == "begun\n"
            worker.send_signal(signal.SIGTERM)
            assert worker.stdout.readline() == "stopping\n"
            if finishes:
                print(file=worker.stdin, flush=True)
            assert worker.wait(LONG) == 0
        finally:
            worker.kill()
    assert jobs.count() == (1 if finishes else 2)
    assert [(it.workers, it.held, it.failures) for it in jobs.info().consumers] == [(0, 0, 0)]


def test_threads_are_reused_and_end_with_the_runner(jobs):
    with ThreadPoolExecutor(8) as publishers:
        list(publishers.map(jobs.publish, map(str, range(100))))
    threads = queue.Queue()
    with jobs.work(lambda job: threads.put(threading.current_thread()), concurrency=2):
        used = {threads.get(timeout=LONG) for _ in range(100)}
    assert len(used) < 50
    for thread in used:
        thread.join(LONG)
        assert not thread.is_alive()
