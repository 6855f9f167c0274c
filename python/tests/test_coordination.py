import itertools
import warnings
from concurrent.futures import ThreadPoolExecutor

import pytest

import atoll


def test_lock_excludes_and_fences(keys):
    with keys.lock("report") as held:
        guarded = keys.guarded_by(held)
        guarded.put("a", "1")
        assert held.valid_for > 0
        with pytest.raises(atoll.Timeout):
            keys.lock("report", wait=0)
    assert held.valid_for == 0
    with pytest.raises(RuntimeError, match="acquire it again"), held:
        pass
    with pytest.raises(atoll.PreconditionFailed):
        guarded.stream("jobs").create()
    with keys.lock("report", wait=5) as second:
        assert second.token > held.token
        keys.guarded_by(second).put("a", "2")
        for key in ("a", "same shard as the lock"):
            with pytest.raises(atoll.PreconditionFailed):
                guarded.put(key, "3")


@pytest.mark.parametrize("partitions", [None, 2])
def test_guard_covers_a_stream_in_another_shard(db, keys, partitions):
    with keys.lock("report") as held:
        jobs = keys.guarded_by(held).stream("jobs")
        jobs.create(work=True, partitions=partitions)
        assert jobs.publish("a").offset == 1
    with jobs.consume("mailer") as worker:
        job = worker.next(60)
        for write in (
            lambda: jobs.publish("b"),
            lambda: jobs.publish_job("b"),
            lambda: db.transaction(lambda tx: tx.publish(jobs, "b")),
            lambda: db.transaction(lambda tx: tx.ack(job)),
            job.ack,
            jobs.purge_jobs,
            jobs.delete,
        ):
            with pytest.raises(atoll.PreconditionFailed):
                write()
        job.nak()
    assert jobs.count() == 1


def test_free_lock_is_granted_without_a_wait(cluster, keys):
    keys.semaphore("slots").set_limit(1)
    for wait in (0, 0.0001):
        with cluster.connect() as own:
            mine = own.keyspace(keys.name)
            with mine.lock("report", wait=wait), pytest.raises(atoll.Timeout):
                keys.lock("report", wait=wait)
            mine.semaphore("slots").acquire(wait=wait).release()
            mine.election("primary").campaign("me", wait=wait).release()


@pytest.mark.parametrize("kind", ["lock", "semaphore", "election"])
def test_lock_without_a_variable_is_held_until_the_client_closes(cluster, keys, name, kind):
    def acquire(keys, **options):
        if kind == "lock":
            return keys.lock("report", ttl=600, **options)
        if kind == "election":
            return keys.election("report").campaign("me", ttl=600, **options)
        keys.semaphore("report").set_limit(1)
        return keys.semaphore("report").acquire(ttl=600, **options)

    with cluster.connect() as first:
        with pytest.warns(RuntimeWarning, match="'report' stays held.*keep it in a variable"):
            acquire(first.keyspace(name))
        with pytest.raises(atoll.Timeout):
            acquire(keys, wait=1)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        acquire(keys, wait=60).release()
    assert [it for it in caught if "stays held" in str(it.message)] == []


def test_semaphore_and_election(keys):
    semaphore = keys.semaphore("slots")
    semaphore.set_limit(3)
    with semaphore.acquire(2), pytest.raises(atoll.Timeout):
        semaphore.acquire(2, wait=0.05)
    election = keys.election("primary")
    changes = election.observe()
    assert next(changes) is None
    with election.campaign("one") as leader:
        assert next(changes) == b"one"
        leader.proclaim("two")
        assert election.leader() == b"two"
    assert election.leader() is None


def test_conflicting_transactions_are_repeated(db, keys):
    def transfer(tx):
        tx.put(keys, "a", str(int(tx.get(keys, "a") or 0) - 1))
        tx.put(keys, "z", str(moved := int(tx.get(keys, "z") or 0) + 1))
        return moved

    with ThreadPoolExecutor(4) as threads:
        assert sorted(threads.map(lambda _: db.transaction(transfer), range(40))) == list(range(1, 41))
    assert db.transaction(lambda tx: tx.scan(keys)) == {b"a": b"-40", b"z": b"40"}


def test_exception_writes_nothing_and_is_raised_only_after_consistent_reads(db, keys):
    keys.put_many({"a": "1", "z": "1"})
    seen = []

    def check(tx):
        first = tx.get(keys, "a")
        if not seen:
            keys.put_many({"a": "2", "z": "2"})
        seen.append((first, tx.get(keys, "z")))
        tx.put(keys, "b", "written")
        raise KeyError(len(seen))

    with pytest.raises(KeyError, match="2"):
        db.transaction(check)
    assert (seen, keys.get("b")) == ([(b"1", b"2"), (b"2", b"2")], None)


def test_writes_that_would_be_dropped_raise(db, keys):
    async def never_awaited(tx):
        tx.put(keys, "a", "1")

    def never_iterated(tx):
        yield tx.put(keys, "a", "1")

    for function in (never_awaited, never_iterated):
        with pytest.raises(TypeError, match="would not run"):
            db.transaction(function)
    with pytest.raises(RuntimeError, match="has ended"):
        db.transaction(lambda tx: tx).put(keys, "a", "1")


def test_lazy_result_is_evaluated_before_the_commit(db, keys):
    db.transaction(lambda tx: map(lambda key: tx.put(keys, key, "1"), "ab"))
    _, values = db.transaction(lambda tx: ((tx.put(keys, key, "2") for key in "yz"), map(int, tx.scan(keys).values())))
    assert list(values) == [1, 1]
    assert [entry[:2] for entry in keys.scan()] == [(b"a", b"1"), (b"b", b"1"), (b"y", b"2"), (b"z", b"2")]


def test_conflicts_are_the_cause_also_if_the_time_ends_in_the_function(cluster, keys):
    attempts = itertools.count()

    def lose(tx):
        if next(attempts) > 0:
            raise atoll.Timeout("the read was not sent", "deadline_exceeded", "no", "now", 0)
        tx.put(keys, "b", tx.get(keys, "a") or "")
        keys.put("a", "changed")

    with pytest.raises((atoll.Conflict, atoll.Timeout)) as raised:
        cluster.connect().transaction(lose)
    assert raised.type is atoll.Conflict


def test_ack_writes_and_lock_are_one_transaction(db, keys):
    jobs = keys.stream("jobs")
    jobs.create(work=True)
    assert [jobs.publish("17", id="once", headers={"a": "b"}).duplicate for _ in range(2)] == [False, True]
    with keys.lock("report") as lost:
        pass
    with jobs.consume("mailer") as worker, keys.lock("report") as held:
        job = worker.next()
        assert (job.body, job.message.headers) == (b"17", [(b"a", b"b")])
        for stale in (
            lambda tx: (tx.put(keys.guarded_by(lost), "sent", "no"), tx.ack(job)),
            lambda tx: (tx.guarded_by(lost), tx.put(keys, "sent", "no"), tx.ack(job)),
        ):
            with pytest.raises(atoll.PreconditionFailed):
                db.transaction(stale)
        assert (keys.get("sent"), jobs.count()) == (None, 1)
        db.transaction(lambda tx: (tx.guarded_by(held), tx.put(keys, "sent", "yes"), tx.ack(job)))
    assert (keys.get("sent"), jobs.count()) == (b"yes", 0)


def test_failed_message_comes_again_and_then_is_a_dead_letter(keys):
    jobs = keys.stream("jobs")
    jobs.create(work=True)
    jobs.publish("bad")
    with jobs.consume("mailer", tries=2) as worker:
        for failures in range(2):
            job = worker.next()
            assert job.failures == failures
            job.nak(delay=0)
        with pytest.raises(atoll.PreconditionFailed, match="already"):
            job.ack()
        assert [message.body for message in keys.stream("jobs.dead").read()] == [b"bad"]
        assert jobs.redrive() == 1
        worker.next().ack()


def test_reader_counts_removed_messages(keys):
    log = keys.stream("log")
    log.create(max_messages=2)
    log.publish("1")
    reader = log.read(follow=True, skip_removed=True)
    assert reader.next().offset == 1
    for _ in range(5):
        log.publish("later")
    assert (reader.next().offset, reader.skipped) == (5, 3)


@pytest.mark.parametrize("partitions", [None, 4])
def test_stored_position_of_a_reader_repeats_nothing(keys, partitions):
    clicks = keys.stream("clicks")
    clicks.create(partitions=partitions)
    for new in (0, 20, 0, 0, 5):
        for number in range(new):
            clicks.publish("home", key=str(number))
        with clicks.read(keys.get("position")) as reader:
            assert len(list(reader)) == new
        keys.delete("position") if reader.position is None else keys.put("position", reader.position)


def test_stream_is_updated_and_described(db, keys):
    log = keys.stream("log")
    log.create(max_age=3600)
    log.consume("auditor").close()
    for _ in range(3):
        log.publish("entry")
    log.update(max_messages=2, max_age=0, subjects=[keys.name])
    info = log.info()
    assert (info.messages, info.work, info.max_age, info.max_messages) == (2, False, None, 2)
    assert [(it.name, it.waiting, it.workers) for it in info.consumers] == [(b"auditor", 2, 0)]
    assert b'"seq":4' in db.request(keys.name, "entry").body
    log.delete_consumer("auditor")
    assert log.info().consumers == [] and b"log" in keys.streams()
    with pytest.raises(ValueError, match="give max_age"):
        log.update()


def test_partitions_keep_the_order_of_a_key(db, keys):
    clicks = keys.stream("clicks")
    clicks.create(partitions=3)
    db.transaction(lambda tx: [tx.publish(clicks, str(n), key=f"user-{n % 6}") for n in range(24)])
    reader = clicks.read()
    messages = [reader.next() for _ in range(10)] + list(clicks.read(reader.position))
    assert len({message.partition for message in messages}) > 1
    for user in range(6):
        assert [int(it.body) for it in messages if it.key == b"user-%d" % user] == list(range(user, 24, 6))
    with clicks.consume("counter", start=1) as worker:
        job = worker.next()
        db.transaction(lambda tx: tx.ack(job))
        assert job.message in messages


def test_subjects(db, name):
    with db.subscribe(f"{name}.*") as requests, ThreadPoolExecutor(1) as threads:
        response = threads.submit(db.request, f"{name}.echo", "ping", headers={"a": "b"})
        request = requests.next()
        assert (request.subject, request.body, request.headers) == (f"{name}.echo", b"ping", [("a", "b")])
        db.publish(request.reply, "pong")
        db.flush()
        assert response.result().body == b"pong"
