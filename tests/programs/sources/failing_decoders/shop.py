"""Handlers whose validators have a bug: they look up the card's number in a table that lacks it."""

from typing import Annotated

import msgspec
import pydantic

from streamfw import App, Batch, Header, subscriber
from streamfw.jobs import Jobs

LIMITS = {}


def check_limit(card):
    return LIMITS[card]


Card = Annotated[str, pydantic.AfterValidator(check_limit)]


class Payment(pydantic.BaseModel):
    card: Card


class Refund(msgspec.Struct):
    card: str

    def __post_init__(self):
        check_limit(self.card)


@subscriber("model")
async def pay(payment: Payment): ...


@subscriber("struct")
def refund(refund: Refund): ...


@subscriber("batch", batch=Batch(10, wait=0))
async def pay_all(payments: list[Payment]): ...


@subscriber("child", run_in="process", workers=1)
def pay_in_a_child(payment: Payment): ...


@subscriber("header")
async def pay_by_header(body: dict, card: Annotated[Card, Header("card")]): ...


@subscriber("cards")
async def look_up(body: dict) -> dict:
    return body


@subscriber("reply")
async def ask(body: dict):
    await app.request("cards", body, Payment)


@subscriber("result")
async def wait_for_job(body: dict):
    await jobs.result(await app.publish("cards", body), Payment)


jobs = Jobs("cards")
app = App(
    pay, refund, pay_all, pay_in_a_child, pay_by_header, look_up, ask, wait_for_job, name="shop", components=[jobs]
)

if __name__ == "__main__":
    app.run()
