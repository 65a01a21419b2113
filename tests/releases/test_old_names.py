"""An old name does what it did, and its warning names the new form."""

import pytest

import streamfw
from streamfw import App, Publisher, subscriber
from streamfw.broker import Delivery, Subscription
from streamfw.memory import MemoryBroker
from streamfw.observe.health import health_of
from streamfw_kafka import Topic
from tests.helpers import eventually


def test_a_warning_points_at_the_import():
    with pytest.deprecated_call(match=r"streamfw\.errors\.BrokerError") as first:
        error = streamfw.BrokerError
    with pytest.deprecated_call(match=r"util\.cancellation\.ended") as second:
        from streamfw.ending import ended
    assert (error, ended) == (streamfw.errors.BrokerError, streamfw.brokerkit.ended)
    assert first[-1].filename == second[-1].filename == __file__


def test_the_old_module_does_not_hide_the_decorator():
    with pytest.deprecated_call():
        from streamfw.subscriber import Batch
    assert (Batch, streamfw.subscriber) == (streamfw.Batch, subscriber)


def test_overridden_methods_are_called():
    with pytest.deprecated_call(match="queue_of"):

        class Old(MemoryBroker):
            def place(self, subscription):
                return "old", super().place(subscription)

    with pytest.deprecated_call(match="origin_headers"):

        class Row(Delivery):
            def origin_place(self):
                return {"row": "1"}

    class Box:
        def place(self, group):
            return f"box of {group}"

    with pytest.deprecated_call():
        assert Old("memory://").queue_of(Subscription("a", "g", source=Box())) == ("old", "box of g")
    assert Row.origin_headers(None) == {"row": "1"}


def test_a_pump_that_does_not_know_its_room_always_has_some():
    class Old:
        solo = None

    assert Subscription("a", pump=Old()).pump.has_room_after(1000)
    assert Subscription("a", pump=Old()).pump.fetch_failure() is None


def test_positional_arguments_of_a_topic():
    with pytest.deprecated_call(match="retry_topic="):
        assert Topic("a", None, None, "earliest", "later", 5.0) == Topic("a", retry_topic="later", retry_after=5.0)
    assert Topic("a", None, None, "earliest", "end", True) == Topic("a", truncated="end", retry_topic=True)


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
async def test_members_of_the_app():
    got, looked = [], []

    class Doubling:
        def key(self, parameter, hint):
            return 21 if parameter.name == "extra" else None

        async def call(self, message, keys, handler):
            return await handler([key * 2 for key in keys])

    @subscriber("a")
    async def handle(body: int, extra: complex) -> None:
        got.append((body, extra))

    app, publisher = App(handle, broker="memory://"), Publisher("a")
    app.inject(Doubling())
    assert (app.built, app.pumps, app.inboxes) == (None, [], [])
    async with app.running():
        publisher.bind(outlet=app.built.publish_paths["default"])
        app.pumps[0].vouch(-1.0, look=lambda: looked.append(app.pumps[0].vouch(600.0, list)))
        await publisher.publish(1)
        await eventually(lambda: got == [(1, 42)])
        assert looked
        assert health_of(True, None, app.pumps).subscribers == app.health().subscribers
