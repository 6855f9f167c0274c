"""Gets and puts beside the package etcd3 on etcd, and a scan into Arrow beside the Rust client's.

Needs `atoll` (or ATOLL_BIN), `etcd` and `cargo`, and: pip install pyarrow etcd3 'protobuf<3.21'
Run it with `python -P`, so that the installed package is imported and not the sources next to this file.
"""

import asyncio
import contextlib
import itertools
import resource
import socket
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import etcd3  # type: ignore
import pyarrow  # type: ignore

import atoll

KEYS = [f"key/{number:012}" for number in range(10_000)]
VALUE = b"v" * 256
SECONDS = 2
REPEATS = 3


@contextlib.contextmanager
def etcd_leader() -> Iterator[int]:
    """Starts three members, and yields the client port of their leader."""
    with contextlib.ExitStack() as sockets:
        ports = [sockets.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(6)]
    urls = [f"http://127.0.0.1:{port}" for port in ports]
    members = ",".join(f"m{at}={urls[3 + at]}" for at in range(3))
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as running:
        for at in range(3):
            command = ["etcd", f"--name=m{at}", f"--initial-cluster={members}"]
            command += [f"--{flag}-client-urls={urls[at]}" for flag in ("listen", "advertise")]
            command += [f"--{flag}-peer-urls={urls[3 + at]}" for flag in ("listen", "initial-advertise")]
            member = running.enter_context(subprocess.Popen(command, cwd=folder, stderr=subprocess.DEVNULL))
            running.callback(member.kill)
        for _ in range(100):
            time.sleep(0.3)
            with contextlib.suppress(etcd3.exceptions.Etcd3Exception):
                if leader := etcd3.client("127.0.0.1", ports[0], timeout=1).status().leader:
                    break
        yield ports[int(leader.name[1:])]


def rate(call: Callable[[str], object], threads: int) -> float:
    end = time.monotonic() + SECONDS

    def repeat(thread: int) -> int:
        keys = itertools.takewhile(lambda _: time.monotonic() < end, itertools.cycle(KEYS[thread::threads]))
        return sum(1 for _ in map(call, keys))

    with ThreadPoolExecutor(threads) as pool:
        return sum(pool.map(repeat, range(threads))) / SECONDS


async def asyncio_rate(endpoints: list[str], is_put: bool, tasks: int) -> float:
    async with atoll.aio.connect(endpoints) as db:
        keyspace, end = db.keyspace(), time.monotonic() + SECONDS

        async def repeat(task: int) -> int:
            keys, count = itertools.cycle(KEYS[task::tasks]), 0
            while time.monotonic() < end:
                await (keyspace.put(next(keys), VALUE) if is_put else keyspace.get(next(keys)))
                count += 1
            return count

        return sum(await asyncio.gather(*map(repeat, range(tasks)))) / SECONDS


def calls(cluster: atoll.DevCluster) -> None:
    ours = cluster.connect().keyspace()
    with etcd_leader() as port:
        theirs = etcd3.client("127.0.0.1", port)
        for key in KEYS:
            ours.put(key, VALUE)
            theirs.put(key, VALUE)
        pairs: dict[str, list[Callable[[str], object]]] = {
            "gets": [ours.get, theirs.get],
            "puts": [lambda key: ours.put(key, VALUE), lambda key: theirs.put(key, VALUE)],
        }
        for (name, pair), threads in itertools.product(pairs.items(), (1, 16)):
            runs = [[rate(call, threads) for call in pair] for _ in range(REPEATS)]
            mine, peer = sorted(runs, key=lambda run: run[0] / run[1])[REPEATS // 2]
            print(f"{name}, {threads} threads: {mine:.0f}/s, etcd3 {peer:.0f}/s: {mine / peer:.1f} times")
    for name in pairs:
        rates = [asyncio.run(asyncio_rate(cluster.endpoints, name == "puts", 64)) for _ in range(REPEATS)]
        print(f"{name}, 64 tasks: {statistics.median(rates):.0f}/s")


def scans(cluster: atoll.DevCluster) -> None:
    db, written = cluster.connect(), 0
    manifest = Path(__file__).with_name("Cargo.toml")
    rust = ["cargo", "run", "--quiet", "--release", f"--manifest-path={manifest}", "--example=scan", "--"]

    def arrow() -> float:
        with db.snapshot("default") as snapshot:
            start = time.monotonic()
            batches = pyarrow.RecordBatchReader.from_stream(snapshot.scan("default", "scan/"))
            assert sum(batch.num_rows for batch in batches) == written
            return time.monotonic() - start

    for size in (250_000, 2_000_000):
        while written < size:
            db.keyspace().put_many((f"scan/{number:011}", VALUE) for number in range(written, written + 10_000))
            written += 10_000
        runs = [(arrow(), float(subprocess.check_output(rust + cluster.endpoints))) for _ in range(REPEATS)]
        mine, peer = sorted(runs, key=lambda run: run[0] / run[1])[REPEATS // 2]
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss >> 10
        print(f"scan of {size} keys: {size / mine:.0f}/s, Rust {size / peer:.0f}/s: {peer / mine:.0%}; peak {peak} MiB")


if __name__ == "__main__":
    with atoll.dev(nodes=3) as running:
        calls(running)
        scans(running)
