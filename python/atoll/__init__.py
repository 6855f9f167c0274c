"""The client of Atoll. This is its blocking form; `atoll.aio` has the same classes for asyncio.

db = atoll.connect("127.0.0.1:7400")
orders = db.keyspace("default")
orders.put("order/17", "paid", ttl=60)
"""

from . import aio
from ._dev import DevCluster, dev
from .blocking import (
    Cache,
    Client,
    Delivery,
    Election,
    HeldLock,
    Job,
    Keyspace,
    Leader,
    Lease,
    Publication,
    Reader,
    Scan,
    Semaphore,
    Snapshot,
    Stream,
    Subscription,
    Transaction,
    Watch,
    Worker,
    connect,
)
from .errors import (
    AlreadyExists,
    Compacted,
    Conflict,
    Error,
    InvalidArgument,
    NotFound,
    PermissionDenied,
    PreconditionFailed,
    Timeout,
    Unavailable,
)
from .values import CacheStats, ConsumerInfo, Entry, Event, Message, Published, SnapshotPart, StreamInfo, SubjectMessage

__all__ = [
    "AlreadyExists",
    "Cache",
    "CacheStats",
    "Client",
    "Compacted",
    "Conflict",
    "ConsumerInfo",
    "Delivery",
    "DevCluster",
    "Election",
    "Entry",
    "Error",
    "Event",
    "HeldLock",
    "InvalidArgument",
    "Job",
    "Keyspace",
    "Leader",
    "Lease",
    "Message",
    "NotFound",
    "PermissionDenied",
    "PreconditionFailed",
    "Publication",
    "Published",
    "Reader",
    "Scan",
    "Semaphore",
    "Snapshot",
    "SnapshotPart",
    "Stream",
    "StreamInfo",
    "SubjectMessage",
    "Subscription",
    "Timeout",
    "Transaction",
    "Unavailable",
    "Watch",
    "Worker",
    "aio",
    "connect",
    "dev",
]
