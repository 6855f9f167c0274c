"""Waits for native calls on the caller's thread, or in its greenlet."""

import sys
from collections.abc import Callable
from functools import partial
from typing import Any, TypeVar

from .._native import Call, Wakeups

T = TypeVar("T")
C = TypeVar("C")


def run(call: Call[T]) -> T:
    if "greenlet" not in sys.modules or (wait_until_readable := _cooperative_wait()) is None:
        return call.wait()
    wakeups = Wakeups()
    try:
        while (result := call.poll(wakeups, 0)) is None:
            wait_until_readable(wakeups.fileno())
            wakeups.take()
        return result[0]
    finally:
        call.cancel()


def _cooperative_wait() -> Callable[[int], object] | None:
    """Under gevent or eventlet: a wait that lets this thread's other greenlets run, which may hold the wanted lock.

    Their hubs, in which signal handlers run, cannot switch and so block the thread.
    """
    modules = sys.modules
    if (gevent := modules.get("gevent.hub")) and (hub := gevent._get_hub()) is not None:
        return None if hub is modules["greenlet"].getcurrent() else partial(_wait_in_gevent, hub)
    if (patcher := modules.get("eventlet.patcher")) and patcher.is_monkey_patched("socket"):
        hubs = modules["eventlet.hubs"]
        if hubs.get_hub().greenlet is not modules["greenlet"].getcurrent():
            return partial(hubs.trampoline, read=True)
    return None


def _wait_in_gevent(hub: Any, socket: int) -> None:
    with hub.loop.io(socket, 1) as readable:
        hub.wait(readable)


def resolve(result: T) -> T:
    """The result of a user's function."""
    return result


def opening(call: Call[T], wrap: Callable[[T], C]) -> C:
    return wrap(run(call))
