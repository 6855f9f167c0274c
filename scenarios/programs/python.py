"""The Python program of the scenarios that every library passes. ../README.md defines it."""

import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial

import atoll

TIMEOUT = 60
TTL = 2


def accept(db: atoll.Client, orders: str) -> None:
    def accept_order(order: str, tx: atoll.Transaction) -> str:
        order_id = order.split()[0]
        if tx.get(orders, order_id) is not None:
            return "known"
        tx.put(orders, order_id, "open")
        tx.publish(db.keyspace(orders).stream("to-charge"), order)
        return "accepted"

    say("ready")
    for line in sys.stdin:
        say(db.transaction(partial(accept_order, line.strip())))


def charge(db: atoll.Client, orders: str, accounts: str) -> None:
    def charge_order(job: atoll.Delivery, tx: atoll.Transaction) -> None:
        order_id, customer, cents = job.body.split()
        owed = int(tx.get(accounts, customer) or 0)
        tx.put(accounts, customer, str(owed + int(cents)))
        tx.put(orders, order_id, "charged")
        tx.publish(db.keyspace(accounts).stream("receipts"), order_id)
        tx.ack(job)

    with db.keyspace(orders).stream("to-charge").consume("charger", prefetch=4, tries=0, ttl=TTL) as worker:
        say("ready")
        for job in worker:
            order_id = job.body.decode().split()[0]
            try:
                db.transaction(partial(charge_order, job))
                say(f"charged {order_id}")
            except atoll.PreconditionFailed:
                say(f"refused {order_id}")


def hold(db: atoll.Client, keyspace: str) -> None:
    keys = db.keyspace(keyspace)
    say("ready")
    for line in sys.stdin:
        match line.split():
            case ["acquire"]:
                held = keys.lock("report", ttl=TTL)
                say(f"held {held.token}")
            case ["write", key]:
                try:
                    keys.guarded_by(held).put(key, str(held.token))
                    say("written")
                except atoll.PreconditionFailed:
                    say("refused")
            case ["release"]:
                with suppress(atoll.PreconditionFailed):
                    held.release()
                say("released")
            case _:
                sys.exit(f"unknown command: {line}")


def write(db: atoll.Client, keyspace: str) -> None:
    keys = db.keyspace(keyspace)
    say("ready")
    for line in sys.stdin:
        match line.split():
            case ["put", key, value]:
                keys.put(key, value)
            case ["delete", key]:
                keys.delete(key)
            case _:
                sys.exit(f"unknown command: {line}")
        say("written")


def watch(db: atoll.Client, keyspace: str) -> None:
    with db.keyspace(keyspace).watch("key/") as events:
        say("ready")
        for event in events:
            key = event.key.decode()
            say(f"delete {key}" if event.value is None else f"put {key} {event.value.decode()}")


def say(line: str) -> None:
    print(line, flush=True)


def main() -> None:
    roles: list[Callable[..., None]] = [accept, charge, hold, write, watch]
    role = {role.__name__: role for role in roles}[sys.argv[1]]
    with atoll.connect(timeout=TIMEOUT) as db:
        role(db, *sys.argv[2:])


if __name__ == "__main__":
    main()
