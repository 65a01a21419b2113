"""A resumed subscriber inherits nothing from the handler or web request that has resumed it."""

from contextvars import ContextVar

from streamfw import App, subscriber
from streamfw.unit_of_work import CURRENT_UNIT
from tests.helpers import eventually

TENANT = ContextVar("tenant")


async def test_a_resumed_subscriber_has_the_context_of_the_start(tmp_path):
    seen = []

    @subscriber("commands", transactional=True)
    async def resume(tenant: str):
        TENANT.set(tenant)
        await app.resume(handle)

    @subscriber("orders")
    async def handle(n: int):
        seen.append((TENANT.get(), CURRENT_UNIT.get(None)))

    TENANT.set("of the start")
    app = App(resume, handle, brokers={"default": "memory://", "db": f"sqlite:///{tmp_path}/db"}, store="db")
    async with app.running():
        await app.pause(handle)
        await app.publish("orders", 1)
        await app.publish("commands", "of a message")
        assert await eventually(lambda: seen) == [("of the start", None)]
