"""Creating the groups of an app before its subscribers run."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from streamfw.broker import Broker
from streamfw.message import Message
from streamfw.vocabulary.declaration import subscriber

from ._app_kit import AppKit


def _two_groups(name: str, seen: list[tuple[str, int, int]]) -> list[Callable[..., Any]]:
    @subscriber(name, group="billing", attempts=3)
    async def bill(number: int, message: Message) -> None:
        seen.append(("billing", number, message.attempt))

    @subscriber(name, group="shipping", attempts=3)
    async def ship(number: int, message: Message) -> None:
        seen.append(("shipping", number, message.attempt))

    return [bill, ship]


class AppGroupsConformance(AppKit):
    async def test_created_groups_collect_their_messages(self, broker: Broker, name: str) -> None:
        seen: list[tuple[str, int, int]] = []
        bill, ship = _two_groups(name, seen)
        whole = self.app(broker, bill, ship)
        created = await whole.create_groups()
        assert [(one.name, one.group, one.left_out) for one in created] == [
            (name, "billing", None),
            (name, "shipping", None),
        ]
        async with self.app(self.another(broker)).running() as web:
            await web.publish(name, 1)
            assert await whole.create_groups() == created
            assert not seen
            async with self.app(self.another(broker), bill).running():
                await self.until(lambda: seen == [("billing", 1, 1)], "the first group has the message")
                assert await whole.create_groups() == created
                await web.publish(name, 2)
                await self.until(lambda: seen[1:] == [("billing", 2, 1)], "its worker goes on")
        async with self.app(self.another(broker), ship).running():
            expected = [("shipping", 1, 1), ("shipping", 2, 1)]
            await self.until(lambda: sorted(seen[2:]) == expected, "the second group has both messages")

    async def test_a_process_for_one_subscriber_creates_all_groups(self, broker: Broker, name: str) -> None:
        seen: list[tuple[str, int, int]] = []
        bill, ship = _two_groups(name, seen)
        first = self.app(broker, bill, ship)
        first.settings.only = ["bill"]
        async with first.running():
            await first.publish(name, 1)
            await self.until(lambda: seen == [("billing", 1, 1)], "the running group has the message")
        async with self.app(self.another(broker), ship).running():
            await self.until(lambda: seen[1:] == [("shipping", 1, 1)], "the other group has it too")
