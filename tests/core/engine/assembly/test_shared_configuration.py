"""A sender or a command reads the configuration file of a service, whose handlers it does not have."""

import pytest

from streamfw import App
from streamfw_postgres.capture import capture


@pytest.fixture(autouse=True, params=["[subscribers.ship]\nworkers = 8", 'only = ["ship"]'])
def configuration(request, tmp_path, monkeypatch):
    (tmp_path / "streamfw.toml").write_text(request.param)
    monkeypatch.chdir(tmp_path)


def test_a_sender_ignores_the_names():
    assert App().build().subscribers == []


def test_a_sender_keeps_its_relays():
    built = App(brokers={"default": "kafka://127.0.0.1:1", "db": "sqlite:///shop.db"}, store="db").build()
    assert {one.internal for one in built.subscribers} == {True}


def test_a_capture_ignores_the_names_but_keeps_its_own_section(monkeypatch):
    monkeypatch.setenv("STREAMFW_SUBSCRIBERS__CAPTURE_ORDERS__ATTEMPTS", "7")
    [one] = capture("postgres://127.0.0.1:1/shop", "memory://", tables=["orders"]).build().subscribers
    assert one.declaration.attempts == 7


def test_an_app_with_handlers_refuses_an_unknown_name():
    app = App()

    @app.subscriber("orders")
    async def bill(order: dict) -> None: ...

    with pytest.raises(ExceptionGroup, match="no handler has"):
        app.build()
