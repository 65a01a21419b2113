"""A handler that is added after the build runs, or is refused."""

import pytest

from streamfw import App, Drop, Router, Switch
from streamfw.errors import BuildError
from tests.helpers import eventually

WAYS = ["app", "router", "included", "switch"]


def app_and_mark(way):
    """Return an app, and a function that adds a handler of "orders" to it."""
    router = Router()
    switch = Switch("orders", by="type", otherwise=Drop)

    @switch.case("other")
    async def other() -> None: ...

    def include(handler):
        inner = Router()
        inner.subscriber("orders")(handler)
        router.include(inner)

    app = App(switch if way == "switch" else router, broker="memory://")
    marks = {
        "app": app.subscriber("orders"),
        "router": router.subscriber("orders"),
        "included": include,
        "switch": switch.case("paid"),
    }
    return app, marks[way]


@pytest.mark.parametrize("way", WAYS)
async def test_it_is_refused_while_the_app_runs(way):
    async def ship() -> None: ...

    app, mark = app_and_mark(way)
    async with app.running():
        with pytest.raises(BuildError, match="added to an app that runs already"):
            mark(ship)


@pytest.mark.parametrize("when", ["built", "publishing"])
@pytest.mark.parametrize("way", WAYS)
async def test_otherwise_it_runs_from_the_next_start(way, when):
    handled = []

    async def ship(order: dict) -> None:
        handled.append(order)

    app, mark = app_and_mark(way)
    if when == "built":
        app.build()
        mark(ship)
    else:
        async with app.running(subscribe=False):
            mark(ship)
    async with app.running():
        await app.publish("orders", {"type": "paid"})
        await eventually(lambda: handled)
