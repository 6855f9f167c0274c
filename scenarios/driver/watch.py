"""A watch over three shards: one program writes, and two programs print the events.

One watcher is stopped before the fault, and continues when writes succeed again. So it must resume in the past, whereas
the other watcher may reconnect before it has missed anything.
"""

from .checks import Change, check_watch
from .program import Program
from .scenario import Scenario

SHARDS = ("a", "b", "c")
WRITES_OF_PROGRESS = 21


class Watcher:
    """The events that a program has printed."""

    def __init__(self, program: Program) -> None:
        self.program = program
        self.events: list[Change] = []
        self._last_puts = dict.fromkeys(SHARDS, -1)

    async def record(self) -> None:
        while True:
            _, *fields = await self.program.read("put", "delete")
            event = Change(*fields)
            self.events.append(event)
            if event.value is not None:
                self._last_puts[event.shard] = int(event.value)

    def has_reached(self, number: int) -> bool:
        """Whether each shard has shown the write with this number or a later one."""
        return min(self._last_puts.values()) >= number


class Watch(Scenario):
    async def create(self) -> None:
        await self.db.create_keyspace(self.name, split=[f"key/{shard}" for shard in SHARDS[1:]])
        self._writes: list[Change] = []
        self._watchers: list[Watcher] = []

    async def start(self) -> None:
        for _ in range(2):
            self._watchers.append(Watcher(await self.launch("watch", self.name)))
            self.spawn(self._watchers[-1].record())
        self._writer = await self.launch("write", self.name)

    async def work(self) -> None:
        while not self.is_finishing:
            number = len(self._writes)
            key = f"key/{SHARDS[number % len(SHARDS)]}/{number % 2}"
            # There are six keys, so the write before a delete of a key is always a put.
            await self._write(Change(key, None if number % 7 == 6 else str(number)))
        for shard in SHARDS:
            await self._write(Change(f"key/{shard}/last", str(len(self._writes))))

    async def before_fault(self) -> None:
        self._watchers[0].program.pause()

    async def progress(self) -> None:
        goal = len(self._writes) + WRITES_OF_PROGRESS
        await self.until(lambda: len(self._writes) > goal)
        self._watchers[0].program.resume()
        await self._until_watched(goal)

    async def check(self) -> None:
        await self._until_watched(len(self._writes) - len(SHARDS))
        for watcher in self._watchers:
            check_watch(self._writes, watcher.events)

    def summary(self) -> str:
        return f"{len(self._writes)} writes, {[len(watcher.events) for watcher in self._watchers]} events"

    async def _write(self, change: Change) -> None:
        self._writes.append(change)
        line = f"delete {change.key}" if change.value is None else f"put {change.key} {change.value}"
        await self._writer.ask(line, "written")

    async def _until_watched(self, number: int) -> None:
        await self.until(lambda: all(watcher.has_reached(number) for watcher in self._watchers))
