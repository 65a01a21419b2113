"""Answers each price with a label, between programs that use other clients. A missing price withdraws the product."""

import os
from decimal import Decimal
from typing import Annotated

from streamfw import App, Header, Message, SyncPublisher, subscriber

SHOP = os.environ["SHOP"]


@subscriber(f"{SHOP}.prices", run_in="process", publishes=f"{SHOP}.texts")
def word(price: Decimal | None, currency: Annotated[str, Header("currency")]) -> str:
    return "sold out" if price is None else f"{price} {currency}"


@subscriber(f"{SHOP}.texts")
def label(text: str, message: Message, labels: Annotated[SyncPublisher[str], f"{SHOP}.labels"]) -> None:
    labels.publish(text, key=message.key, headers={"font": "Größe 12"})


app = App(word, label, name=SHOP)
