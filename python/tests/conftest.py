import atexit
import os
import shutil
import socket
import subprocess
import uuid

import pytest

import atoll

ATOLL = os.environ.get("ATOLL_BIN") or shutil.which("atoll")


@pytest.fixture(scope="session")
def cluster():
    with atoll.dev(nodes=3) as cluster:
        yield cluster


@pytest.fixture
def db(cluster):
    with cluster.connect() as db:
        yield db


@pytest.fixture
def name():
    return "test-" + uuid.uuid4().hex[:12]


@pytest.fixture
def keys(db, name):
    """A new keyspace of two shards."""
    return db.create_keyspace(name, split=["m"])


def free_addresses(count):
    """Returns addresses that stay reserved until this process ends.

    The kernel gives a bound port to no other socket, but a server that also sets SO_REUSEADDR can listen on it.
    """
    addresses = []
    for _ in range(count):
        reserved = socket.socket()
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind(("127.0.0.1", 0))
        atexit.register(reserved.close)
        addresses.append(f"127.0.0.1:{reserved.getsockname()[1]}")
    return addresses


@pytest.fixture
def secure(tmp_path):
    """The address of a node with TLS, on which the user app may write keys under order/."""

    def run(line):
        subprocess.run([ATOLL, *line.split()], cwd=tmp_path, check=True, stdin=subprocess.DEVNULL)

    run("certs create certs --node 127.0.0.1 --user root")
    (tmp_path / "password").write_text("long enough to count\r\n")
    (tmp_path / "authority").mkdir()
    shutil.copy(tmp_path / "certs/ca.crt", tmp_path / "authority")
    address, peer, http = free_addresses(3)
    command = "serve --node-id=1 --data=data --tls-dir=certs/127.0.0.1 --lanes=1 --disk-reserve-bytes=0"
    command += f" --listen={address} --peer-listen={peer} --http-listen={http} --wal-segment-bytes=32MiB"
    with subprocess.Popen([ATOLL, *command.split()], cwd=tmp_path) as node:
        try:
            for line in (
                "user add root --role root --no-password",
                "auth enable",
                "role grant app readwrite --prefix order/",
                "user add app --role app --new-password-file password",
            ):
                run(f"{line} --endpoints {address} --tls-dir certs/root --timeout 60")
            yield address
        finally:
            node.kill()


class Node:
    """A node that can be killed and started again."""

    def __init__(self, folder, number=1, members=None):
        """`members` has the client, peer and HTTP address of each node of the cluster."""
        members = members or [free_addresses(3)]
        self.address, peer, http = members[number - 1]
        command = f"serve --node-id={number} --data={folder} --lanes=1 --disk-reserve-bytes=0 --wal-segment-bytes=32MiB"
        command += " --bootstrap=" + ",".join(
            f"{at}=127.0.0.1:" + "/".join(address.split(":")[1] for address in member)
            for at, member in enumerate(members, 1)
        )
        self.command = [ATOLL, *f"{command} --listen={self.address} --peer-listen={peer} --http-listen={http}".split()]

    def start(self):
        self.process = subprocess.Popen(self.command)

    def kill(self):
        self.process.kill()
        self.process.wait()


@pytest.fixture
def node(tmp_path):
    node = Node(tmp_path / "data")
    node.start()
    yield node
    node.kill()
