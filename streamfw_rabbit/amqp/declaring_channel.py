"""aiormq channel for declarations and for reading messages singly. Calls always finish, and several reads share a round
trip.

aiormq's `basic_get` waits for each answer before it sends the next Basic.Get. AMQP does not require that. A channel
answers its calls in order, so many can be under way together.
"""

from __future__ import annotations

import asyncio
from typing import Any

import aiormq
from aiormq.abc import ChannelFrame, DeliveredMessage
from pamqp import commands
from pamqp.header import ContentHeader

from streamfw.contracts.supervisor import Supervisor

from .channel_base import finished


class DeclaringChannel(aiormq.Channel):
    """An aiormq channel that can read many messages at once. `out`: the delivery tags of messages that were read and
    not removed from it."""

    def __init__(self, *arguments: Any, owner: Supervisor, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.out: set[int] = set()
        self._came: list[DeliveredMessage] = []
        self._missing = 0
        self._all: asyncio.Future[None] | None = None
        self._calls = owner.child()

    async def open(self, timeout: Any = None) -> Any:
        """See `aiormq.Channel.open`. Finishes even if the caller is cancelled."""
        return await finished(super().open(timeout), self._calls)

    async def rpc(self, frame: Any, timeout: Any = None) -> Any:
        """See `aiormq.Channel.rpc`. Finishes even if the caller is cancelled. Otherwise aiormq would close the channel
        in the middle of the call, and the late answer could end the whole connection (504)."""
        return await finished(super().rpc(frame, timeout), self._calls)

    async def publish_and_roll_back(self, exchange: str) -> None:
        """Raise what a publish to this exchange would, without delivering anything."""
        await self.tx_select()
        await finished(self._publish_and_roll_back(exchange), self._calls)

    async def _publish_and_roll_back(self, exchange: str) -> None:
        # In one write, so that no frame follows the answer to the server's close.
        frames = (commands.Basic.Publish(exchange=exchange), ContentHeader(), commands.Tx.Rollback())
        async with self.lock:
            answer = self.create_task(self.rpc_frames.get())  # a task of aiormq, which ends with the channel
            await self.write_queue.put(ChannelFrame.marshall(channel_number=self.number, frames=frames))
            await answer
            self.rpc_frames.task_done()

    async def get_many(self, queue: str, count: int) -> list[DeliveredMessage]:
        """Return the first messages of `queue`, at most `count`. They stay unsettled, also if the caller is cancelled;
        see `rested`."""
        return await finished(self._get_many(queue, count), self._calls)

    async def rested(self) -> None:
        """Wait until no call is under way, so that `out` is complete."""
        await self._calls.wait()

    async def _get_many(self, queue: str, count: int) -> list[DeliveredMessage]:
        async with self.lock:
            # A future of aiormq, which ends with the channel.
            self._came = []
            self._missing = count
            self._all = self.create_future()
            gets = [commands.Basic.Get(queue=queue)] * count
            await self.write_queue.put(ChannelFrame.marshall(channel_number=self.number, frames=gets))
            await self._all
            for _ in range(count):  # the reader also counts each message as the answer to a call
                self.rpc_frames.get_nowait()
                self.rpc_frames.task_done()
            return self._came

    async def _on_get_frame(self, frame: commands.Basic.GetOk | commands.Basic.GetEmpty) -> None:
        if not self._missing:
            await super()._on_get_frame(frame)
            return
        if isinstance(frame, commands.Basic.GetOk):
            header = await self._get_frame()
            assert isinstance(header, ContentHeader)
            self._came.append(await self._read_content(frame, header))
            self.out.add(frame.delivery_tag or 0)
        self._missing -= 1
        if not self._missing and self._all is not None and not self._all.done():
            self._all.set_result(None)
