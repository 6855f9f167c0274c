"""What the scenarios have in common."""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Sequence
from contextlib import AsyncExitStack

import atoll.aio

from .program import Program, running

POLL_SECONDS = 0.02


class Scenario(ABC):
    """One scenario with one library.

    From `begin` until `finish`, its programs always have work. So a fault at any moment between them interrupts calls.
    """

    def __init__(self, name: str, command: Sequence[str], endpoints: str, db: atoll.aio.Client) -> None:
        self.name = name
        self.db = db
        self._command = command
        self._endpoints = endpoints
        self._programs = AsyncExitStack()
        self._tasks: list[asyncio.Task[None]] = []
        self.is_finishing = False

    @abstractmethod
    async def create(self) -> None:
        """Creates keyspaces and streams, whose names begin with `name`."""

    @abstractmethod
    async def start(self) -> None:
        """Starts the programs."""

    @abstractmethod
    async def work(self) -> None:
        """Gives the programs work, until the scenario finishes."""

    @abstractmethod
    async def progress(self) -> None:
        """Waits until the work that is in progress is done, and further work too."""

    async def before_fault(self) -> None:
        """Runs right before the node fails."""

    @abstractmethod
    async def check(self) -> None:
        """Waits for the last results, and checks all of them."""

    @abstractmethod
    def summary(self) -> str:
        """Says how far the work is."""

    async def begin(self) -> None:
        self._work = self.spawn(self.work())
        await self.progress()

    async def finish(self) -> None:
        self.is_finishing = True
        await self.until(self._work.done)
        await self.check()

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self._programs.aclose()

    async def launch(self, *arguments: str) -> Program:
        return await self._programs.enter_async_context(running(self._command, arguments, self._endpoints))

    def spawn(self, work: Coroutine[None, None, None]) -> asyncio.Task[None]:
        self._tasks.append(asyncio.create_task(work))
        return self._tasks[-1]

    async def until(self, condition: Callable[[], bool]) -> None:
        """Waits for a condition. If a task of this scenario has failed, raises its error."""
        while True:
            for task in self._tasks:
                if task.done():
                    task.result()
            if condition():
                return
            await asyncio.sleep(POLL_SECONDS)
