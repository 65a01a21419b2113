"""A handler in a child process publishes as in a thread, although the child never imports the worker's module."""

import sys
from importlib import import_module

import pytest

from streamfw.testing import TestApp
from tests.helpers import PATIENCE, eventually

pytestmark = pytest.mark.slow

FILES = {
    "shop_messaging": """
from streamfw import App

app = App(name="shop", brokers={{"default": "memory://", "mq": {url!r}}})
""",
    "shop_notices": """
from shop_messaging import app

from streamfw import App, Router
from streamfw.integrations.sync import SyncApp

router = Router()
forgotten = Router()
events = SyncApp(app, subscribe=False)
got = []

@router.subscriber("notices")
async def notify(number: int) -> None:
    got.append(number)

@forgotten.subscriber("nowhere")
async def lost(number: int) -> None: ...

def act(how: str) -> str:
    try:
        if how == "handler":
            events.publish(notify, 1)
        elif how == "name":
            events.publish("eu.notices", 2, broker="mq")
        elif how == "no payload":
            events.publish(notify)
        elif how == "forgotten":
            events.publish(lost, 3)
        else:
            other = SyncApp(App(brokers={{"default": "memory://", "mq": {url!r}}}), subscribe=False)
            other.publish(notify, 4)
            other.close()
    except (TypeError, ValueError) as error:
        return str(error)
    return "published"

router.subscriber("acts", broker="default", run_in={place!r})(act)
""",
    "shop_worker": """
import shop_notices
from shop_messaging import app

from streamfw import Router

outer = Router("eu.", broker="mq", middleware=[lambda message, call_next: call_next(message)])
outer.include(shop_notices.router)
app.include(outer)
""",
}


@pytest.fixture(params=["thread", "process"])
def load(request, monkeypatch, tmp_path):
    def load(url):
        for name, code in FILES.items():
            (tmp_path / f"{name}.py").write_text(code.format(url=url, place=request.param))
        monkeypatch.syspath_prepend(tmp_path)
        return import_module("shop_worker").app, import_module("shop_notices")

    yield load
    for name in FILES:
        sys.modules.pop(name, None)


@pytest.mark.sampled
async def test_the_running_app_publishes(load):
    app, notices = load("memory://mq")  # A connection of the child's own would reach nobody.
    async with app.running():
        assert await app.request(notices.act, "handler", timeout=PATIENCE) == "published"
        assert await app.request(notices.act, "name", timeout=PATIENCE) == "published"
        assert "needs a payload" in await app.request(notices.act, "no payload", timeout=PATIENCE)
        assert "no app of this process has its router" in await app.request(notices.act, "forgotten", timeout=PATIENCE)
        await eventually(lambda: notices.got == [1, 2])


@pytest.mark.sampled
async def test_a_test_app_gets_the_message(load, tmp_path):
    app, notices = load(f"sqlite:///{tmp_path}/real.db")
    async with TestApp(app) as tb:
        await tb.publish(notices.act, "name")
        await tb.publish(notices.act, "handler")
        await tb.settle(timeout=PATIENCE)
    assert notices.got == [2, 1]
    assert not (tmp_path / "real.db").exists()


@pytest.mark.sampled
async def test_another_app_finds_the_queue(load, tmp_path):
    app, notices = load(f"sqlite:///{tmp_path}/shop.db")
    async with app.running():
        assert await app.request(notices.act, "another app", timeout=PATIENCE) == "published"
        await eventually(lambda: notices.got == [4])
