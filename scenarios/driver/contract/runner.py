"""A program that makes calls with one library, and the handles of its objects."""

import itertools
import json
import subprocess
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import ExitStack
from typing import Any

from ..program import environment_for

STEP_SECONDS = 60


class Refused(Exception):
    """Its text is the error's code, whether the call happened, and the message."""


class Record(dict[str, Any]):
    """A result. If it is a handle, the attributes that are not its fields are calls, which go to `perform`."""

    def __init__(self, fields: Any, perform: Callable[[Any], Any] = lambda call: call) -> None:
        super().__init__(fields)
        self._perform = perform

    def __getattr__(self, name: str) -> Any:
        if name in self or "type" not in self:
            return self[name]
        call = {"on": self, "call": name.rstrip("_")}
        return lambda *arguments, **options: self._perform({**call, "arguments": arguments, "options": options})

    @property
    def get(self) -> Any:
        return self.__getattr__("get")

    @property
    def update(self) -> Any:
        return self.__getattr__("update")


class Runner:
    def __init__(self, command: list[str], cleanup: ExitStack) -> None:
        pipe = subprocess.PIPE
        self.process = subprocess.Popen(command, stdin=pipe, stdout=pipe, env=environment_for(""), text=True)
        self.library = Record({"type": "atoll"}, self.call)
        self._ids = itertools.count()
        self._waiting: dict[int, Future[Any]] = {}
        reader = threading.Thread(target=self._read)
        reader.start()
        cleanup.enter_context(self.process)
        cleanup.callback(reader.join)
        cleanup.callback(self.process.kill)

    def start(self, *calls: Any) -> Future[Any]:
        """Begins the calls in this order, in one task."""
        number = next(self._ids)
        future = self._waiting[number] = Future()
        print(json.dumps({"id": number, "calls": calls}), file=self.process.stdin, flush=True)
        return future

    def call(self, call: Any) -> Any:
        return self.start(call).result(STEP_SECONDS)[0]

    def codes(self, calls: list[Any]) -> dict[str, list[str]]:
        """Makes the calls at once, and groups their names by the codes of their errors."""
        codes: dict[str, list[str]] = {}
        for call, future in [(it, self.start(it)) for it in calls]:
            codes.setdefault(str(future.exception(STEP_SECONDS) or "ok").split()[0], []).append(call["call"])
        return codes

    def _read(self) -> None:
        for line in self.process.stdout or ():
            response = dict(json.loads(line, object_hook=lambda it: Record(it, self.call)))
            future = self._waiting.pop(response["id"])
            if "code" in response:
                future.set_exception(
                    Refused(f"{response['code']} {response.get('happened')}: {response.get('message')}")
                )
            else:
                future.set_result(response["values"])
        for future in list(self._waiting.values()):
            future.set_exception(EOFError("the runner has ended"))
