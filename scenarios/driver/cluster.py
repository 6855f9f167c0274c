"""Clusters of three nodes, each with one way in which node 1 fails."""

import asyncio
import json
import re
import signal
import socket
import subprocess
from abc import ABC, abstractmethod
from contextlib import ExitStack
from pathlib import Path

from .program import environment_for

NODES = (1, 2, 3)
VICTIM = 1


class Cluster(ABC):
    """The cluster runs until `cleanup` is closed.

    Attributes:
        endpoints: The addresses of the nodes, with commas between them. That of the victim comes first.
    """

    endpoints = ""

    def __init__(self, binary: str, folder: Path, cleanup: ExitStack) -> None:
        self._binary = binary
        self._folder = folder
        self._cleanup = cleanup

    @abstractmethod
    def start(self) -> None: ...

    @abstractmethod
    async def fail(self) -> None: ...

    @abstractmethod
    async def heal(self) -> None: ...

    async def leaders(self) -> dict[int, int | None]:
        """Returns the leader of each shard, as the replica with the highest term knows it."""
        status = json.loads(await self._run("cluster status --output=json --timeout=60s"))
        replicas = [replica for node in status["nodes"] for replica in node["replicas"]]
        replicas.sort(key=lambda replica: (replica["term"], replica["leader"] is not None))
        return {replica["shard"]: replica["leader"] for replica in replicas}

    async def prefer_victim(self) -> None:
        """Makes the victim the preferred leader of all shards, so that it leads them whenever it can."""
        for shard in await self.leaders():
            await self._run(f"cluster transfer-leader --shard={shard} --to={VICTIM} --timeout=60s")

    async def _run(self, line: str) -> str:
        command = [self._binary, *line.split()]
        environment = environment_for(self.endpoints)
        return await asyncio.to_thread(subprocess.check_output, command, env=environment, text=True)

    def _spawn(self, line: str) -> "subprocess.Popen[str]":
        command = [self._binary, *line.split(), "--log-level=error"]
        process = subprocess.Popen(
            command, cwd=self._folder, env=environment_for(""), stdout=subprocess.PIPE, text=True
        )
        self._cleanup.enter_context(process)
        self._cleanup.callback(process.kill)
        return process


class Processes(Cluster):
    """Each node is a process, which can get signals."""

    def start(self) -> None:
        self._ports = {node: [reserve_port(self._cleanup) for _ in range(3)] for node in NODES}
        self.endpoints = ",".join(f"127.0.0.1:{self._ports[node][0]}" for node in NODES)
        processes = {node: self._serve(node) for node in NODES}
        self._victim = processes[VICTIM]

    def _serve(self, node: int) -> "subprocess.Popen[str]":
        members = ",".join("{}=127.0.0.1:{}/{}/{}".format(member, *self._ports[member]) for member in NODES)
        client, peer, http = self._ports[node]
        return self._spawn(
            f"serve --node-id={node} --data=node-{node} --bootstrap={members} --lanes=1 --disk-reserve-bytes=0"
            f" --wal-segment-bytes=32MiB --listen=:{client} --peer-listen=:{peer} --http-listen=:{http}"
        )


class Killed(Processes):
    """The victim's connections break, and new ones are refused."""

    async def fail(self) -> None:
        self._victim.kill()
        self._victim.wait()

    async def heal(self) -> None:
        self._victim = self._serve(VICTIM)


class Frozen(Processes):
    """The victim's connections stay open and silent. When it continues, it reads the requests that have waited."""

    async def fail(self) -> None:
        self._victim.send_signal(signal.SIGSTOP)

    async def heal(self) -> None:
        self._victim.send_signal(signal.SIGCONT)


class CutOff(Cluster):
    """The victim still answers its clients, but reaches no other node."""

    def start(self) -> None:
        banner = ""
        for line in self._spawn("dev --port=0 --data=.").stdout or ():
            banner += line
            if console := re.match(r"console: http://(\S+)", line):
                self._console = console[1]
                self.endpoints = ",".join(re.findall(r"clients (\S+),", banner))
                return
        raise RuntimeError(f"`atoll dev` ended after: {banner}")

    async def fail(self) -> None:
        await self._run(f"dev isolate {VICTIM} --console={self._console}")

    async def heal(self) -> None:
        await self._run(f"dev rejoin {VICTIM} --console={self._console}")


def reserve_port(cleanup: ExitStack) -> int:
    """The kernel gives a bound port to no other socket, but a node can listen on it with SO_REUSEADDR."""
    reserved = cleanup.enter_context(socket.socket())
    reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reserved.bind(("127.0.0.1", 0))
    return int(reserved.getsockname()[1])


FAULTS: dict[str, type[Cluster]] = {"killed": Killed, "frozen": Frozen, "cut-off": CutOff}
