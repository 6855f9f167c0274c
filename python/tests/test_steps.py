"""The steps of a transaction have the options and results of single calls."""

import pytest

import atoll

LONG = 60


def test_put_sets_and_keeps_a_ttl(db, keys):
    with keys.watch() as watch:
        db.transaction(lambda tx: [tx.put(keys, key, "1", ttl=0.001) for key in "az"])
        assert sorted(event.key for event in (watch.next(LONG) for _ in range(4)) if event.value is None) == [
            b"a",
            b"z",
        ]
    with keys.lease() as lease:
        keys.put("kept", "1", lease=lease)
        keys.put("kept", "2", keep_ttl=True)
        db.transaction(lambda tx: tx.put(keys, "kept", "3", keep_ttl=True))
    assert keys.get("kept") is None
    with pytest.raises(atoll.NotFound):
        db.transaction(lambda tx: tx.put(keys, "kept", "4", keep_ttl=True))
    with pytest.raises(ValueError, match="keep_ttl"):
        db.transaction(lambda tx: tx.put(keys, "kept", "4", keep_ttl=True, ttl=5))


def test_scan_takes_the_options_of_a_plain_scan(db, keys):
    keys.put_many({key: key for key in "abyz"})
    assert db.transaction(lambda tx: tx.scan(keys, limit=1)) == {b"a": b"a"}
    last = db.transaction(lambda tx: tx.scan(keys, limit=3, reverse=True, keys_only=True))
    assert list(last.items()) == [(b"z", b""), (b"y", b""), (b"b", b"")]


@pytest.mark.parametrize("partitions", [None, 2])
def test_worker_postpones_its_message_and_learns_of_a_duplicate(db, keys, partitions):
    jobs = keys.stream("jobs")
    jobs.create(work=True, partitions=partitions)
    jobs.publish("task", id="17")
    with jobs.consume("mailer") as worker:
        job = worker.next(LONG)
        db.transaction(lambda tx: (tx.put(keys, "tried", "once"), tx.nak(job, delay=0.01)))
        job = worker.next(LONG)
        assert (job.body, job.failures) == (b"task", 1)

        def publish_again(tx):
            tx.ack(job)
            published = tx.publish(jobs, "task", id="17")
            with pytest.raises(RuntimeError, match="not committed"):
                _ = published.duplicate
            return published

        published = db.transaction(publish_again)
        assert (published.offset, published.duplicate) == (1, True)
