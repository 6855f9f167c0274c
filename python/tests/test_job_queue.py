"""Pauses, limits, schedules and increments, and the manual's example while leaders are killed."""

import json
import os
import re
import subprocess
import sys
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from pathlib import Path

import pytest
from conftest import ATOLL, Node, free_addresses

import atoll

LONG = 60
PAGE = Path(__file__).parents[2] / "docs/managing-jobs.md"


def test_increment_has_bounds_and_is_a_step(db, keys):
    assert keys.increment("a", 5, max=5, ttl=LONG) == 5
    with pytest.raises(atoll.OutOfBounds, match="would pass the bound 5"):
        db.transaction(lambda tx: (tx.increment(keys, "z"), tx.increment(keys, "a", max=5)))
    db.transaction(lambda tx: (tx.increment(keys, "z"), tx.increment(keys, "a", -7)))
    assert (keys.get("a"), keys.get("z")) == (b"-2", b"1")
    keys.put("text", "five")
    with pytest.raises(atoll.PreconditionFailed, match="not a whole decimal number") as refusal:
        keys.increment("text")
    assert not isinstance(refusal.value, atoll.OutOfBounds)


def test_consumer_is_limited_paused_and_resumed(keys):
    jobs = keys.stream("jobs")
    jobs.create(work=True)
    jobs.limit("mailer", rate=2, per=timedelta(hours=1))
    for body in "abc":
        jobs.publish(body)
    with jobs.consume("mailer") as worker:
        for _ in range(2):
            worker.next(LONG).ack()
        assert jobs.controls().consumers == [(b"mailer", False, None, None, 2, 3600, "rate_limit")]
        end = datetime.now(UTC).replace(microsecond=0) + timedelta(days=1)
        jobs.pause("mailer", until=end)
        jobs.limit("mailer", rate=0)
        assert jobs.controls().consumers == [(b"mailer", True, end.timestamp(), None, None, None, "paused")]
        jobs.resume("mailer")
        assert worker.next(LONG).body == b"c"
    with pytest.raises(atoll.NotFound):
        jobs.pause("misspelled", 5)
    with pytest.raises(ValueError, match="per needs rate"):
        jobs.limit("mailer", in_progress=1, per=60)


def test_schedule_shows_its_next_times(keys):
    jobs = keys.stream("jobs")
    jobs.create()
    schedule = jobs.set_schedule("report", cron="0 9 * * *", time_zone="Asia/Tokyo", missed="skip")
    assert [time.isoformat()[10:] for time in schedule.next] == ["T09:00:00+09:00"] * 3
    assert [it.when for it in jobs.controls().schedules] == ["0 9 * * * in Asia/Tokyo"]
    with pytest.raises(atoll.InvalidArgument, match="cron expression"):
        jobs.set_schedule("report", cron="daily")
    with pytest.raises(ValueError, match="either every"):
        jobs.set_schedule("report", every=5, cron="@daily")
    jobs.delete_schedule("report")
    assert jobs.controls() == ([], [])


def test_schedule_is_listed_paused_and_run(keys):
    jobs = keys.stream("jobs")
    jobs.create()
    for name in "ab":
        jobs.set_schedule(name, cron="0 0 29 2 *")
    page = jobs.schedules(limit=1)
    assert (page.total, jobs.schedules(after=page.next).schedules[0].name) == (2, b"b")
    jobs.pause_schedule("a")
    assert jobs.schedule("a").paused
    assert jobs.run_schedule("a").offset == 1
    jobs.resume_schedule("a")
    assert (jobs.schedule("a").paused, jobs.schedule("c")) == (False, None)


@pytest.mark.parametrize("partitions", [None, 2])
def test_jobs_are_listed_cancelled_and_purged(db, keys, partitions):
    jobs = keys.stream("jobs")
    jobs.create(work=True, partitions=partitions)
    due = datetime.now(UTC).replace(microsecond=0) + timedelta(days=1)
    first = jobs.publish_job("a", at=due).id
    second = db.transaction(lambda tx: tx.publish(jobs, "b", at=due)).job_id
    assert {it.id: it.due_at for it in jobs.list_jobs("mailer", "delayed").jobs} == {first: due, second: due}
    assert db.transaction(lambda tx: tx.cancel_job(jobs, first)).is_cancelled
    assert not jobs.cancel_job(first)
    assert (jobs.count_jobs("mailer")["delayed"], jobs.purge_jobs()) == (1, 1)
    with pytest.raises(ValueError, match="not both"):
        jobs.publish_job("c", at=due, delay=1)


def test_failed_job_shows_its_exception_and_is_retried(keys):
    jobs = keys.stream("jobs")
    jobs.create(work=True)
    jobs.publish("a")
    with pytest.raises(KeyError), jobs.consume("mailer", tries=1) as worker:
        for _job in worker:
            raise KeyError("address")
    [dead] = jobs.list_jobs("mailer", "dead").jobs
    assert dead.last_error == "KeyError: 'address'"
    retried = jobs.run_job_now(dead.id)
    with jobs.consume("mailer", tries=1) as worker:
        job = worker.next(LONG)
        assert job.job_id == retried.id
        job.nak(reason="no file \udcff")
    assert jobs.list_jobs("mailer", "dead").jobs[0].last_error == "no file \\udcff"
    assert jobs.purge_dead_jobs() == 1


def leader_of_reports(environment):
    def run(line):
        return json.loads(subprocess.check_output([ATOLL, *line.split(), "-o", "json"], env=environment))

    shard = run("keyspace describe default")["shards"][0]["id"]
    replicas = [it for node in run("cluster status")["nodes"] for it in node["replicas"] if it["shard"] == shard]
    return max(replicas, key=lambda it: it["term"])["leader"]


def test_example_of_the_manual_stays_exact_while_leaders_are_killed(tmp_path):
    program = re.search(r"```python\n(# reports.py\n.*?)```", PAGE.read_text(encoding="utf-8"), re.DOTALL)[1]
    members = [free_addresses(3) for _ in range(3)]
    nodes = [Node(tmp_path / str(number), number, members) for number in (1, 2, 3)]
    environment = os.environ | {"ATOLL_ENDPOINTS": ",".join(node.address for node in nodes)}
    with ExitStack() as stack:
        for node in nodes:
            node.start()
            stack.callback(node.kill)
        keys = stack.enter_context(atoll.connect([node.address for node in nodes], timeout=LONG)).keyspace()
        counts = stack.enter_context(keys.watch("reports sent"))
        command = [sys.executable, "-c", program]
        first, second = (subprocess.Popen(command, env=environment, stdout=subprocess.PIPE) for _ in range(2))
        for instance in (first, second):
            stack.enter_context(instance)
            stack.callback(instance.kill)
        for _ in range(3):
            assert counts.next(LONG)
            leader = nodes[(leader_of_reports(environment) or 1) - 1]
            leader.kill()
            leader.start()
        while int(keys.get("reports sent")) < 8 or keys.stream("reports").info().consumers[0].workers < 2:
            assert counts.next(LONG)
        for instance in (first, second):
            instance.terminate()
        assert [instance.wait(2 * LONG) for instance in (first, second)] == [0, 0]
        times = [datetime.fromisoformat(entry.key.decode().removeprefix("report/")) for entry in keys.scan("report/")]
        assert keys.get("reports sent") == str(len(times)).encode()
        assert [later - earlier for earlier, later in pairwise(times)] == [timedelta(seconds=2)] * (len(times) - 1)
