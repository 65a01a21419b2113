"""Limits that hold over all processes of a group."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import AsyncExitStack

from streamfw.app import App
from streamfw.broker import Broker, Capabilities, Subscription
from streamfw.contracts.limits import Limit
from streamfw.message import Message
from streamfw.vocabulary.declaration import subscriber

from ._app_kit import AppKit
from ._kit import needs


class AppLimitsConformance(AppKit):
    async def test_a_limit_holds_over_all_processes(
        self, broker: Broker, name: str, capabilities: Capabilities
    ) -> None:
        needs(broker.capabilities_of(Subscription(name)).limits, "limits over all processes")
        limits = {"group": Limit(3), "key": Limit(1, by="key")}
        for kind in sorted(broker.capabilities_of(Subscription(name)).limits):
            await self._keeps(broker, f"{name}.{kind}", limits[kind])

    async def _keeps(self, broker: Broker, name: str, limit: Limit) -> None:
        running = Counter[str | None]()
        most = Counter[str | None]()
        seen: list[int] = []

        @subscriber(name, workers=5, limit=limit)
        async def work(number: int, message: Message) -> None:
            key = message.key if limit.by else None
            running[key] += 1
            most[key] = max(most[key], running[key])
            await asyncio.sleep(0.01)
            running[key] -= 1
            seen.append(number)

        async with AsyncExitStack() as stack:
            first: App = await stack.enter_async_context(self.app(broker, work).running())
            for number in range(30):
                await first.publish(name, number, key=f"key-{number % 3}")
            await stack.enter_async_context(self.app(self.another(broker), work).running())
            for number in range(30, 60):
                await first.publish(name, number, key=f"key-{number % 3}")
            await self.until(lambda: len(seen) >= 60, "all are handled")
        assert sorted(seen) == list(range(60))
        assert max(most.values()) <= limit.count
