"""The ways in which the keyspace of a case is divided into shards. No result may depend on them."""

import itertools
import re
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from enum import StrEnum

from .table import Case

# With these options, a program itself chooses a shard.
SHARD_OPTIONS = re.compile(r"from_each=|lease\(key=")


class Layout(StrEnum):
    """The cases with faults run only with two shards, since they run one at a time."""

    TWO_SHARDS = "two-shards"
    ONE_SHARD = "one-shard"
    SHARD_PER_KEY = "shard-per-key"
    RESHAPING = "reshaping"

    def has(self, case: Case) -> bool:
        names_a_shard = any(SHARD_OPTIONS.search(step.expression) for step in case.steps)
        return self is Layout.TWO_SHARDS or not (case.has_faults or names_a_shard or case.needs_one_layout)

    def split_keys(self, case: Case) -> list[str]:
        """Where the shards begin at the start of the case."""
        return {Layout.TWO_SHARDS: ["m"], Layout.SHARD_PER_KEY: names_in(case)}.get(self, [])


def names_in(case: Case) -> list[str]:
    """The short texts in the calls of a case, which include the names of its keys, locks and streams."""
    calls = " ".join(step.expression for step in case.steps)
    return sorted({*re.findall(r'"([a-z][\w/]{0,7})"', calls), "b", "q"})


@contextmanager
def reshaping(case: Case, run: Callable[[str], object]) -> Iterator[None]:
    """Splits and merges shards without pause. `run` gets the words of `atoll keyspace` that follow the name."""
    has_ended = threading.Event()

    def reshape() -> None:
        names = names_in(case)
        # Each split is undone after the next one, so that a merge often meets a shard that has been split again.
        for before, name in itertools.pairwise(itertools.cycle(names)):
            for line in (f"split --at={name}", f"merge --at={before}"):
                if has_ended.is_set():
                    return
                run(line)

    with ThreadPoolExecutor(1) as pool:
        task = pool.submit(reshape)
        try:
            yield
        finally:
            has_ended.set()
            task.result()
