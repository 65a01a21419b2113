"""Sends renewals in time, also while the shared connections are unresponsive; see
`streamfw.brokerkit.leases.renewal_timeouts`.

Those connections are given up only after ``command_timeout``, because they carry publishes too. A renewal can be
repeated, so one without a reply is sent again on a connection of its own.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from streamfw.brokerkit.leases.renewal_timeouts import RenewalTimeouts
from streamfw.brokerkit.leases.term import reconnect_delay
from streamfw.errors import BrokerUnavailable
from streamfw_redis.client import Argument, RedisClient, Script
from streamfw_redis.wire import Socket, pack_command


class RenewalSender:
    """Sends the lease renewals of one source. `term` is the lease's duration in seconds."""

    def __init__(self, client: RedisClient, term: float) -> None:
        self._client = client
        self._pace = RenewalTimeouts()
        self._pace.add_term(term)
        self._last_had_reply = True  # on a shared connection

    async def run(self, script: Script, keys: Sequence[bytes], *arguments: Argument) -> Any:
        """Run a script like `RedisClient.run`. Without a reply in time, run it again on a new connection."""
        pace = self._pace
        seconds = pace.reply_timeout if self._last_had_reply else reconnect_delay(pace.term)
        self._last_had_reply = False
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                reply = await self._client.run(script, keys, *arguments)
            self._last_had_reply = True
            return reply
        pace.is_failing = True
        socket = await pace.connect(self._client.connect, Socket.drop)
        script, eval_arguments = self._client.build_eval(script, keys, arguments)
        try:
            async with asyncio.timeout(pace.reply_timeout):
                return await self._client.call_on(socket, pack_command(("EVAL", script.text, *eval_arguments)))
        except TimeoutError:
            raise BrokerUnavailable(f"{self._client.server}: no answer within {pace.reply_timeout:g} s") from None
        finally:
            socket.drop()
