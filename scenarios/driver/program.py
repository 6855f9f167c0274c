"""A running program of a library."""

import asyncio
import os
import signal
import tempfile
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from typing import IO

from .checks import Failed


class Program:
    """Takes lines on its standard input, and prints lines. Its standard error is shown if it ends."""

    def __init__(self, role: str, process: asyncio.subprocess.Process, stderr: IO[str]) -> None:
        assert process.stdin and process.stdout
        self._role = role
        self._process = process
        self._stdin = process.stdin
        self._stdout = process.stdout
        self._stderr = stderr

    def send(self, line: str) -> None:
        self._stdin.write(f"{line}\n".encode())

    async def read(self, *expected: str) -> list[str]:
        """Returns the words of the next line, which must begin with one of the `expected` words."""
        line = await self._stdout.readline()
        if not line:
            code = await self._process.wait()
            self._stderr.seek(0)
            raise Failed(f"the program `{self._role}` ended with code {code}: {self._stderr.read().strip()}")
        words = line.decode().split()
        if not words or words[0] not in expected:
            raise Failed(f"the program `{self._role}` printed {line!r}, expected {' or '.join(expected)}")
        return words

    async def ask(self, line: str, *expected: str) -> list[str]:
        self.send(line)
        return await self.read(*expected)

    def pause(self) -> None:
        self._signal(signal.SIGSTOP)

    def resume(self) -> None:
        self._signal(signal.SIGCONT)

    async def kill(self) -> None:
        self._signal(signal.SIGKILL)
        await self._process.communicate()

    def _signal(self, number: signal.Signals) -> None:
        """Signals the whole group, since the command may be a script that has started the program."""
        if self._process.returncode is None:
            with suppress(ProcessLookupError):
                os.killpg(self._process.pid, number)


@asynccontextmanager
async def running(command: Sequence[str], arguments: Sequence[str], endpoints: str) -> AsyncIterator[Program]:
    """Starts a program, waits until it is ready, and kills it in the end."""
    pipe = asyncio.subprocess.PIPE
    environment = environment_for(endpoints)
    with tempfile.TemporaryFile("w+", errors="replace") as stderr:
        process = await asyncio.create_subprocess_exec(
            *command, *arguments, stdin=pipe, stdout=pipe, stderr=stderr, env=environment, process_group=0
        )
        program = Program(arguments[0], process, stderr)
        try:
            await program.read("ready")
            yield program
        finally:
            await program.kill()


def environment_for(endpoints: str) -> dict[str, str]:
    """This process's variables, without the settings for another cluster that they may hold."""
    variables = {name: value for name, value in os.environ.items() if not name.startswith("ATOLL_")}
    return variables | {"ATOLL_ENDPOINTS": endpoints}
