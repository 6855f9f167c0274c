import asyncio

import pytest

import atoll


def test_tasks_share_a_client(cluster, keys):
    async def main():
        async with atoll.aio.connect(cluster.endpoints) as db:
            mine = db.keyspace(keys.name)
            await asyncio.gather(*(mine.put(f"k{n:04}", str(n)) for n in range(2000)))
            assert [entry.value async for entry in mine.scan("k")] == [str(n).encode() for n in range(2000)]

            async def count(tx):
                tx.put(mine, "count", str(int(await tx.get(mine, "count") or 0) + 1))

            await asyncio.gather(*(db.transaction(count) for _ in range(10)))
            await db.transaction(lambda tx: tx.put(mine, "plain", "function"))

    asyncio.run(main())
    assert (keys.get("count"), keys.get("plain")) == (b"10", b"function")


def test_cancelled_waiter_leaves_the_queue_of_a_lock(cluster, keys):
    async def main():
        mine = (await atoll.aio.connect(cluster.endpoints)).keyspace(keys.name)
        async with mine.lock("report"):
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(mine.lock("report"), 0.1)
        await (await asyncio.create_task(mine.lock("report", wait=10))).release()

    asyncio.run(main())


def test_cancelled_reads_lose_no_event(cluster, keys):
    async def main():
        mine = (await atoll.aio.connect(cluster.endpoints)).keyspace(keys.name)

        async def write():
            for n in range(100):
                await mine.put("key", str(n))

        async with mine.watch() as watch:
            writing, seen = asyncio.create_task(write()), []
            while len(seen) < 100:
                try:
                    async with asyncio.timeout(0.001):
                        seen.append(int((await watch.next()).value))
                except TimeoutError:
                    pass
            await writing
            waiting = asyncio.create_task(watch.next())
        assert (seen, await waiting) == (list(range(100)), None)

    asyncio.run(main())


def test_worker_that_is_closed_while_its_task_is_cancelled_leaves(cluster, keys):
    jobs = keys.stream("jobs")
    jobs.create(work=True)
    jobs.publish("kept")

    async def main():
        mine = (await atoll.aio.connect(cluster.endpoints)).keyspace(keys.name)
        worker = await mine.stream("jobs").consume("mailer", ttl=600)
        job, waiting = await worker.next(), asyncio.create_task(worker.next())
        await mine.get("any")
        waiting.cancel()
        await worker.close()
        return job

    job = asyncio.run(main())
    assert jobs.consume("mailer").next(timeout=30).body == job.body


def test_client_outlives_its_event_loop(cluster, keys):
    async def connect():
        return await atoll.aio.connect(cluster.endpoints)

    mine = asyncio.run(connect()).keyspace(keys.name)
    asyncio.run(mine.put("key", "value"))
    assert asyncio.run(mine.get("key")) == b"value"
