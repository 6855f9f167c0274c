"""A TCP proxy that delays or loses data."""

import asyncio
from contextlib import suppress


class Proxy:
    """The table calls its public methods as those of `net`."""

    def __init__(self, node_port: int) -> None:
        self.node_port = node_port
        self._delay = 0.0
        self._losing: str | None = None
        self._lost: dict[asyncio.StreamWriter, bytes] = {}
        self._has_lost = asyncio.Condition()

    async def delay(self, seconds: float) -> None:
        """Delays each response."""
        self._delay = seconds

    async def lose(self, direction: str) -> None:
        """Discards all "requests" or all "responses", until `cut`."""
        self._losing = direction

    async def lost(self, text: str) -> None:
        """Waits until data with this text was discarded."""
        async with self._has_lost:
            await self._has_lost.wait_for(lambda: any(text.encode() in it for it in self._lost.values()))

    async def cut(self) -> None:
        """Breaks all connections, and ends the faults."""
        self._delay = 0
        self._losing = None
        for writer in self._lost:
            writer.transport.abort()
        self._lost.clear()

    async def serve(self, requests: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        with suppress(OSError, asyncio.CancelledError):
            responses, node = await asyncio.open_connection("127.0.0.1", self.node_port)
            await asyncio.gather(
                self._forward("requests", requests, node), self._forward("responses", responses, client)
            )
        client.close()

    async def _forward(self, direction: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._lost[writer] = b""
        clock = asyncio.get_running_loop().time
        queue: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(1024)

        async def write() -> None:
            while (item := await queue.get())[1]:
                await asyncio.sleep(item[0] - clock())
                if not writer.is_closing():
                    writer.write(item[1])
            writer.close()

        writing = asyncio.create_task(write())
        with suppress(OSError):
            while (data := await reader.read(1 << 16)) and writer in self._lost:
                if self._losing == direction:
                    self._lost[writer] += data
                    async with self._has_lost:
                        self._has_lost.notify_all()
                else:
                    await queue.put((clock() + (self._delay if direction == "responses" else 0), data))
        await queue.put((0, b""))
        await writing
