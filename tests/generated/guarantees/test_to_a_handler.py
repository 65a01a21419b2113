"""A handler stands for its source on each broker, also in an app that only publishes."""

import pytest

from streamfw import Publisher
from tests.generated.combinations.ledger import Item
from tests.helpers import PATIENCE, eventually

from .cell import cells
from .shop import Shop


@cells(
    "memory-none sqlite_lease-key sqlite_own-none postgres_lease-none postgres_wal-none shared_log-key "
    "mysql_lease-none kafka_retry-none rabbit_quorum-key rabbit_stream-none redis-none nats-none"
)
async def test_a_publish_reaches_the_handler_that_it_names(cell):
    shop = Shop(cell)

    @shop.subscriber()
    async def bill(item: Item) -> int:
        shop.got.append(item)
        return item.number

    items = list(cell.items(4))
    async with shop.app(bill).running() as worker:
        if not cell.published_by_app:
            with pytest.raises(ValueError, match="write to the database instead"):
                await worker.publish(bill, items[0])
            return
        to_bill = Publisher(bill)
        async with shop.app(publishers=[to_bill]).running(subscribe=False) as web:
            await worker.publish(bill, items[0], key=items[0].key)
            await web.publish_many(bill, items[1:3], key_of=lambda item: item.key)
            await to_bill.publish(items[3], key=items[3].key)
            await eventually(lambda: set(shop.got) == set(items))
            if worker.build().subscribers[0].capabilities.replies:
                assert await web.request(bill, items[1], key=items[1].key, timeout=PATIENCE) == items[1].number
