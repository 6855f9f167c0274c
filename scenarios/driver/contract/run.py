"""Runs the cases against one node, which advertises the proxy's address as its own.

So a fault reaches all clients. The cases with faults run one at a time, in all libraries at once.
"""

import asyncio
import itertools
import json
import re
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from ..checks import Failed
from ..cluster import reserve_port
from ..program import environment_for
from .layouts import Layout, reshaping
from .proxy import Proxy
from .runner import STEP_SECONDS, Record, Refused, Runner
from .table import Case, JobId, Step, applies, matches

RUNNERS_PER_LIBRARY = 3
POLL_SECONDS = 0.1


class Run:
    """One run of the table.

    Attributes:
        errors: What went wrong, or None, by library and title.
        used: The calls and options that each library's runners have used.
    """

    def __init__(self, binary: str, commands: dict[str, list[str]], layout: Layout) -> None:
        self._binary = binary
        self._commands = commands
        self._layout = layout
        self._numbers = itertools.count(1000)
        self.errors: dict[tuple[str, str], str | None] = {}
        self.used: dict[str, set[str]] = {library: set() for library in commands}

    async def run(self, cases: list[Case], folder: Path) -> None:
        with ExitStack() as cleanup:
            client, peer, http = (reserve_port(cleanup) for _ in range(3))
            self._loop = asyncio.get_running_loop()
            self._folder = folder
            self._proxy = Proxy(client)
            server = await asyncio.start_server(self._proxy.serve, "127.0.0.1", 0)
            cleanup.callback(server.close)
            self._address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
            self._closed_address = f"127.0.0.1:{reserve_port(cleanup)}"
            line = (
                f"serve --node-id=1 --data=node --bootstrap=1={self._address}/{peer}/{http} --disk-reserve-bytes=0"
                f" --lanes=1 --wal-segment-bytes=32MiB --listen=:{client} --peer-listen=:{peer} --http-listen=:{http}"
            )
            self._node_command = [self._binary, *line.split(), "--log-level=error"]
            await self.start_node()
            cleanup.callback(self._kill_node)
            await asyncio.to_thread(self._run_all, cases, cleanup)

    async def start_node(self) -> None:
        self._node = subprocess.Popen(self._node_command, cwd=self._folder, env=environment_for(""))

    async def kill_node(self) -> None:
        self._kill_node()

    async def require_login(self, user: str, password: str) -> None:
        """Adds a user without a role, and turns authentication on."""
        file = self._folder / "password"
        file.write_text(password)
        for words in (["user", "add", user], ["auth", "enable"]):
            command = [self._binary, *words, f"--new-password-file={file}", f"--timeout={STEP_SECONDS}s"]
            await asyncio.to_thread(subprocess.check_call, command, env=environment_for(self._address))

    def _kill_node(self) -> None:
        self._node.kill()
        self._node.wait()

    def _run_all(self, cases: list[Case], cleanup: ExitStack) -> None:
        runners = {
            it: [Runner(line, cleanup) for _ in range(RUNNERS_PER_LIBRARY)] for it, line in self._commands.items()
        }
        self._cli("put ready yes", "default")
        with ThreadPoolExecutor(len(runners) * RUNNERS_PER_LIBRARY) as pool:
            tasks = []
            for library in runners:
                queue = iter([it for it in cases if applies(it, library) and not it.has_faults])
                tasks += [pool.submit(self._work, library, it, queue, threading.Barrier(1)) for it in runners[library]]
            for task in tasks:
                task.result()
            for case in (it for it in cases if it.has_faults):
                libraries = [it for it in runners if applies(case, it)]
                barrier = threading.Barrier(len(libraries) or 1)
                for task in [pool.submit(self._work, it, runners[it][0], iter([case]), barrier) for it in libraries]:
                    task.result()

    def _work(self, library: str, runner: Runner, cases: Iterator[Case], barrier: threading.Barrier) -> None:
        for case in cases:
            began = time.monotonic()
            with ExitStack() as cleanup:
                scope = self._scope(case, runner, barrier, cleanup)
                self.errors[library, case.title] = None
                for step in (it for it in case.steps if applies(it, library)):
                    # After a failure, the other libraries still wait for this one at each change of the network.
                    if self.errors[library, case.title] and not re.match(r"net\.(?!lost)", step.expression):
                        continue
                    try:
                        check(step, scope)
                    except Exception as error:
                        self.errors[library, case.title] = f"{step.expression}\n{type(error).__name__}: {error}"
            self.used[library].update(runner.library.reset())
            print(f"{time.monotonic() - began:5.1f} s {library} {case.title}")

    def _scope(self, case: Case, runner: Runner, barrier: threading.Barrier, cleanup: ExitStack) -> dict[str, Any]:
        """Returns the names that a case can use."""

        def connect(**options: Any) -> Any:
            client = runner.library.connect(**{"endpoints": self._address, **options})
            cleanup.callback(quietly, client.close)
            return client

        def change_network(call: Any) -> None:
            is_change = call["call"] != "lost"
            if not is_change or barrier.wait() == 0:
                target = self._proxy if hasattr(self._proxy, call["call"]) else self
                change = getattr(target, call["call"])(*call["arguments"])
                asyncio.run_coroutine_threadsafe(change, self._loop).result(STEP_SECONDS)
            if is_change:
                barrier.wait()

        def codes(*calls: Any) -> Any:
            found = runner.codes(list(calls))
            return next(iter(found)) if len(found) == 1 else found

        name = f"case{next(self._numbers)}"
        db = connect(timeout=STEP_SECONDS)
        ks = db.create_keyspace(name, split=self._layout.split_keys(case))
        if self._layout is Layout.RESHAPING:
            cleanup.enter_context(reshaping(case, lambda line: self._reshape(line, name)))
        cleanup.callback(runner.process.send_signal, signal.SIGCONT)
        return {
            "name": name,
            "db": db,
            "ks": ks,
            "q": ks.stream("q"),
            "atoll": runner.library,
            "connect": connect,
            "address": self._address,
            "closed_address": self._closed_address,
            "tx": Record({"type": "Transaction"}),
            "net": Record({"type": "net"}, change_network),
            "later": Record,
            "start": runner.start,
            "end": lambda started: started.result(STEP_SECONDS),
            "codes": codes,
            "freeze": lambda: runner.process.send_signal(signal.SIGSTOP),
            "thaw": lambda: runner.process.send_signal(signal.SIGCONT),
            "cli": lambda line: self._cli(line, name),
            "peek": lambda path, **fields: self._post(path, {"keyspace": name, **fields}),
            "now": time.time,
            "whole": JobId,
            "keys": lambda scan: " ".join(it.key for it in scan.all()),
            "bodies": lambda reader: [it.body for it in reader.all()],
        }

    def _post(self, path: str, fields: dict[str, Any]) -> Any:
        with closing(HTTPConnection("127.0.0.1", self._proxy.node_port, timeout=STEP_SECONDS)) as node:
            node.request("POST", f"/v1/{path}", json.dumps(fields), {"content-type": "application/json"})
            return json.loads(node.getresponse().readline())

    def _reshape(self, line: str, keyspace: str) -> None:
        command = [self._binary, "keyspace", *line.split(), keyspace, f"--timeout={STEP_SECONDS}s"]
        done = subprocess.run(command, env=environment_for(self._address), text=True, capture_output=True, check=False)
        # The case may have dropped or replaced its keyspace.
        if done.returncode != 0 and "not_found" not in done.stderr:
            raise Failed(f"{line}: {done.stderr}")

    def _cli(self, line: str, keyspace: str) -> str:
        words = line.split()
        at = 2 if words[0] in ("stream", "keyspace") else 1
        # The commands on keyspaces take the name as an argument.
        flags = [] if words[0] == "keyspace" else [f"--keyspace={keyspace}"]
        command = [self._binary, *words[:at], *flags, f"--timeout={STEP_SECONDS}s", *words[at:]]
        return subprocess.check_output(command, env=environment_for(self._address), text=True).strip()


def check(step: Step, scope: dict[str, Any]) -> None:
    deadline = time.monotonic() + STEP_SECONDS
    while True:
        try:
            found = eval(step.expression, scope)
        except Refused as error:
            if step.arrow == "!!" and re.match(step.expected, str(error)):
                return
            raise
        if step.arrow is None or (step.arrow != "!!" and matches(found, eval(step.expected, scope))):
            break
        if step.arrow != "~>" or time.monotonic() > deadline:
            raise Failed(f"got {found!r}, expected {step.expected}")
        time.sleep(POLL_SECONDS)
    if step.variable:
        scope[step.variable] = found


def quietly(call: Callable[[], Any]) -> None:
    with suppress(Refused, TimeoutError):
        call()
