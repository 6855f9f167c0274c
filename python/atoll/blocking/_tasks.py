"""Runs the handlers of a runner on threads, which are reused so that their thread-local connections last."""

import inspect
import logging
import queue
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial


class Tasks:
    def __init__(self) -> None:
        self._functions: queue.Queue[Callable[[], None] | None] = queue.Queue()
        self._lock = threading.Lock()
        # The idle threads less the functions that wait for one.
        self._spare = 0
        self._threads = 0
        self._has_warned = False

    def is_cancellation(self, error: BaseException) -> bool:
        """Nothing cancels a thread."""
        return False

    @staticmethod
    def start_alone(function: Callable[[], None], after: Callable[[], object]) -> None:
        """As `start`, for a function that lasts as long as the runner."""
        _start_thread(partial(_call, function, after))

    def start(self, function: Callable[[], None], after: Callable[[], object]) -> Callable[[], object]:
        """Returns what cancels the function, which for a thread is nothing. `after` is called in the end."""
        with self._lock:
            self._spare -= 1
            needs_thread = self._spare < 0
        if needs_thread:
            self._add_thread()
        self._functions.put(partial(_call, function, after))
        return lambda: None

    def close(self) -> None:
        """Each thread ends after its function."""
        self._functions.put(None)

    def _add_thread(self) -> None:
        try:
            _start_thread(self._serve)
        except (RuntimeError, MemoryError) as error:
            if self._threads == 0:
                raise
            if not self._has_warned:
                self._has_warned = True
                logging.getLogger("atoll").warning("a runner goes on with %d threads: %s", self._threads, error)
            return
        self._threads += 1
        with self._lock:
            self._spare += 1

    def _serve(self) -> None:
        while (function := self._functions.get()) is not None:
            # Ctrl-C reaches only the main thread. A handler that raises it here has failed like any other.
            with suppress(KeyboardInterrupt):
                function()
            del function
            with self._lock:
                self._spare += 1
        self._functions.put(None)


def _start_thread(function: Callable[[], None]) -> None:
    # A handler that outlasts the grace period must not keep the process from ending.
    threading.Thread(target=function, name="atoll-runner", daemon=True).start()


def _call(function: Callable[[], None], after: Callable[[], object]) -> None:
    try:
        function()
    finally:
        after()


def check_callable(name: str, function: object) -> None:
    if not callable(function):
        raise TypeError(f"{name} must be a function, not {type(function).__name__}")
    if inspect.iscoroutinefunction(function):
        raise TypeError(f"{name} is a coroutine function, which needs atoll.aio")
