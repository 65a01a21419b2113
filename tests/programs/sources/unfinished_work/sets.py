"""Transactional handlers cancel jobs whose ids resemble their own."""

from streamfw import App, Message, subscriber
from streamfw.jobs import Finished, Jobs

jobs = Jobs("pages", "exports")


async def report(message: Message) -> None:
    print(message.message_id, "failed")


@subscriber("pages", transactional=True, attempts=1)
async def render(page: int, message: Message) -> None:
    book = message.message_id.rpartition(".")[0]
    await jobs.cancel(f"{book}.2")
    await jobs.cancel(book)


@subscriber("books")
async def bind(book: Finished[None]) -> None:
    print("cancelled" if book.cancelled else "bound")


@subscriber("refunds", transactional=True, attempts=1, on_dead_letter=report)
async def refund(order: str) -> None:
    await jobs.cancel(order)
    raise ValueError("the bank declines")


app = App(render, bind, refund, name="shop", components=[jobs])
