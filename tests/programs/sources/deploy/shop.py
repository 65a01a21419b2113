"""A service whose transactional handlers run for as long as the file `busy` exists."""

import time
from pathlib import Path

from streamfw import App, subscriber


@subscriber("orders", transactional=True, workers=2)
def ship(order: int) -> None:
    print(f"shipping {order}\n", end="")  # in one write, because threads share the output
    while Path("busy").exists():
        time.sleep(0.05)


@subscriber("mails")
async def mail(order: int) -> None: ...


app = App(ship, mail, name="shop")
