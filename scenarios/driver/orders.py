"""The tutorial's order service: one program accepts orders, and two workers charge them."""

import asyncio

from .checks import Order, Shop, check_orders
from .program import Program
from .scenario import Scenario

CUSTOMERS = ("acme", "globex", "initech")
OPEN_ORDERS_MAX = 8
# More than may be open, so that progress needs both accepting and charging.
ORDERS_OF_PROGRESS = 12


class Orders(Scenario):
    async def create(self) -> None:
        self._orders = await self.db.create_keyspace(self.name)
        self._accounts = await self.db.create_keyspace(f"{self.name}-accounts")
        await self._orders.stream("to-charge").create(work=True)
        await self._accounts.stream("receipts").create()
        self._sent: list[Order] = []
        self._reported: list[str] = []
        self._free_places = asyncio.Semaphore(OPEN_ORDERS_MAX)

    async def start(self) -> None:
        for _ in range(2):
            self.spawn(self._record_charges(await self.launch("charge", self._orders.name, self._accounts.name)))
        self._acceptor = await self.launch("accept", self._orders.name)

    async def work(self) -> None:
        while not self.is_finishing:
            await self._free_places.acquire()
            number = len(self._sent)
            order = Order(str(number), CUSTOMERS[number % len(CUSTOMERS)], cents=100 + number)
            self._sent.append(order)
            # Each id is new. So "known" would mean that the library has repeated a transaction after its commit.
            await self._acceptor.ask(f"{order.id} {order.customer} {order.cents}", "accepted")

    async def progress(self) -> None:
        await self._until_charged(len(self._sent) + ORDERS_OF_PROGRESS)

    async def check(self) -> None:
        await self._until_charged(len(self._sent))
        shop = Shop(
            states={entry.key.decode(): entry.value.decode() async for entry in self._orders.scan()},
            accounts={entry.key.decode(): int(entry.value) async for entry in self._accounts.scan()},
            receipts=[message.body.decode() async for message in self._accounts.stream("receipts").read()],
            queued=await self._orders.stream("to-charge").count(),
        )
        check_orders(self._sent, self._reported, shop)

    def summary(self) -> str:
        return f"{len(self._sent)} orders, {len(self._reported)} charges"

    async def _record_charges(self, worker: Program) -> None:
        while True:
            outcome, order_id = await worker.read("charged", "refused")
            if outcome == "charged":
                self._reported.append(order_id)
                self._free_places.release()

    async def _until_charged(self, count: int) -> None:
        ids = {str(number) for number in range(count)}
        await self.until(lambda: ids.issubset(self._reported))
