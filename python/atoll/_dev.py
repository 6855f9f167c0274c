"""A temporary cluster for tests."""

import atexit
import importlib.metadata
import os
import re
import shutil
import subprocess
import tempfile
from contextlib import suppress
from typing import Self

from .blocking import Client, connect


class DevCluster:
    """A running `atoll dev`. It stops and deletes its data when it is closed, or when this process ends.

    Attributes:
        endpoints: The addresses of its nodes, for `connect`.
    """

    def __init__(self, process: "subprocess.Popen[str]") -> None:
        self.endpoints: list[str] = []
        self._process = process
        self._owner = os.getpid()
        # Stops the cluster if this process is killed, which closes the pipe.
        script = f"read _; kill {process.pid}"
        self._watchdog = subprocess.Popen(["/bin/sh", "-c", script], stdin=subprocess.PIPE, start_new_session=True)
        atexit.register(self.close)

    def connect(self) -> Client:
        """Returns a new client."""
        return connect(self.endpoints)

    def close(self) -> None:
        atexit.unregister(self.close)
        # A forked child leaves the cluster to its parent.
        if os.getpid() != self._owner or self._process.returncode is not None:
            return
        self._watchdog.kill()
        self._watchdog.communicate()
        self._process.terminate()
        try:
            self._process.communicate(timeout=30)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.communicate()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()


def dev(nodes: int = 1, *, binary: str | os.PathLike[str] | None = None) -> DevCluster:
    """Starts a cluster on free ports of this machine, and returns when it serves requests.

    Args:
        binary: The program `atoll`; by default the one in ATOLL_BIN, in this package's wheel, or on the PATH.
    """
    program = binary or os.environ.get("ATOLL_BIN") or _program_of_wheel() or shutil.which("atoll")
    if not program:
        raise FileNotFoundError("atoll.dev() needs the program `atoll`: put it on the PATH, or name it in ATOLL_BIN")
    with tempfile.TemporaryFile("w+") as log:
        process = subprocess.Popen(
            [program, "dev", "--port=0", f"--nodes={nodes}"],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=log,
            text=True,
            errors="replace",
            # Ctrl-C in an interactive session is meant for one call, not for the cluster.
            start_new_session=True,
        )
        cluster = DevCluster(process)
        for line in process.stdout or ():
            cluster.endpoints += re.findall(r"clients (\S+),", line)
            if len(cluster.endpoints) == nodes:
                return cluster
        cluster.close()
        log.seek(0)
        raise RuntimeError(f"`atoll dev` ended with code {process.returncode}: {log.read().strip()}")


def _program_of_wheel() -> str | None:
    """The program that was installed with this package. It is not on the PATH unless the environment is activated."""
    with suppress(importlib.metadata.PackageNotFoundError):
        for file in importlib.metadata.files("atoll") or ():
            if file.name == "atoll":
                return shutil.which(str(file.locate()))
    return None
