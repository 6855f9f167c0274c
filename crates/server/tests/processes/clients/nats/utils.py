"""Stands in for `tests/utils.py`, which nats-py's package lacks: each test gets a node of Atoll."""

import asyncio
import functools
import os
import socket
import subprocess
import tempfile
import time
import unittest
import unittest.mock
import urllib.request

import nats
from nats.aio.client import Client


def free_ports(count):
    sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
    ports = [it.getsockname()[1] for it in sockets]
    for it in sockets:
        it.close()
    return ports


class Node:
    def __init__(self, folder):
        client, peer, self.http, self.port = free_ports(4)
        self.args = [os.environ["NODE_BINARY"], "serve", "--node-id=1", f"--data={folder}/data"]
        self.args += [f"--bootstrap=1=127.0.0.1:{client}/{peer}/{self.http}", "--disk-reserve-bytes=0"]
        for name, port in {"": client, "peer-": peer, "http-": self.http, "nats-": self.port}.items():
            self.args.append(f"--{name}listen=127.0.0.1:{port}")

    def start(self):
        self.process = subprocess.Popen(self.args, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        while self.process.poll() is None:
            try:
                return opener.open(f"http://127.0.0.1:{self.http}/ready").close()
            except OSError:
                time.sleep(0.02)
        raise RuntimeError("the node did not start")

    def stop(self):
        self.process.kill()
        self.process.wait()


class SingleJetStreamServerTestCase(unittest.TestCase):
    def setUp(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        node = Node(folder.name)
        # The tests connect to the default address.
        for connect in [nats.connect, Client.connect]:
            connect.__defaults__ = ([f"nats://127.0.0.1:{node.port}"], *connect.__defaults__[1:])
        node.start()
        self.addCleanup(node.stop)
        self.server_pool = [node]
        self.loop = asyncio.new_event_loop()
        asyncio.set_event_loop(self.loop)
        self.addCleanup(self.loop.close)


SingleJetStreamServerLimitsTestCase = SingleJetStreamServerTestCase


def async_test(test):
    @functools.wraps(test)
    def run(self):
        return self.loop.run_until_complete(asyncio.wait_for(test(self), 60))

    return run


async_long_test = async_test
