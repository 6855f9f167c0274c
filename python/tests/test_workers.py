"""A message fails only if the program had it, and never stays with a program that has given up on it."""

import asyncio
from contextlib import suppress

import pytest

import atoll

LONG = 60


@pytest.fixture
def jobs(keys):
    jobs = keys.stream("jobs")
    jobs.create(work=True)
    for number in range(4):
        jobs.publish(str(number))
    return jobs


def take_all(jobs):
    """Acknowledges the messages that are left, and returns their failures by body."""
    failures = {}
    with jobs.consume("mailer") as worker:
        for _ in range(jobs.count()):
            job = worker.next(LONG)
            failures[job.body] = job.failures
            job.ack()
    return failures


def test_hold_does_not_run_while_a_message_waits_in_the_worker(keys, jobs):
    with jobs.consume("mailer", hold=3, tries=1) as worker:
        slow = worker.next()
        while jobs.info().consumers[0].failures == 0:
            pass
        for body in (b"1", b"2", b"3"):
            job = worker.next(LONG)
            assert (job.body, job.failures) == (body, 0)
            job.ack()
    assert [message.body for message in keys.stream("jobs.dead").read()] == [slow.body]


@pytest.mark.parametrize("in_transaction", [False, True])
def test_break_ends_the_worker_without_a_failure(db, jobs, in_transaction):
    for job in jobs.consume("mailer", ttl=600):
        db.transaction(lambda tx: tx.ack(job)) if in_transaction else job.ack()
        break
    while jobs.info().consumers[0].workers > 0:
        pass
    assert take_all(jobs) == {b"1": 0, b"2": 0, b"3": 0}


def test_closed_client_ends_its_worker_without_a_failure(cluster, jobs):
    with cluster.connect() as own:
        worker = own.keyspace(jobs.keyspace).stream("jobs").consume("mailer")
        worker.next().ack()
    with pytest.raises(atoll.PreconditionFailed, match="client was closed"):
        worker.next(LONG)
    assert take_all(jobs) == {b"1": 0, b"2": 0, b"3": 0}


@pytest.mark.parametrize("closed", ["worker", "client"])
@pytest.mark.parametrize(("error", "failures"), [(KeyError, 1), (KeyboardInterrupt, 0), (SystemExit, 0)])
def test_exception_fails_only_the_message_that_the_program_has(cluster, jobs, closed, error, failures):
    own = cluster.connect()
    worker = own.keyspace(jobs.keyspace).stream("jobs").consume("mailer")
    with pytest.raises(error), worker if closed == "worker" else own:
        for _job in worker:
            raise error
    assert take_all(jobs) == {b"0": failures, b"1": 0, b"2": 0, b"3": 0}


def test_exception_in_a_task_fails_its_message(cluster, jobs):
    async def main():
        async with atoll.aio.connect(cluster.endpoints) as db:
            async with db.keyspace(jobs.keyspace).stream("jobs").consume("mailer") as worker:
                async for _job in worker:
                    raise KeyError

    with pytest.raises(KeyError):
        asyncio.run(main())
    assert take_all(jobs) == {b"0": 1, b"1": 0, b"2": 0, b"3": 0}


def test_message_comes_again_after_a_failed_transaction(db, keys, jobs):
    with keys.lock("report") as lost:
        pass
    with jobs.consume("mailer", prefetch=1, ttl=2, tries=0) as worker:
        job = worker.next()
        with pytest.raises(atoll.PreconditionFailed):
            db.transaction(lambda tx: (tx.put(keys.guarded_by(lost), "sent", "no"), tx.ack(job)))
        while (again := worker.next(LONG)).body != job.body:
            with suppress(atoll.PreconditionFailed):
                again.ack()
        with pytest.raises(atoll.PreconditionFailed):
            job.ack()


@pytest.mark.parametrize("is_repeated", [True, False])
def test_failed_ack_is_repeated_or_the_message_comes_again(node, is_repeated):
    db = atoll.connect(node.address, timeout=LONG)
    jobs = db.keyspace().stream("jobs")
    jobs.create(work=True)
    for body in ("first", "second"):
        jobs.publish(body, key="account")
    hurried = db.keyspace().with_timeout(2).stream("jobs")
    with hurried.consume("mailer", by_key=True, ttl=LONG if is_repeated else 10) as worker:
        job = worker.next(LONG)
        node.kill()
        with pytest.raises((atoll.Unavailable, atoll.Timeout)):
            job.ack()
        node.start()
        assert jobs.count() == 2
        while is_repeated and jobs.count() == 2:
            with suppress(atoll.Unavailable, atoll.Timeout):
                job.ack()
        assert worker.next(LONG).body == (b"second" if is_repeated else b"first")


def test_close_only_logs_the_messages_of_a_broken_connection(node, caplog):
    with atoll.connect(node.address, timeout=LONG) as db:
        db.publish("news", "a")
        node.kill()
        node.start()
        db.subscribe("other").close()
    assert "may be lost" in caplog.text


def test_flush_reports_the_messages_of_a_broken_connection(node):
    with atoll.connect(node.address, timeout=LONG) as db:
        db.publish("news", "a")
        node.kill()
        node.start()
        db.subscribe("other").close()
        with pytest.raises(atoll.Error, match="may be lost"):
            db.flush()
        db.flush()


def test_drain_finishes_one_message_and_returns_the_others(jobs):
    worker = jobs.consume("mailer")
    for job in worker:
        worker.begin_drain()
        assert worker.next(0) is None
        job.ack()
    assert [(it.workers, it.held, it.failures) for it in jobs.info().consumers] == [(0, 0, 0)]
    worker = jobs.consume("mailer")
    job = worker.next(LONG)
    assert job.body == b"1"
    with pytest.raises(atoll.Timeout, match="in progress"):
        worker.drain(0)
    assert [(it.workers, it.held, it.failures) for it in jobs.info().consumers] == [(0, 0, 0)]
