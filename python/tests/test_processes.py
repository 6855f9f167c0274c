"""Threads, signals, forks, kills and logins."""

import json
import multiprocessing
import os
import random
import signal
import socket
import subprocess
import sys
import textwrap
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

import atoll

EXAMPLES = Path(__file__).parents[2] / "examples"
sys.path.insert(0, str(EXAMPLES))


@contextmanager
def signalled(keys, handler, then=lambda: None):
    """Another thread sends a signal while the main thread waits, which so must have released the GIL."""

    def send():
        with keys.watch("never") as silent:
            silent.next(timeout=0.2)
        os.kill(os.getpid(), signal.SIGUSR1)
        then()

    previous = signal.signal(signal.SIGUSR1, handler)
    with ThreadPoolExecutor(1) as threads:
        threads.submit(send)
        yield
    signal.signal(signal.SIGUSR1, previous)


def test_interrupted_waiter_leaves_the_queue(keys):
    with keys.lock("report"), signalled(keys, signal.default_int_handler), pytest.raises(KeyboardInterrupt):
        keys.lock("report")
    keys.lock("report", wait=10).release()


def test_interrupted_watch_keeps_its_event(keys):
    with keys.watch() as watch:
        with signalled(keys, signal.default_int_handler, lambda: keys.put("a", "1")), pytest.raises(KeyboardInterrupt):
            watch.next()
        assert watch.next(timeout=30).key == b"a"


def test_signal_handler_closes_a_worker(keys):
    jobs = keys.stream("jobs")
    jobs.create(work=True)
    jobs.publish("kept")
    worker = jobs.consume("mailer", ttl=600)
    job = worker.next()
    with signalled(keys, lambda *_: worker.close()):
        assert list(worker) == []
    assert jobs.consume("mailer").next(timeout=30).body == job.body


def test_dev_cluster_ends_with_a_killed_process():
    script = "import atoll, os; print(atoll.dev().endpoints[0], flush=True); input(); os.kill(os.getpid(), 9)"
    with subprocess.Popen([sys.executable, "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as owner:
        host, port = owner.stdout.readline().decode().split(":")
        with socket.create_connection((host, int(port)), timeout=60) as connection, suppress(ConnectionResetError):
            connection.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
            owner.communicate(b"\n")
            while connection.recv(4096):
                pass
    with pytest.raises(atoll.Error):
        atoll.connect(f"{host}:{int(port)}", timeout=0.5)


@pytest.mark.filterwarnings("ignore:.*fork")
def test_forked_child_connects_again_and_leaves_the_parent_alone(cluster, db, keys, name):
    held = [keys.lock("report")]

    def child(number):
        with pytest.raises(RuntimeError, match="before a fork"):
            keys.get("key")
        held.clear()
        cluster.close()
        with cluster.connect() as own:
            own.keyspace(keys.name).put(f"child/{number}", "done")
            assert own.request(name, str(number)).body == str(number).encode()

    with db.subscribe(name) as subscription:
        children = [multiprocessing.get_context("fork").Process(target=child, args=(n,)) for n in range(2)]
        for process in children:
            process.start()
        requests = [subscription.next(timeout=30) for _ in children]
        assert requests[0].reply != requests[1].reply
        for request in requests:
            db.publish(request.reply, request.body)
        for process in children:
            process.join()
    assert [process.exitcode for process in children] == [0, 0]
    assert keys.scan("child/").count() == 2
    keys.guarded_by(held[0]).put("key", "still held")
    held[0].release()


def program(cluster, source, *arguments):
    """The arguments of `subprocess` for a program that is connected as `db`."""
    source = f"import os, sys, atoll\ndb = atoll.connect()\n{textwrap.dedent(source)}"
    environment = os.environ | {"ATOLL_ENDPOINTS": ",".join(cluster.endpoints)}
    return {"args": [sys.executable, "-c", source, *arguments], "env": environment}


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux lists the sockets of the runtime")
def test_forked_child_keeps_no_subscription_of_its_dead_parent(cluster, db, name):
    source = """
        subscription = db.subscribe(sys.argv[1], queue="billing")
        if os.fork() == 0:
            print(flush=True)
            sys.stdin.read()
        os._exit(0)
    """
    with subprocess.Popen(**program(cluster, source, name), stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
        parent.stdout.readline()
        parent.wait()
        # A node closes a silent connection after 30 seconds at the earliest.
        with pytest.raises(atoll.NotFound, match="no responders"):
            for _ in range(20):
                with suppress(atoll.Timeout):
                    db.request(name, "", timeout=1)


@pytest.mark.parametrize(
    "source",
    [
        "send(db)",
        "send(atoll.connect()); os._exit(0)",
        "import multiprocessing as m\n"
        "m.get_context('fork').Process(target=lambda: send(keep(atoll.connect()))).start()",
        "import asyncio\nasync def main():\n db = keep(await atoll.aio.connect())\n"
        " for n in range(500): await db.publish(sys.argv[1], str(n))\nasyncio.run(main())",
    ],
    ids=["exit", "collected", "multiprocessing", "asyncio"],
)
def test_messages_published_just_before_the_end_arrive(cluster, db, name, source):
    functions = """
        kept = []
        def keep(db):
            kept.append(db)
            return db
        def send(db):
            for n in range(500):
                db.publish(sys.argv[1], str(n))
    """
    with db.subscribe(name) as subscription:
        subprocess.run(**program(cluster, textwrap.dedent(functions) + source, name), check=True)
        assert [int(subscription.next(timeout=30).body) for _ in range(500)] == list(range(500))


@pytest.mark.parametrize("patch", ["", "from gevent import monkey; monkey.patch_all()"])
def test_greenlets_take_a_lock_in_turn(cluster, keys, patch):
    source = f"""
        {patch}
        import gevent
        keys = db.keyspace(sys.argv[1])
        def count():
            with keys.lock("count"):
                before = int(keys.get("count") or 0)
                gevent.idle()
                keys.put("count", str(before + 1))
        with keys.lock("count"):
            killed = gevent.spawn(count)
            gevent.idle()
            killed.kill()
        others = [gevent.spawn(count) for _ in range(5)]
        count()
        gevent.joinall(others, raise_error=True)
    """
    subprocess.run(**program(cluster, source, keys.name), check=True, timeout=60)
    assert keys.get("count") == b"6"


def test_every_order_is_charged_once_while_workers_are_killed(cluster, db):
    from order_service import Shop

    rng, shop, owed = random.Random(1), Shop(db), {}
    for number in range(150):
        customer, cents = f"customer-{rng.randrange(5)}", rng.randrange(1, 1000)
        assert shop.order(str(number), customer, cents) and not shop.order(str(number), customer, cents)
        owed[customer] = owed.get(customer, 0) + cents

    def start():
        command = [sys.executable, EXAMPLES / "order_service.py", "work"]
        environment = os.environ | {"ATOLL_ENDPOINTS": ",".join(cluster.endpoints)}
        return subprocess.Popen(command, env=environment, stdout=subprocess.DEVNULL)

    workers, kills = [start() for _ in range(3)], 0
    with shop.orders.watch() as charges:
        try:
            while shop.queue.count() > 0:
                # A charge has just happened, so the workers are busy.
                while charges.next(timeout=0):
                    pass
                if charges.next(timeout=1) and rng.random() < 0.2:
                    victim = workers.pop(rng.randrange(3))
                    victim.kill()
                    victim.wait()
                    kills += shop.queue.count() > 0
                    workers.append(start())
        finally:
            for worker in workers:
                worker.kill()
                worker.wait()
    report = shop.report()
    assert kills > 0
    assert report["accounts"] == {customer: str(cents) for customer, cents in owed.items()}
    assert set(report["orders"].values()) == {"charged"}


def test_demo_of_the_example():
    output = subprocess.check_output([sys.executable, EXAMPLES / "order_service.py", "demo"], text=True)
    assert json.loads(output.splitlines()[-1])["accounts"] == {"acme": "620", "globex": "250"}


def test_dev_says_why_it_cannot_start(monkeypatch):
    with pytest.raises(RuntimeError, match="--nodes"):
        atoll.dev(nodes=100)
    monkeypatch.delenv("ATOLL_BIN", raising=False)
    monkeypatch.setenv("PATH", "")
    with pytest.raises(FileNotFoundError, match="ATOLL_BIN"):
        atoll.dev()


def test_stopped_cluster_raises_in_time():
    with atoll.dev() as cluster:
        keys = cluster.connect().keyspace().with_timeout(0.3)
    with pytest.raises((atoll.Unavailable, atoll.Timeout)) as raised:
        keys.put("key", "value")
    assert raised.value.retry != "never"
