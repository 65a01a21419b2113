"""Sends renewals in time, also while the shared connections are silent; see `streamfw.brokerkit.leases.pace`.

Those connections are given up only after ``command_timeout``, because they carry publishes too. A renewal can be
repeated, so one without an answer is sent again on a connection of its own.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from streamfw.brokerkit.leases.pace import Pace
from streamfw.brokerkit.leases.term import reconnect_pause
from streamfw.errors import BrokerUnavailable
from streamfw_redis.client import Argument, Client, Script
from streamfw_redis.wire import Socket, pack


class Renewals:
    """The renewals of one source."""

    def __init__(self, client: Client, term: float) -> None:
        self._client = client
        self._pace = Pace()
        self._pace.serve(term)
        self._is_answered = True  # the last one, on a shared connection

    async def run(self, script: Script, keys: Sequence[bytes], *arguments: Argument) -> Any:
        """Like `Client.run`."""
        pace = self._pace
        seconds = pace.silence if self._is_answered else reconnect_pause(pace.term)
        self._is_answered = False
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                answer = await self._client.run(script, keys, *arguments)
            self._is_answered = True
            return answer
        pace.failing = True
        socket = await pace.connect(self._client.connect, Socket.drop)
        script, rest = self._client.request(script, keys, arguments)
        try:
            async with asyncio.timeout(pace.silence):
                return await self._client.ask(socket, pack(("EVAL", script.text, *rest)))
        except TimeoutError:
            raise BrokerUnavailable(f"{self._client.server}: no answer within {pace.silence:g} s") from None
        finally:
            socket.drop()
