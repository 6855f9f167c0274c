"""Takes all scenarios of all libraries through one fault, at the same time and on one cluster."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack

import atoll.aio

from .checks import Failed
from .cluster import VICTIM, Cluster
from .lock import Lock
from .orders import Orders
from .scenario import Scenario
from .watch import Watch

SCENARIOS: dict[str, type[Scenario]] = {"orders": Orders, "lock": Lock, "watch": Watch}
STEP_SECONDS_MAX = 60
LEADERS_POLL_SECONDS = 0.25


async def run(cluster: Cluster, libraries: Mapping[str, Sequence[str]]) -> dict[str, Failed | None]:
    """Returns the error of each scenario, or None, by names such as "rust-lock". `libraries` has their commands."""
    async with AsyncExitStack() as stack:
        db = await stack.enter_async_context(atoll.aio.connect(cluster.endpoints, timeout=STEP_SECONDS_MAX))
        scenarios = [
            scenario(f"{library}-{name}", command, cluster.endpoints, db)
            for library, command in libraries.items()
            for name, scenario in SCENARIOS.items()
        ]
        for scenario in scenarios:
            await scenario.create()
            stack.push_async_callback(scenario.close)
        await cluster.prefer_victim()

        steps = Steps(scenarios)
        await steps.take("start", lambda scenario: scenario.start())
        await steps.take("progress before the fault", lambda scenario: scenario.begin())
        await until_victim_leads(cluster)
        await steps.take("last step before the fault", lambda scenario: scenario.before_fault())
        await cluster.fail()
        await steps.take("progress during the fault", lambda scenario: scenario.progress())
        await cluster.heal()
        await until_victim_leads(cluster)
        await steps.take("progress after the fault", lambda scenario: scenario.progress())
        await steps.take("check", lambda scenario: scenario.finish())
        return steps.errors


async def until_victim_leads(cluster: Cluster) -> None:
    deadline = time.monotonic() + STEP_SECONDS_MAX
    while set((leaders := await cluster.leaders()).values()) != {VICTIM}:
        if time.monotonic() > deadline:
            raise TimeoutError(f"node {VICTIM} does not lead all shards after {STEP_SECONDS_MAX} s: {leaders}")
        await asyncio.sleep(LEADERS_POLL_SECONDS)


class Steps:
    """A scenario that fails a step is closed, and the others continue."""

    def __init__(self, scenarios: Sequence[Scenario]) -> None:
        self._scenarios = scenarios
        self.errors: dict[str, Failed | None] = {scenario.name: None for scenario in scenarios}

    async def take(self, name: str, step: Callable[[Scenario], Awaitable[None]]) -> None:
        remaining = [scenario for scenario in self._scenarios if self.errors[scenario.name] is None]
        await asyncio.gather(*(self._take_one(name, step, scenario) for scenario in remaining))

    async def _take_one(self, name: str, step: Callable[[Scenario], Awaitable[None]], scenario: Scenario) -> None:
        began = time.monotonic()
        try:
            await asyncio.wait_for(step(scenario), STEP_SECONDS_MAX)
        except (Failed, TimeoutError) as error:
            cause = str(error) or f"not done after {STEP_SECONDS_MAX} s"
            self.errors[scenario.name] = Failed(f"{name}: {cause} ({scenario.summary()})")
            await scenario.close()
        outcome = self.errors[scenario.name] or f"{name} in {time.monotonic() - began:.1f} s ({scenario.summary()})"
        print(f"{scenario.name}: {outcome}")
