import pickle
from datetime import UTC, datetime, timedelta

import pytest

import atoll


def test_text_and_bytes_are_stored_and_bytes_returned(keys):
    keys.put("größe", "groß")
    keys.put(b"\xff\0", bytearray(b"\0\1"))
    keys.put("view", memoryview(b"abc")[1:])
    assert [keys.get(key) for key in ("größe".encode(), b"\xff\0", "view")] == ["groß".encode(), b"\0\1", b"bc"]
    assert keys.get("missing") is None
    assert keys.get("view", max_age=timedelta(seconds=5)) in (b"bc", None)
    keys.put("view", "")
    assert (keys.get("view"), keys.entry("view").version) == (b"", 2)
    assert (keys.delete("view"), keys.delete("view"), keys.entry("view")) == (True, False, None)


def test_bad_arguments_name_the_cause(db, keys):
    with pytest.raises(TypeError, match="expected str or bytes, got int"):
        keys.put("count", 1)
    for ttl in (-1, float("nan"), float("inf")):
        with pytest.raises(ValueError, match="0 seconds to 100 years"):
            keys.put("key", "value", ttl=ttl)
    with pytest.raises(ValueError, match="expected auto, one, quorum, all"):
        db.keyspace("default", copies="most")
    with pytest.raises(ValueError, match="give a prefix"):
        keys.delete_range()
    with pytest.raises(atoll.InvalidArgument) as raised:
        keys.put("huge", bytes(100 << 20))
    assert (raised.value.code, raised.value.happened) == ("too_large", "no")


def test_errors_say_whether_it_happened_and_survive_pickling(db):
    with pytest.raises(atoll.NotFound) as raised:
        db.keyspace("missing").put("key", "value")
    error = pickle.loads(pickle.dumps(raised.value))
    assert (type(error), error.code, error.happened, error.retry) == (atoll.NotFound, "not_found", "no", "never")
    assert "missing" in str(error)


def test_ranges_cross_shards_and_pages(keys):
    keys.put_many({f"{letter}{n:04}": str(n) for letter in "az" for n in range(1500)})
    assert [entry.key for entry in keys.scan()] == [f"{c}{n:04}".encode() for c in "az" for n in range(1500)]
    assert [entry.value for entry in keys.scan("z", start="z1498")] == [b"1498", b"1499"]
    assert [entry.key for entry in keys.scan(end="z0001", reverse=True, limit=2)] == [b"z0000", b"a1499"]
    assert list(keys.scan("a", start="b")) == []
    assert (keys.delete_range("a", start="b"), keys.delete_range("a"), keys.scan().count()) == (0, 1500, 1500)


def test_watch_sees_expiry_and_resumes(keys):
    with keys.watch("job/") as watch:
        keys.put("job/1", "new", ttl=0.2)
        assert [watch.next()[:3], watch.next()[:3]] == [(b"job/1", b"new", None), (b"job/1", None, b"new")]
        assert watch.next(timeout=0) is None
    keys.put("job/2", "later")
    assert list(watch) == []
    with keys.watch("job/", position=watch.position) as resumed:
        assert resumed.next().key == b"job/2"


def test_position_does_not_pass_events_that_were_not_returned(db, keys):
    with keys.watch() as watch:
        db.transaction(lambda tx: [tx.put(keys, key, "") for key in "ab"])
        assert watch.next().key == b"a"
    with keys.watch(position=watch.position) as resumed:
        assert [resumed.next().key, resumed.next().key] == [b"a", b"b"]


def test_keys_end_with_their_lease(keys):
    with keys.lease() as lease, keys.lease(key="z") as last:
        keys.put_many([("a", "stays")])
        keys.put("b", "goes", lease=lease)
        keys.put("z", "goes", lease=last)
        assert keys.get("b") == b"goes" and not lease.is_lost
    assert [entry.key for entry in keys.scan()] == [b"a"] and lease.is_lost


def test_lease_without_a_variable_expires_after_its_ttl(keys):
    with keys.watch() as watch:
        keys.put("long", "up", lease=keys.lease(600))
        keys.put("brief", "up", lease=keys.lease(5))
        assert [watch.next(60)[:2] for _ in range(3)] == [(b"long", b"up"), (b"brief", b"up"), (b"brief", None)]


def test_position_of_a_watch_advances_without_events(keys):
    with keys.watch("quiet/") as watch:
        first = watch.position
        while watch.position == first:
            keys.put("other", "1")
            assert watch.next(timeout=0.1) is None
    keys.put("position", watch.position)
    keys.put("quiet/1", "1")
    assert keys.watch("quiet/", position=keys.get("position")).next(60).key == b"quiet/1"


def test_counters_and_sets(db, name):
    db.create_keyspace(name, protocol="leaderless", shards=2)
    weak = db.keyspace(name, copies="quorum")
    weak.add("visits")
    weak.add("visits", -5)
    for tag in ("red", "blue"):
        weak.insert("tags", tag)
    assert weak.remove("tags", "red")
    assert (weak.counter("visits"), weak.elements("tags")) == (-4, {b"blue"})
    with pytest.raises(atoll.InvalidArgument, match="leaderless"):
        db.transaction(lambda tx: tx.put(weak, "key", "value"))


def test_cache_serves_repeated_gets(db, keys):
    cache = db.cache(keys.name, max_age=60)
    cache.put("price", "3")
    assert {cache.get("price") for _ in range(200)} == {b"3"}
    assert cache.stats.hits > 0
    assert cache.delete("price") and cache.get("price") is None


def test_snapshot_is_resumed_by_another_client(cluster, db, keys):
    keys.put_many({"a": "1", "z": "1"})
    with db.snapshot(keys.name) as snapshot, cluster.connect() as other:
        keys.put_many({"a": "2", "b": "2", "z": "2"})
        resumed = other.resume_snapshot(pickle.loads(pickle.dumps(snapshot.parts)))
        assert [entry[:2] for entry in resumed.scan(keys.name)] == [(b"a", b"1"), (b"z", b"1")]
        assert (len(snapshot.parts), snapshot.get(keys, "b")) == (2, None)
        for part in snapshot.parts:
            with pytest.raises(ValueError, match="is missing"):
                other.resume_snapshot([part])


def test_snapshot_shows_a_past_time(db, keys):
    keys.put_many({"a": "1", "z": "1"})
    written = datetime.now(UTC)
    while datetime.now(UTC) < written + timedelta(milliseconds=2):
        pass
    keys.put_many({"a": "2", "b": "2"})
    with db.snapshot(keys.name, as_of=written) as past:
        assert [entry[:2] for entry in past.scan(keys.name)] == [(b"a", b"1"), (b"z", b"1")]
    with (
        pytest.raises(atoll.PreconditionFailed, match="did not exist at"),
        db.snapshot(keys.name, as_of=timedelta(days=1)) as past,
    ):
        list(past.scan(keys.name))
    with pytest.raises(TypeError, match="datetime or a timedelta"):
        db.snapshot(keys.name, as_of=600)


def test_rename_replaces_only_on_request(db, keys):
    db.create_keyspace(other := keys.name + "-new").put("a", "new")
    db.keyspace(other).stream("log").create(subjects=[other])
    with pytest.raises(atoll.AlreadyExists):
        db.rename_keyspace(other, keys.name)
    db.rename_keyspace(other, keys.name, replace=True)
    db.rename_keyspace(keys.name, last := keys.name + "-last")
    assert db.keyspace(last).get("a") == b"new" and keys.name not in db.keyspaces()
    log = db.keyspace(last).stream("log").read(follow=True)
    for _ in range(100):
        # Nodes learn of the new name a moment later.
        db.publish(other, "its subject has moved too")
        if message := log.next(timeout=0.2):
            break
    assert message.subject == other.encode()


def test_jobs(db, keys, tmp_path):
    (tmp_path / "words.txt").write_text("b a b\n")
    assert list(db.submit_job("wordcount", input=tmp_path / "words.txt").lines()) == [b"a\t1", b"b\t2"]
    keys.put("line", "a a")
    job = db.submit_job("wordcount", input=f"keyspace:{keys.name}", output=f"keyspace:{keys.name}-out")
    job.wait()
    assert (db.job(job.id).status()["phase"], job.cancel()) == ("done", False)
    assert db.keyspace(f"{keys.name}-out").get("a") == b"2"
    with pytest.raises(atoll.Error, match="failed"):
        db.submit_job(map="false", input=tmp_path / "words.txt").wait()
