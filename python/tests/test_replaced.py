"""Whatever outlives a call stays in its keyspace, also when another one takes the name."""

import pytest

import atoll


def fill(keys, value):
    keys.put_many({f"{letter}{n:04}": value for letter in "az" for n in range(1500)})
    jobs = keys.stream("jobs")
    jobs.create(work=True)
    jobs.publish(value)


@pytest.fixture
def new(db, keys):
    """A keyspace with the same history as `keys`, so that revisions, offsets and tokens of one are valid in both."""
    new = db.create_keyspace(keys.name + "-new", split=["m"])
    fill(keys, "old")
    fill(new, "new")
    return new


def test_snapshot_fails_or_has_its_own_rows(cluster, db, keys, new):
    with db.snapshot(keys.name) as snapshot:
        db.rename_keyspace(new.name, keys.name, replace=True)
        for read in (
            lambda: cluster.connect().resume_snapshot(snapshot.parts),
            lambda: db.resume_snapshot(snapshot.parts),
            lambda: snapshot.get(keys, "a0000"),
            lambda: snapshot.scan(keys).count(),
            lambda: list(snapshot.scan(keys)),
        ):
            with pytest.raises(atoll.NotFound, match="replaced"):
                read()
    with cluster.connect() as other, other.snapshot(keys.name) as later:
        assert db.resume_snapshot(later.parts).get(keys, "a0000") == b"new"


def test_scan_does_not_continue_in_the_new_keyspace(db, keys, new):
    scan = keys.scan()
    entries = iter(scan)
    assert next(entries).value == b"old"
    db.rename_keyspace(new.name, keys.name, replace=True)
    with pytest.raises(atoll.NotFound, match="replaced"):
        list(entries)
    assert [entry.value for entry in scan] == [b"new"] * 3000


def test_other_client_begins_its_reads_in_the_new_keyspace(cluster, db, keys, new):
    reads = (
        lambda mine: mine.scan().count() == 3001,
        lambda mine: {entry.value for entry in mine.scan()} == {b"new"},
        lambda mine: [message.body for message in mine.stream("jobs").read()] == [b"new"],
    )
    new.put("extra", "new")
    others = [cluster.connect().keyspace(keys.name) for _ in reads]
    db.rename_keyspace(new.name, keys.name, replace=True)
    assert [read(other) for read, other in zip(reads, others)] == [True] * 3


def test_reader_does_not_continue_in_the_new_keyspace(db, keys, new):
    new.stream("jobs").publish("new")
    with keys.stream("jobs").read() as reader:
        assert reader.next().body == b"old"
        db.rename_keyspace(new.name, keys.name, replace=True)
        with pytest.raises(atoll.NotFound, match="replaced"):
            reader.next()


def test_stored_position_and_job_id_are_refused_in_the_new_keyspace(db, keys, new):
    jobs = keys.stream("jobs")
    with jobs.read() as reader:
        reader.next()
    [job] = jobs.list_jobs("mailer", "waiting").jobs
    db.rename_keyspace(new.name, keys.name, replace=True)
    with pytest.raises(atoll.Compacted, match="another stream"):
        list(jobs.read(reader.position))
    with pytest.raises(atoll.NotFound, match="another stream"):
        jobs.cancel_job(job.id)


def test_old_delivery_acknowledges_no_message_of_the_new_keyspace(db, keys, new):
    with keys.stream("jobs").consume("mailer") as first, new.stream("jobs").consume("mailer") as second:
        old, kept = first.next(), second.next()
        db.rename_keyspace(new.name, keys.name, replace=True)
        with pytest.raises(atoll.PreconditionFailed, match="replaced"):
            db.transaction(lambda tx: tx.ack(old))
        with pytest.raises(atoll.PreconditionFailed, match="replaced"):
            old.ack()
        assert [message.body for message in keys.stream("jobs").read()] == [kept.body]


def test_lock_is_released_in_its_renamed_keyspace(db, keys):
    with keys.lock("report", ttl=600):
        db.rename_keyspace(keys.name, keys.name + "-renamed")
    db.keyspace(keys.name + "-renamed").lock("report", wait=0).release()
