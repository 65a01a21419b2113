"""Outputs for a person: whole words at every width, and the user's subscribers before our relays."""

import asyncio
import random
import sys
from types import SimpleNamespace

import pytest

from streamfw import App, subscriber
from streamfw.administration.depths import Depth
from streamfw.cli.output import console, table
from streamfw.cli.status_tables import QueueReading, show_queues
from streamfw.observe.diagnosis import Diagnosis
from tests.core.kept_broker import runner
from tests.helpers import eventually


@pytest.mark.slow
@pytest.mark.parametrize("width", [40, 80, 120])
def test_no_table_breaks_a_word(width, monkeypatch, capsys):
    monkeypatch.setenv("COLUMNS", str(width))
    chance = random.Random(width)

    def text():
        return " ".join(chance.randbytes(chance.randint(1, 7)).hex() for _ in range(chance.randint(1, 3)))

    for _ in range(60):
        columns = chance.randint(1, 10)
        rows = [[text() for _ in range(columns)] for _ in range(3)]
        shown = table(*rows[0])
        for row in rows[1:]:
            shown.add_row(*row)
        console().print(shown)
        out = capsys.readouterr().out
        assert {word for row in rows for cell in row for word in cell.split()} <= set(out.split()), out


@pytest.mark.parametrize("name", ["orders", "payments.authorized"])
def test_status_fits_into_80_columns(name, monkeypatch, capsys):
    monkeypatch.setenv("COLUMNS", "80")
    numbers = {"waiting": 98_765, "delayed": 3, "in_work": 8, "oldest": 12.5, "consumers": 2}
    depth = Depth(name=name, group="shipping", broker="redis://", dead_letters=False, **numbers)
    show_queues([QueueReading(depth, Diagnosis("retrying", ""), [])])
    lines = capsys.readouterr().out.splitlines()

    def end_of(word):
        return next(line.index(word) + len(word) for line in lines if word in line.split())

    assert end_of("waiting") == end_of("98,765")
    assert end_of(name) <= max(map(len, lines)) <= 80


async def test_relays_do_not_count_as_subscribers(tmp_path, monkeypatch, caplog):
    caplog.set_level("INFO")
    monkeypatch.setenv("COLUMNS", "80")
    brokers = {"default": f"sqlite:///{tmp_path}/shop.db", "bank": f"sqlite:///{tmp_path}/bank.db"}

    @subscriber("orders", transactional=True)
    async def bill(order: int) -> None:
        await app.publish("bills", order, broker="bank")

    async with App(bill, name="billing", brokers=brokers, store="default").running() as app:
        await app.publish("orders", 1)
        await eventually(lambda: sum(one.counters["acked"] for one in app.snapshot().subscribers) == 2)
    assert "billing runs with 1 subscriber and the outbox's relay on" in caplog.text
    assert "billing has stopped. During the stop: 0 acknowledged" in caplog.text and "forwarded" not in caplog.text

    monkeypatch.setitem(sys.modules, "narrow_shop", SimpleNamespace(app=app))
    lines = (await asyncio.to_thread(runner(), "status", "--app", "narrow_shop:app"))[1].splitlines()
    assert lines[0] == f"Queues on {brokers['default']}"
    assert lines[4].split()[:2] == ["orders", "billing"]
    assert [line for line in lines if "outbox" in line.lower()] == [f"Outbox on {brokers['default']}: empty"]
