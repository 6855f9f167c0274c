"""What must be true at the end of each scenario. These functions see only what programs and the store have said."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise, zip_longest
from typing import NamedTuple


class Failed(Exception):
    """A library has not passed a scenario."""


class Order(NamedTuple):
    id: str
    customer: str
    cents: int


class Shop(NamedTuple):
    """What the store holds after the order service has run."""

    states: Mapping[str, str]
    accounts: Mapping[str, int]
    receipts: Sequence[str]
    queued: int


class GuardedWrite(NamedTuple):
    """A write to a new key. It is stale if another process had reported a later grant before it was sent."""

    key: str
    token: int
    is_stale: bool
    is_refused: bool


class Change(NamedTuple):
    """A put, or a delete if `value` is None. Keys have the form key/SHARD/NAME."""

    key: str
    value: str | None = None

    @property
    def shard(self) -> str:
        return self.key.split("/")[1]


def check_orders(orders: Sequence[Order], reported: Sequence[str], shop: Shop) -> None:
    """Each order is charged once, with one receipt, and exactly one worker has reported that."""
    ids = [order.id for order in orders]
    totals: Counter[str] = Counter()
    for order in orders:
        totals[order.customer] += order.cents
    require_equal("accounts", shop.accounts, totals)
    require_equal("states of orders", shop.states, dict.fromkeys(ids, "charged"))
    require_equal("receipts of orders", Counter(shop.receipts), Counter(ids))
    require_equal("reported charges of orders", Counter(reported), Counter(ids))
    if shop.queued:
        raise Failed(f"all orders are charged, but {shop.queued} messages are not acknowledged")


def check_lock(tokens: Sequence[int], writes: Sequence[GuardedWrite], stored: Mapping[str, int]) -> None:
    """Tokens grow, stale writes are refused, and the store has exactly the writes that were not refused."""
    for earlier, later in pairwise(tokens):
        if later <= earlier:
            raise Failed(f"token {later} was granted after token {earlier}")
    for write in writes:
        if write.is_stale and not write.is_refused:
            raise Failed(f"a stale holder wrote {write.key} with token {write.token}")
    require_equal("guarded keys", stored, {write.key: write.token for write in writes if not write.is_refused})


def check_watch(writes: Sequence[Change], events: Sequence[Change]) -> None:
    """The events of each shard are its writes, in their order. Shards have no order among each other."""
    for shard in sorted({change.shard for change in (*writes, *events)}):
        for position, (event, write) in enumerate(zip_longest(of_shard(events, shard), of_shard(writes, shard))):
            if event != write:
                raise Failed(f"event {position} of shard {shard} is {event}, expected {write}")


def of_shard(changes: Iterable[Change], shard: str) -> list[Change]:
    return [change for change in changes if change.shard == shard]


def require_equal(what: str, found: Mapping[str, object], expected: Mapping[str, object]) -> None:
    for key in sorted({*found, *expected}):
        if found.get(key) != expected.get(key):
            raise Failed(f"{what}: {key} has {found.get(key)}, expected {expected.get(key)}")
