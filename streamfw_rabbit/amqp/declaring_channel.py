"""aiormq channel for declarations and for reading messages singly. Calls always finish, and several reads share a round
trip.

aiormq's `basic_get` waits for each reply before it sends the next Basic.Get. AMQP does not require that. A channel
answers its calls in order, so many can be in flight together.
"""

from __future__ import annotations

import asyncio
from typing import Any

import aiormq
from aiormq.abc import ChannelFrame, DeliveredMessage
from pamqp import commands
from pamqp.header import ContentHeader

from streamfw.contracts.supervisor import Supervisor

from .channel_base import run_shielded


class DeclaringChannel(aiormq.Channel):
    """An aiormq channel that can read many messages at once.

    `unacked_tags` has the delivery tags of the messages that were read. The caller removes a tag when it settles the
    message.
    """

    def __init__(self, *arguments: Any, owner: Supervisor, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.unacked_tags: set[int] = set()
        self._received: list[DeliveredMessage] = []  # by the running `get_many`
        self._missing_replies = 0
        self._all_replied: asyncio.Future[None] | None = None
        self._calls = owner.child()

    async def open(self, timeout: Any = None) -> Any:
        """See `aiormq.Channel.open`. Finishes even if the caller is cancelled."""
        return await run_shielded(super().open(timeout), self._calls)

    async def rpc(self, frame: Any, timeout: Any = None) -> Any:
        """See `aiormq.Channel.rpc`.

        Finishes even if the caller is cancelled. Otherwise aiormq would close the channel in the middle of the call,
        and the late reply could end the whole connection (504).
        """
        return await run_shielded(super().rpc(frame, timeout), self._calls)

    async def publish_and_roll_back(self, exchange: str) -> None:
        """Raise what a publish to this exchange would, without delivering anything."""
        await self.tx_select()
        await run_shielded(self._publish_and_roll_back(exchange), self._calls)

    async def _publish_and_roll_back(self, exchange: str) -> None:
        # In one write, so that no frame follows the reply to the server's close.
        frames = (commands.Basic.Publish(exchange=exchange), ContentHeader(), commands.Tx.Rollback())
        async with self.lock:
            reply = self.create_task(self.rpc_frames.get())  # a task of aiormq, which ends with the channel
            await self.write_queue.put(ChannelFrame.marshall(channel_number=self.number, frames=frames))
            await reply
            self.rpc_frames.task_done()

    async def get_many(self, queue: str, count: int) -> list[DeliveredMessage]:
        """Return the first messages of `queue`, at most `count`. They stay unsettled, also if the caller is cancelled;
        see `wait_idle`."""
        return await run_shielded(self._get_many(queue, count), self._calls)

    async def wait_idle(self) -> None:
        """Wait until no call is in flight, so that `unacked_tags` is complete."""
        await self._calls.wait()

    async def _get_many(self, queue: str, count: int) -> list[DeliveredMessage]:
        async with self.lock:
            # A future of aiormq, which ends with the channel.
            self._received = []
            self._missing_replies = count
            self._all_replied = self.create_future()
            gets = [commands.Basic.Get(queue=queue)] * count
            await self.write_queue.put(ChannelFrame.marshall(channel_number=self.number, frames=gets))
            await self._all_replied
            for _ in range(count):  # the reader also counts each message as the reply to a call
                self.rpc_frames.get_nowait()
                self.rpc_frames.task_done()
            return self._received

    async def _on_get_frame(self, frame: commands.Basic.GetOk | commands.Basic.GetEmpty) -> None:
        """Collect a reply for `get_many`. Overrides a private method of aiormq, which handles other replies."""
        if not self._missing_replies:
            await super()._on_get_frame(frame)
            return
        if isinstance(frame, commands.Basic.GetOk):
            header = await self._get_frame()
            assert isinstance(header, ContentHeader)
            self._received.append(await self._read_content(frame, header))
            self.unacked_tags.add(frame.delivery_tag or 0)
        self._missing_replies -= 1
        if not self._missing_replies and self._all_replied is not None and not self._all_replied.done():
            self._all_replied.set_result(None)
