"""The Python driver of `atoll-bench all`: `python -P benchmark.py HOST:PORT`.

In crates/bench/src/all, driver.rs describes its input and output, and load.rs the operations.
"""

import asyncio
import itertools
import json
import os
import random
import sys
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import atoll.aio

HANDLERS = 32
JOIN_JOBS = 10
SCAN_KEYS = 100
TTL_SECONDS = 600  # of leases and outcomes
POOL_BYTES = 1 << 16  # values begin at a random place of so many random bytes
OWN_NAME = f"python-{os.getpid()}"

numbers = itertools.count()


@dataclass
class Load:
    operation: str
    callers: int
    keys: int
    value_bytes: int
    seconds: float


class Operations:
    """Each public method is the operation of its name."""

    def __init__(self, db: atoll.aio.Client, load: Load) -> None:
        self._db = db
        self._load = load
        self._keys = db.keyspace()
        self._split = db.keyspace("split")
        self._events = self._keys.stream("events")
        self._jobs = self._keys.stream(OWN_NAME)
        self._pool = random.randbytes(POOL_BYTES + load.value_bytes)

    async def put(self) -> None:
        await self._keys.put(self._any_key(), self._any_value())

    async def get(self) -> None:
        assert await self._keys.get(self._any_key()) is not None

    async def scan(self) -> None:
        prefix = f"k{random.randrange(self._load.keys // SCAN_KEYS):013}"
        assert len([pair async for pair in self._keys.scan(prefix)]) == SCAN_KEYS

    async def watch(self) -> None:
        key = new_name()
        async with self._keys.watch(key) as events:
            await self._keys.put(key, self._any_value())
            await anext(events)

    async def lease(self) -> None:
        async with self._keys.lease(TTL_SECONDS):
            pass

    async def lock(self) -> None:
        async with self._keys.lock(new_name()):
            pass

    async def update(self) -> None:
        await self._update(self._keys, [self._any_key()])

    async def update_two_shards(self) -> None:
        key = self._any_key()
        await self._update(self._split, [f"a{key}", f"z{key}"])

    async def request(self) -> None:
        await self._db.request(OWN_NAME, self._any_value())

    async def publish(self) -> None:
        await self._events.publish(self._any_value())

    async def outcome(self) -> None:
        name = new_name()
        await self._jobs.publish_job(self._any_value(), name=name, keep=TTL_SECONDS)
        await self._jobs.job_result(name)

    async def join(self) -> None:
        name = new_name()
        body = self._any_value()
        await self._jobs.publish_join(name, [body] * JOIN_JOBS, self._jobs, body, keep=TTL_SECONDS)
        await self._jobs.job_result(name)

    async def _update(self, keyspace: atoll.aio.Keyspace, keys: list[str]) -> None:
        async def read_and_write(tx: atoll.aio.Transaction) -> None:
            for key in keys:
                await tx.get(keyspace, key)
                tx.put(keyspace, key, self._any_value())

        await self._db.transaction(read_and_write)

    def _any_key(self) -> str:
        return f"k{random.randrange(self._load.keys):015}"

    def _any_value(self) -> bytes:
        start = random.randrange(POOL_BYTES)
        return self._pool[start : start + self._load.value_bytes]


def new_name() -> str:
    """No name is the prefix of another, so a watch of it sees one key."""
    return f"{OWN_NAME}/{next(numbers):09}"


async def repeat(call: Callable[[], Awaitable[None]], load: Load) -> dict[str, float]:
    print("begin", flush=True)
    began = time.monotonic()
    cpu_before = time.process_time()

    async def caller() -> int:
        calls = 0
        while time.monotonic() - began < load.seconds:
            await call()
            calls += 1
        return calls

    calls = sum(await asyncio.gather(*(caller() for _ in range(load.callers))))
    return {"calls": calls, "seconds": time.monotonic() - began, "cpu_seconds": time.process_time() - cpu_before}


async def respond(db: atoll.aio.Client, requests: atoll.aio.Subscription) -> None:
    async for request in requests:
        assert request.reply
        await db.publish(request.reply, b"")


async def do_nothing(_: atoll.aio.RunningJob) -> None:
    pass


async def main(address: str) -> None:
    async with atoll.aio.connect(address) as db:
        jobs = db.keyspace().stream(OWN_NAME)
        await jobs.create(work=True)
        async with jobs.work(do_nothing, concurrency=HANDLERS), db.subscribe(OWN_NAME) as requests:
            responder = asyncio.create_task(respond(db, requests))
            while line := await asyncio.to_thread(sys.stdin.readline):
                load = Load(**json.loads(line))
                totals = await repeat(getattr(Operations(db, load), load.operation), load)
                print(json.dumps(totals), flush=True)
            responder.cancel()


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
