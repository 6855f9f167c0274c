"""The Python program, on a library with one bug for each scenario."""

import runpy
from pathlib import Path

import atoll

acknowledge, next_event = atoll.Transaction.ack, atoll.Watch.next


def acknowledge_late(tx, job):
    """The first order is charged without its acknowledgement, and so comes again."""
    if job.body.startswith(b"0 ") and job.failures == 0:
        tx.nak(job, delay=0)
    else:
        acknowledge(tx, job)


def drop_an_event(watch, timeout=None):
    event = next_event(watch, timeout)
    return next_event(watch, timeout) if event.value == b"4" else event


atoll.Transaction.ack = acknowledge_late
atoll.Watch.next = drop_an_event
atoll.Keyspace.guarded_by = lambda keyspace, held: keyspace
runpy.run_path(Path(__file__).parents[1] / "programs/python.py", run_name="__main__")
