"""What happens to clients when the process forks or ends."""

import atexit
import logging
import os
import re
import stat
import sys
import weakref
from contextlib import suppress
from pathlib import Path

from . import _native
from .errors import Error


class Outbox:
    """The messages of `Client.publish` that may not have left. They are flushed when the client or the process ends."""

    def __init__(self, client: _native.Client) -> None:
        self._client = client
        self._process = os.getpid()
        self.published = self.flushed = 0
        _outboxes.add(self)
        if (multiprocessing := sys.modules.get("multiprocessing")) and multiprocessing.parent_process():
            _flush_at_end_of_child()

    def flush(self) -> None:
        if self.flushed == self.published or self._process != os.getpid():
            return
        self.flushed = self.published
        try:
            self._client.flush().wait()
        except Error as error:
            logging.getLogger("atoll").warning("messages of publish may be lost: %s", error)

    def __del__(self) -> None:
        self.flush()


_outboxes: weakref.WeakSet[Outbox] = weakref.WeakSet()
_flushing_child = 0


def _flush_all() -> None:
    for outbox in list(_outboxes):
        outbox.flush()


def _flush_at_end_of_child() -> None:
    """A child of `multiprocessing` ends without calling the functions of `atexit`."""
    global _flushing_child
    from multiprocessing.util import Finalize

    if _flushing_child != os.getpid():
        _flushing_child = os.getpid()
        Finalize(None, _flush_all, exitpriority=0)


def _close_inherited_connections() -> None:
    """Otherwise a child keeps the connections of a dead parent open, and nodes go on sending messages there.

    Linux lists the sockets that the runtime polls. They are replaced, so that their numbers stay in use.
    """
    if (marker := _native.runtime_socket()) is None:
        return
    with suppress(OSError), open(os.devnull) as null:
        for number, inode in _polled_with(marker):
            with suppress(OSError):
                if (found := os.fstat(number)).st_ino == inode and stat.S_ISSOCK(found.st_mode):
                    os.dup2(null.fileno(), number, inheritable=False)


def _polled_with(marker: int) -> list[tuple[int, int]]:
    """The file descriptors and inodes of the epoll instance that has `marker`."""
    for name in os.listdir("/proc/self/fd"):
        with suppress(OSError):
            if os.readlink(f"/proc/self/fd/{name}") == "anon_inode:[eventpoll]":
                entries = re.findall(r"tfd: *(\d+) .* ino:(\w+)", Path(f"/proc/self/fdinfo/{name}").read_text())
                polled = [(int(number), int(inode, 16)) for number, inode in entries]
                if (marker, os.fstat(marker).st_ino) in polled:
                    return polled
    return []


atexit.register(_flush_all)
os.register_at_fork(after_in_child=_close_inherited_connections)
