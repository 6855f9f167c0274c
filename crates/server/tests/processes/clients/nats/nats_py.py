"""Pull, push and ordered consumers, a bucket and an object store, with nats-py."""

import asyncio
import os
import sys

import nats
from nats.js import api, errors


async def retried(call):
    """During an election, calls time out."""
    while True:
        try:
            return await call()
        except (asyncio.TimeoutError, errors.NoStreamResponseError, errors.ServiceUnavailableError):
            await asyncio.sleep(0.1)


async def fails(error, call):
    try:
        await call
    except error:
        return
    raise AssertionError(f"no {error.__name__}")


async def main():
    async def ignore(_error):
        pass

    connection = await nats.connect(os.environ["NATS_URL"], reconnect_time_wait=0.1, error_cb=ignore)
    js = connection.jetstream()
    await js.add_stream(name="ORDERS", subjects=["orders.>"], num_replicas=3)
    await fails(errors.APIError, js.add_stream(name="COPY", mirror=api.StreamSource("ORDERS")))
    files = await js.create_object_store("files")
    report = os.urandom(300_000)
    await files.put("report", b"draft")
    await files.put("report", report)

    async def publish(numbers):
        for n in numbers:
            await retried(lambda: js.publish("orders.new", b"%d" % n, headers={"Nats-Msg-Id": str(n)}))

    pushed = set()

    async def on_push(message):
        pushed.add(int(message.data))

    await js.subscribe("orders.>", queue="mail", cb=on_push, config=api.ConsumerConfig(ack_wait=2))
    ordered = await js.subscribe("orders.>", ordered_consumer=True, idle_heartbeat=1)
    worker = await js.pull_subscribe("orders.*", "worker", config=api.ConsumerConfig(ack_wait=2))
    await publish(range(10))
    jobs = await worker.fetch(10)
    for job in jobs[:5]:
        await job.ack_sync()

    bucket = await js.create_key_value(bucket="config", history=3)
    await fails(errors.NoKeysError, bucket.keys())
    revision = await bucket.create("a", b"1")
    await bucket.update("a", b"2", last=revision)
    await fails(errors.KeyWrongLastSequenceError, bucket.update("a", b"3", last=revision))
    await bucket.put("b", b"1")
    await bucket.delete("b")
    await fails(errors.KeyNotFoundError, bucket.get("b"))
    assert await bucket.keys() == ["a"]
    watcher = await bucket.watch("a")
    assert (await watcher.updates()).value == b"2" and await watcher.updates() is None

    print("kill")
    await asyncio.to_thread(sys.stdin.readline)

    await publish(range(10, 20))
    left = set(range(5, 20))
    while left:
        for job in await retried(lambda: worker.fetch(5)):
            assert int(job.data) >= 5, "an acknowledged message came again"
            left.discard(int(job.data))
            await job.ack_sync()
    assert [int((await ordered.next_msg(30)).data) for _ in range(20)] == list(range(20))
    while pushed != set(range(20)):
        await asyncio.sleep(0.05)
    assert (await js.stream_info("ORDERS")).state.messages == 20

    await bucket.put("a", b"3")
    assert (await watcher.updates(30)).value == b"3"
    assert [it.value for it in await bucket.history("a")] == [b"1", b"2", b"3"]
    await bucket.purge("a")
    assert [it.operation for it in await bucket.history("a")] == ["PURGE"]
    await js.delete_key_value("config")
    assert (await files.get("report")).data == report
    await files.delete("report")
    await fails(errors.ObjectNotFoundError, files.get("report"))
    await connection.close()
    print("ok")


asyncio.run(asyncio.wait_for(main(), 120))
