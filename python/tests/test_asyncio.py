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


@pytest.mark.parametrize("kind", ["lock", "permit", "leader", "lease", "worker"])
def test_cancelled_close_still_ends(cluster, keys, kind):
    keys.semaphore("permits").set_limit(1)
    keys.stream("jobs").create(work=True)

    def take(keys):
        return {
            "lock": lambda: keys.lock("it", wait=60, ttl=600),
            "permit": lambda: keys.semaphore("permits").acquire(wait=60, ttl=600),
            "leader": lambda: keys.election("it").campaign("me", wait=60, ttl=600),
            "lease": lambda: keys.lease(ttl=600),
            "worker": lambda: keys.stream("jobs").consume("mailer", ttl=600),
        }[kind]()

    async def main():
        mine = (await atoll.aio.connect(cluster.endpoints)).keyspace(keys.name)
        for turns in range(1, 6):
            held = await take(mine)
            if kind == "lease":
                await mine.put("leased", "", lease=held)
            closing = asyncio.ensure_future(held.close())
            for _ in range(turns):
                await asyncio.sleep(0)
            closing.cancel()
            async with asyncio.timeout(60):
                while await mine.get("leased") is not None:
                    pass
                while any(it.workers for it in (await mine.stream("jobs").info()).consumers):
                    pass
            await (await take(mine)).close()

    asyncio.run(main())


def test_message_of_a_cancelled_transaction_comes_again(cluster, keys):
    async def main():
        db = await atoll.aio.connect(cluster.endpoints)
        jobs = db.keyspace(keys.name).stream("jobs")
        await jobs.create(work=True)
        await jobs.publish("task")
        async with jobs.consume("mailer", ttl=2) as worker:
            job = await worker.next(60)

            def cancelled(tx):
                tx.ack(job)
                raise asyncio.CancelledError

            with pytest.raises(asyncio.CancelledError):
                await db.transaction(cancelled)
            assert (await worker.next(60)).body == b"task"

    asyncio.run(main())


def test_publishes_of_one_key_keep_their_order(cluster, keys):
    async def main():
        async with atoll.aio.connect(cluster.endpoints) as db:
            jobs = db.keyspace(keys.name).stream("jobs")
            await jobs.create()
            await asyncio.gather(*((jobs.publish if n % 4 else jobs.publish_job)(str(n), key="a") for n in range(12)))
            assert [int(it.body) async for it in jobs.read()] == list(range(12))

    asyncio.run(main())
