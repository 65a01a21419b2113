"""A handler that takes repeated headers as lists."""

import asyncio
from ipaddress import IPv4Address
from typing import Annotated

from pydantic import BeforeValidator, Json

from streamfw import App, Header, subscriber


@subscriber("orders")
async def ship(
    tags: Annotated[list[str], Header("tag")],
    route: Annotated[list[IPv4Address], Header("via")],
    last_hop: Annotated[IPv4Address, Header("via")],
    roles: Annotated[list[str], BeforeValidator(lambda text: text.split(",")), Header("roles")],
    flags: Annotated[Json[list[str]], Header("flags")],
    sizes: Annotated[tuple[int, ...] | None, Header("size")] = None,
) -> str:
    return f"{tags} {sizes} {route} {last_hop!r} {roles} {flags}"


async def main() -> None:
    headers = [("tag", "gift"), ("size", "1"), ("size", "2"), ("via", "192.0.2.1"), ("via", "192.0.2.2")]
    headers += [("roles", "admin,banned"), ("flags", '["a"]')]
    async with App(ship, name="shop").running() as app:
        print(await app.request(ship, headers=headers))


asyncio.run(main())
