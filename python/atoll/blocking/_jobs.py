# Generated from atoll/aio by generate.py. Do not edit.
"""MapReduce jobs."""

import json
from collections.abc import Iterator
from typing import Any

from .. import _native
from ._run import run


class Job:
    """A job of the cluster. It continues if this process ends."""

    def __init__(self, native: _native.Job) -> None:
        self._native = native
        self.id = native.id()

    def status(self) -> dict[str, Any]:
        """Returns the phase, progress and counters, as `atoll job list --output json` prints them."""
        status: dict[str, Any] = json.loads(run(self._native.status()))
        return status

    def wait(self) -> None:
        """Waits until the output is complete. Raises if the job fails or is cancelled."""
        run(self._native.wait())

    def cancel(self) -> bool:
        """Ends the job, and returns whether it was still running."""
        return run(self._native.cancel())

    def lines(self) -> Iterator[bytes]:
        """Waits for a job that was submitted without `output`, and yields its lines without their newlines."""
        blocks, rest = run(self._native.output()), b""
        while (block := run(blocks.next(None))) is not None:
            *lines, rest = (rest + block).split(b"\n")
            for line in lines:
                yield line
        if rest:
            yield rest
