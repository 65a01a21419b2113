"""docs/handlers/templates.md, with a dashboard that runs apart from the app."""

import asyncio
import sys
from types import ModuleType
from uuid import uuid4

import pytest

from streamfw.observe.http.server import SingleProcess, serving
from tests.features.dashboard.kit import TOKEN, visiting
from tests.helpers import eventually

from .blocks import ROOT, Page

PAGE = Page(ROOT / "docs/handlers/templates.md")


def module_of(name, monkeypatch, orders="orders"):
    monkeypatch.setitem(sys.modules, name, module := ModuleType(name))
    exec(PAGE.file(f"{name}.py").replace("orders", orders), vars(module))
    return module


async def test_the_test_of_the_page(monkeypatch):
    module_of("shipping", monkeypatch)
    await module_of("test_shipping", monkeypatch).test_a_new_tenant()


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("kind", ["postgres", "kafka", "rabbit"])
async def test_tenants_are_added_and_removed_by_other_tasks(kind, request, monkeypatch, migrated):
    url = request.getfixturevalue("database").dsn if kind == "postgres" else request.getfixturevalue(kind).url
    monkeypatch.setenv("STREAMFW_BROKERS__DEFAULT__URL", url + "?create_topics=true" * (kind == "kafka"))
    orders, printed = f"orders{uuid4().hex[:8]}", []  # Other tests use the same Kafka.
    apart, shipping = (module_of("shipping", monkeypatch, orders) for _ in range(2))
    shipping.print = printed.append
    group = f"shop.{orders}.initech" if kind == "kafka" else "shop"

    async with shipping.app.running() as app:
        await asyncio.create_task(shipping.remove_tenant("acme"))
        await asyncio.create_task(shipping.add_tenant("initech"))
        for tenant in ("acme", "globex", "initech"):
            await app.publish(f"{orders}.{tenant}", 1)
        await eventually(lambda: sorted(printed) == ["globex ships order 1", "initech ships order 1"])
        await shipping.add_tenant("acme")
        await eventually(lambda: printed[2:] == ["acme ships order 1"])

        await app.publish(f"{orders}.initech", "no number")
        with serving("127.0.0.1:0", SingleProcess(app, asyncio.get_running_loop()), TOKEN) as port:
            ports = [] if kind == "postgres" else [str(port)]
            async with visiting(apart.app, processes=ports, interval=0.2) as visitor:
                await visitor.sees("/subscribers", f"{orders}.initech", "0 of 8")
                await visitor.sees("/", f"1 dead letter in {orders}.initech.dead")
                await visitor.sees(f"/queue?name={orders}.initech&group={group}", "Waiting 0 ")
                await visitor.sees("/service", "ship")
