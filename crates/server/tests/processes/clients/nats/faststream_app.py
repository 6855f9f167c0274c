"""Subscribers of a stream and a watcher of a bucket, with FastStream."""

import asyncio
import logging
import os
import sys

import nats
from faststream.nats import ConsumerConfig, JStream, NatsBroker, PullSub

logging.disable(logging.CRITICAL)
broker = NatsBroker(os.environ["NATS_URL"], reconnect_time_wait=0.1, logger=None)
stream = JStream("EVENTS")
got = {"push": set(), "pull": set(), "watch": set()}


@broker.subscriber("events.push", stream=stream, config=ConsumerConfig(ack_wait=2))
async def on_push(number: int):
    got["push"].add(number)


@broker.subscriber(
    "events.pull", stream=stream, durable="worker", pull_sub=PullSub(5), config=ConsumerConfig(ack_wait=2)
)
async def on_pull(number: int):
    got["pull"].add(number)


@broker.subscriber("last", kv_watch="state")
async def on_change(number: int):
    got["watch"].add(number)


async def retried(call):
    """During an election, calls time out."""
    while True:
        try:
            return await call()
        except (asyncio.TimeoutError, nats.errors.Error):
            await asyncio.sleep(0.1)


async def exchange(numbers):
    for n in numbers:
        for subject in ["events.push", "events.pull"]:
            await retried(lambda: broker.publish(n, subject, stream="EVENTS", timeout=2))
    bucket = await broker.key_value("state")
    await retried(lambda: bucket.put("last", b"%d" % numbers[-1]))
    while not (set(numbers) <= got["push"] & got["pull"] and numbers[-1] in got["watch"]):
        await asyncio.sleep(0.05)


async def main():
    await broker.start()
    await exchange(range(10))
    print("kill")
    await asyncio.to_thread(sys.stdin.readline)
    await exchange(range(10, 20))
    await broker.stop()
    print("ok")


asyncio.run(asyncio.wait_for(main(), 120))
