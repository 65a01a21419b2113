"""An outbox whose rows another program has changed."""

import pytest

from streamfw import App, subscriber
from streamfw.outbox import Outbox
from tests.helpers import eventually


@pytest.mark.parametrize("damaged", [[2], [0, 5], list(range(6))])
async def test_only_rows_with_unreadable_headers_become_dead_letters(file, damaged):
    seen = []

    @subscriber("placed")
    async def placed(number: int) -> None:
        seen.append(number)

    def app(**options):
        brokers = {"default": "memory://", "db": file.url}
        return App(placed, name="shop", brokers=brokers, outbox=Outbox("db", always=True, **options))

    async with app(relay=False).running() as publisher:
        for number in range(6):
            await publisher.publish("placed", number, key=str(number % 3))
    bodies = ", ".join(f"cast('{number}' as blob)" for number in damaged)
    file.script(f"update streamfw_message set headers = x'ff01' where body in ({bodies})")
    async with app().running():
        dead = "select body from streamfw_message join streamfw_consumer c on c.id = consumer where queue like '%.dead'"
        await eventually(lambda: len(seen) + len(file.column(dead)) == len(file.bodies()) + len(seen) == 6)
    assert sorted(map(int, file.column(dead))) == damaged
    assert sorted(seen + damaged) == list(range(6))
