# Generated from atoll/aio by generate.py. Do not edit.
"""Publish-subscribe."""

import logging

from ..values import Seconds, SubjectMessage
from ._feed import Feed
from ._run import run


class Subscription(Feed[SubjectMessage]):
    """The messages of some subjects.

    Attributes:
        gaps: How often messages may have been lost, because this reader was slow or a connection failed. Each gap is
            also a warning of the logger "atoll".
    """

    gaps = 0

    def next(self, timeout: Seconds | None = None) -> SubjectMessage | None:
        while (item := run(self._cursor.next(timeout))) is not None:
            message, lost = item
            if message is not None:
                return SubjectMessage(*message)
            self.gaps += 1
            logging.getLogger("atoll").warning("a subscription has lost %s messages", lost or "an unknown number of")
        return None
