"""A lock holder that pauses: two programs take turns, and each loses the lock to the other by being stopped."""

from typing import NamedTuple

from .checks import GuardedWrite, check_lock
from .program import Program
from .scenario import Scenario


class Holder(NamedTuple):
    program: Program
    token: int


class Lock(Scenario):
    async def create(self) -> None:
        self._keys = await self.db.create_keyspace(self.name)
        self._tokens: list[int] = []
        self._writes: list[GuardedWrite] = []
        self._rounds = 0
        self._last_good_round = 0
        self._needs_whole_round = False

    async def start(self) -> None:
        self._holders = [await self.launch("hold", self.name) for _ in range(2)]

    async def work(self) -> None:
        first, waiter = self._holders
        holder = await self._acquire(first)
        while not self.is_finishing:
            self._rounds += 1
            stale = holder
            stale.program.pause()
            holder = await self._acquire(waiter)
            stale.program.resume()
            await self._write(stale)
            await stale.program.ask("release", "released")
            # The stale release must leave the lock with its new holder. But that one may lose it to the fault or to a
            # slow machine. So a refusal is no error, and the round then only does not count as progress.
            if not (await self._write(holder)).is_refused:
                self._last_good_round = self._rounds
            waiter = stale.program

    async def before_fault(self) -> None:
        self._needs_whole_round = True

    async def progress(self) -> None:
        """A round takes a TTL. So only during the fault does this also wait for the round after the current one."""
        goal = self._rounds + 1 if self._needs_whole_round else max(self._rounds, 1)
        self._needs_whole_round = False
        await self.until(lambda: self._last_good_round >= goal)

    async def check(self) -> None:
        stored = {entry.key.decode(): int(entry.value) async for entry in self._keys.scan()}
        check_lock(self._tokens, self._writes, stored)

    def summary(self) -> str:
        refused = sum(write.is_refused for write in self._writes)
        return f"{len(self._tokens)} grants, {len(self._writes)} writes, {refused} refused"

    async def _acquire(self, program: Program) -> Holder:
        _, token = await program.ask("acquire", "held")
        self._tokens.append(int(token))
        return Holder(program, int(token))

    async def _write(self, holder: Holder) -> GuardedWrite:
        key = f"write/{len(self._writes)}"
        answer = await holder.program.ask(f"write {key}", "written", "refused")
        is_stale = holder.token != self._tokens[-1]
        self._writes.append(GuardedWrite(key, holder.token, is_stale, is_refused=answer == ["refused"]))
        return self._writes[-1]
