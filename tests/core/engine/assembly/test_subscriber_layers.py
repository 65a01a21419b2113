"""Where the layers of a template's subscription or of a relay differ from those of other subscribers."""

import asyncio
import traceback

from streamfw import App, Router, Template
from streamfw.engine.health import failure_streak
from streamfw.errors import Rejected
from streamfw.memory.broker import MemoryConnection
from streamfw.observe import SubscriberFacts
from streamfw.outbox import Outbox
from tests.core.observe.test_observe_tracing import Notes
from tests.helpers import eventually, pumps_of

TENANTS = 3


async def stack_depths_of_tenants(**options):
    """Subscribe for one tenant after another, and handle a message of each. Return the depth of each call."""
    depths = []
    router = Router()

    @router.subscriber(Template("orders.{tenant}"))
    async def ship(order: int) -> None:
        depths.append(len(traceback.extract_stack()))

    async with App(router, broker="memory://", **options).running() as app:
        for tenant in range(TENANTS):
            await app.subscribe(ship, tenant=tenant)
            await app.publish(f"orders.{tenant}", 1)
            await eventually(lambda tenant=tenant: len(depths) > tenant)
    return depths


async def test_a_further_subscription_adds_no_layer_to_the_handler():
    assert len(set(await stack_depths_of_tenants())) == 1


async def test_all_subscriptions_of_a_template_have_the_same_name_in_traces():
    tracer = Notes()
    await stack_depths_of_tenants(tracer=tracer)
    names = [facts.name for facts in tracer.facts if isinstance(facts, SubscriberFacts)]
    assert names == ["orders.{tenant}"] * TENANTS


async def test_a_relay_does_not_blame_its_process_for_refused_messages(monkeypatch, tmp_path, caplog):
    async def refuse(self, messages):
        return [Rejected("never", name=message.name, message_id=message.message_id) for message in messages]

    monkeypatch.setattr(MemoryConnection, "publish", refuse)
    monkeypatch.setattr(failure_streak, "MIN_SECONDS", 0.0)
    brokers = {"default": "memory://", "db": f"sqlite:///{tmp_path}/store.db"}
    async with App(brokers=brokers, store="db", outbox=Outbox(always=True)).running() as app:
        await app.publish_many("orders", range(failure_streak.MIN_KEYS))
        await eventually(lambda: sum(pump.counters.dead for pump in pumps_of(app)) == failure_streak.MIN_KEYS)
        await asyncio.sleep(0.01)  # A streak is reported by a timer, which is due before this one.
    assert "every message fails" not in caplog.text
