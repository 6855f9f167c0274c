import sys
from pathlib import Path

import pytest
from driver.checks import Change, Failed, GuardedWrite, Order, Shop, check_lock, check_orders, check_watch


def test_library_with_injected_bugs_fails_each_scenario(run_with_fault):
    errors = run_with_fault("killed", {"bugs": [sys.executable, str(Path(__file__).with_name("injected_bugs.py"))]})
    assert "check: accounts: acme has" in str(errors["bugs-orders"])
    assert "check: a stale holder wrote write/0" in str(errors["bugs-lock"])
    assert "check: event 1 of shard b is" in str(errors["bugs-watch"])


ORDERS = [Order("1", "acme", 500), Order("2", "acme", 120)]
SHOP = Shop(states={"1": "charged", "2": "charged"}, accounts={"acme": 620}, receipts=["2", "1"], queued=0)


@pytest.mark.parametrize(
    ("reported", "stored", "message"),
    [
        (["1", "2"], {"accounts": {"acme": 740}}, "acme has 740, expected 620"),
        (["1", "2"], {"accounts": {"acme": 500}}, "acme has 500, expected 620"),
        (["1", "2"], {"states": {"1": "charged", "2": "open"}}, "2 has open, expected charged"),
        (["1", "2"], {"receipts": ["1", "2", "1"]}, "receipts of orders: 1 has 2, expected 1"),
        (["1", "2"], {"receipts": ["1"]}, "receipts of orders: 2 has None, expected 1"),
        (["1", "2"], {"queued": 1}, "1 messages are not acknowledged"),
        (["1", "2", "2"], {}, "reported charges of orders: 2 has 2, expected 1"),
    ],
)
def test_order_that_is_not_charged_once_is_found(reported, stored, message):
    check_orders(ORDERS, ["1", "2"], SHOP)
    with pytest.raises(Failed, match=message):
        check_orders(ORDERS, reported, SHOP._replace(**stored))


STALE = GuardedWrite("a", token=1, is_stale=True, is_refused=True)
CURRENT = GuardedWrite("b", token=2, is_stale=False, is_refused=False)


@pytest.mark.parametrize(
    ("tokens", "stale", "stored", "message"),
    [
        ([2, 2], STALE, {"b": 2}, "token 2 was granted after token 2"),
        ([1, 2], STALE._replace(is_refused=False), {"a": 1, "b": 2}, "a stale holder wrote a"),
        ([1, 2], STALE, {"a": 1, "b": 2}, "a has 1, expected None"),
        ([1, 2], STALE, {}, "b has None, expected 2"),
    ],
)
def test_broken_fencing_is_found(tokens, stale, stored, message):
    check_lock([1, 2], [STALE, CURRENT], {"b": 2})
    with pytest.raises(Failed, match=message):
        check_lock(tokens, [stale, CURRENT], stored)


WRITES = [Change("key/a/0", "0"), Change("key/b/0", "1"), Change("key/a/1", "2"), Change("key/a/0")]


@pytest.mark.parametrize("order", [[0, 1, 3], [0, 1, 2], [0, 2, 3], [0, 1, 2, 2, 3], [0, 1, 2, 3, 3], [2, 1, 0, 3]])
def test_event_that_is_missing_repeated_or_out_of_order_is_found(order):
    check_watch(WRITES, [WRITES[position] for position in (1, 0, 2, 3)])
    with pytest.raises(Failed, match="of shard"):
        check_watch(WRITES, [WRITES[position] for position in order])
