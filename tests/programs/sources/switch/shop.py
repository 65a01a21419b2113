"""A switch by a field of the body, whose cases run in the event loop, in a thread and in a child process."""

import asyncio
from decimal import Decimal
from uuid import UUID

from pydantic import BaseModel

from streamfw import App, Switch


class Placed(BaseModel):
    id: UUID


class Paid(BaseModel):
    amount: Decimal


async def unknown(event: dict) -> str:
    return f"unknown {event['type']}"


events = Switch("events", by="type", otherwise=unknown)


@events.case("placed")
async def place(event: Placed) -> str:
    return repr(event)


@events.case("paid", 2)
def book(event: Paid) -> str:
    return f"booked {event!r}"


@events.case("refunded", run_in="process")
def refund(event: Paid) -> str:
    return f"refunded {event!r}"


async def main() -> None:
    fields = {"id": "0195f3a2-7c1e-4b6d-9a58-2f1c0d3e4b5a", "amount": "19.90"}
    async with App(events, name="shop").running() as app:
        for kind in ["placed", "paid", 2, "refunded", "2"]:
            print(await app.request("events", {"type": kind} | fields, str))


if __name__ == "__main__":
    asyncio.run(main())
