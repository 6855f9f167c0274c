"""Makes the calls of the contract with the module that the argument names: `atoll.blocking` or `atoll.aio`."""

import asyncio
import importlib
import inspect
import json
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from functools import partial
from typing import Any

import atoll

LIBRARY = importlib.import_module(sys.argv[1])
IS_BLOCKING = sys.argv[1] == "atoll.blocking"
objects: list[Any] = []
used: set[str] = set()
LISTS = ("begun", "jobs", "joins", "traces", "told", "errors", "dead", "around")
scripts: dict[Any, "Script"] = {}


class Script:
    """The handler of a runner, which does what the body of its job says."""

    def __init__(self) -> None:
        self.log: dict[str, list[Any]] = {name: [] for name in LISTS}
        self.released = threading.Event()

    def on_error(self, _: BaseException, job: Any) -> None:
        self.log["errors"].append(job and job.body.decode())

    def on_dead(self, mode: str, transaction: Any, job: Any, error: str) -> None:
        self.log["dead"].append([job.body.decode(), error])
        transaction.increment(job.stream.keyspace, "died")
        if mode == "fail":
            raise RuntimeError("hook")

    async def around(self, job: Any, run: Any) -> Any:
        self.log["around"].append(f"before {job.body.decode()}")
        try:
            return await resolve(run())
        finally:
            self.log["around"].append(f"after {job.body.decode()}")

    async def handle(self, *arguments: Any) -> Any:
        *transactions, job = arguments
        body = job.body.decode()
        self.log["begun"].append(body)
        self.log["jobs"].append([job.stream.name, job.job_id, job.failures])
        self.log["joins"].append(job.join)
        self.log["traces"].append(job.traceparent)
        used.update(["RunningJob.join", "RunningJob.traceparent"])
        for transaction in transactions:
            transaction.increment(job.stream.keyspace, "done")
        match body.split(" ", 1):
            case ["wait" | "ignore"]:
                await self.wait(job, body)
            case ["progress", value]:
                used.update(names(job.progress, ["value"]))
                await resolve(job.progress(json.loads(value)))
                await self.wait(job, body)
            case ["fail" | "never"]:
                raise (RuntimeError if body == "fail" else atoll.NeverRetry)("outer") from OSError("inner")
            case ["code", code]:
                raise atoll.Error("outer", code, "no", "never", None)
            case ["after", seconds]:
                raise atoll.RetryLater(float(seconds))
            case ["at", seconds]:
                raise atoll.RetryLater(at=decode(int(seconds), "at"))
            case ["put", size]:
                transactions[0].put(job.stream.keyspace, "value", "x" * int(size))
            case ["cancel"] if self.log["begun"].count(body) == 1 and (task := asyncio.current_task()):
                task.cancel()
                await asyncio.Event().wait()
            case ["return", value]:
                return json.loads(value)
            case ["text", size]:
                return "x" * int(size)
            case ["odd"]:
                return object()
            case ["generator"]:
                return (it for it in body)

    async def wait(self, job: Any, body: str) -> None:
        is_told = False
        while not self.released.is_set() and not (is_told and body != "ignore"):
            try:
                is_cancelled = job.cancelled.wait(0.02) if IS_BLOCKING else await asyncio.sleep(0.02, False)
            except asyncio.CancelledError:
                is_cancelled = True
            if is_cancelled and not is_told:
                is_told = True
                self.log["told"].append(body)
            if is_told and IS_BLOCKING:
                self.released.wait(0.02)


def surface() -> Iterator[str]:
    """Yields each call, property, parameter and class of errors."""
    for item in (getattr(LIBRARY, name) for name in LIBRARY.__all__):
        for member in public(item).values() if inspect.isclass(item) else [item]:
            if inspect.isfunction(function := getattr(member, "fget", member)):
                yield from names(function, inspect.signature(function).parameters)
    yield from (name for name, it in public(atoll).items() if inspect.isclass(it) and issubclass(it, atoll.Error))


def public(value: Any) -> dict[str, Any]:
    return {name: getattr(value, name) for name in dir(value) if not name.startswith("_")}


def names(function: Any, parameters: Any) -> list[str]:
    return [function.__qualname__, *(f"{function.__qualname__}({it})" for it in parameters if it != "self")]


def decode(value: Any, name: str = "") -> Any:
    if name in ("at", "until", "as_of") and isinstance(value, int | float):
        return datetime.fromtimestamp(value, UTC)
    if name == "backoff":
        return atoll.Backoff(**value)
    if name == "each":
        return {option: decode(it, option) for option, it in value.items()}
    if name == "traceparent":
        return lambda: value or None
    return objects[value["handle"]] if isinstance(value, dict) and "handle" in value else value


def encode(value: Any) -> Any:
    match value:
        case None | str() | int() | float():
            return value
        case bytes():
            return value.decode()
        case datetime():
            return value.timestamp()
        case set():
            return encode(sorted(value))
        case dict():
            has_data_keys = all(isinstance(it, bytes) for it in value)
            return encode(list(value.items())) if has_data_keys else {name: encode(it) for name, it in value.items()}
        case [atoll.SnapshotPart(), *_]:
            pass
        case _ if type(value).__module__ == "atoll.values":
            return {name: encode(it) for name, it in public(value).items() if not callable(it)}
        case list() | tuple():
            return [encode(it) for it in value]
    objects.append(value)
    return {"handle": len(objects) - 1, "type": type(value).__name__}


async def perform(call: Any, transaction: Any = None) -> Any:
    kind, name = call["on"]["type"], call["call"]
    target = {"atoll": LIBRARY, "Transaction": transaction}.get(kind) or decode(call["on"])
    arguments = [decode(it) for it in call["arguments"]]
    options = {option: decode(it, option) for option, it in call["options"].items()}

    async def steps(attempt: Any) -> list[Any]:
        return [await perform(step, attempt) for step in call["arguments"]]

    def work_on(item: Any) -> Any:
        time.sleep(options.get("work", 0))
        return item

    match kind, name:
        case "atoll", "reset":
            objects.clear()
            scripts.clear()
            return used
        case "atoll", "surface":
            return set(surface())
        case _, "all":
            return [work_on(it) for it in target] if IS_BLOCKING else [work_on(it) async for it in target]
        case "generator" | "async_generator", "next":
            return next(target) if IS_BLOCKING else await anext(target)
        case "Runner", "log":
            return scripts[target].log
        case "Runner", "release":
            return scripts[target].released.set()
        case "Runner", "break":
            # The runner then fails when it looks for the stream of its next job.
            target._streams = []
            return None
        case _, "work" | "work_in_transaction":
            script = Script()
            arguments = [*([decode(it) for it in streams] for streams in arguments), adapted(script.handle)]
            options["on_error"] = script.on_error
            if "on_dead" in options:
                options["on_dead"] = partial(script.on_dead, options["on_dead"])
            if "around" in options:
                options["around"] = adapted(script.around)
        case _, "transaction":
            arguments = [adapted(steps)]
    if not callable(member := getattr(target, name)):
        if isinstance(declared := getattr(type(target), name, None), property):
            used.update(names(declared.fget, []))
        return member
    used.update(names(member, inspect.signature(member).bind(*arguments, **options).arguments))
    result = await resolve(member(*arguments, **options))
    if isinstance(result, LIBRARY.Runner):
        scripts[result] = script
    return result


async def resolve(result: Any) -> Any:
    return await result if inspect.isawaitable(result) else result


def adapted(function: Any) -> Any:
    """Returns a coroutine function in the form that the library calls."""
    return (lambda *arguments: finish(function(*arguments))) if IS_BLOCKING else function


def finish(coroutine: Any) -> Any:
    """Runs a coroutine that makes only blocking calls, and so needs no event loop."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        return end.value


async def answer(request: Any) -> None:
    calls = map(perform, request["calls"])
    try:
        results = await (asyncio.to_thread(list, map(finish, calls)) if IS_BLOCKING else asyncio.gather(*calls))
        response = {"values": encode(results)}
    except atoll.Error as error:
        used.add(type(error).__name__)
        response = {"code": error.code, "happened": error.happened, "message": error.message}
    except (TypeError, ValueError, OverflowError) as error:
        response = {"code": "invalid_argument", "happened": "no", "message": str(error)}
    except Exception as error:
        response = {"code": "crash", "message": repr(error)}
    print(json.dumps({"id": request["id"], **response}), flush=True)


async def main() -> None:
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(100))
    async with asyncio.TaskGroup() as tasks:
        while line := await asyncio.to_thread(sys.stdin.readline):
            tasks.create_task(answer(json.loads(line)))


asyncio.run(main())
