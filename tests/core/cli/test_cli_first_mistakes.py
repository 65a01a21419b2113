"""What the commands answer to the mistakes of a first hour."""

import asyncio

import pytest
from typer.testing import CliRunner

from streamfw import App, subscriber
from streamfw.cli.commands import make_program
from tests.helpers import eventually


@pytest.fixture
def url(tmp_path):
    return f"sqlite:///{tmp_path}/queues.db"


@pytest.fixture
def run(url):
    async def run(*arguments):
        return await asyncio.to_thread(CliRunner().invoke, make_program(arguments[0]), [*arguments, "--broker", url])

    return run


@pytest.mark.slow
@pytest.mark.parametrize(
    "command", ["list", "show", "errors", "requeue --all", "purge --all --yes", "purge --all", "list --json"]
)
async def test_the_name_of_a_queue_leads_to_its_dead_letters(url, run, command):
    @subscriber("orders", attempts=1)
    async def ship(order: int) -> None:
        raise ValueError("no tea")

    async with App(ship, name="default", broker=url).running() as app:
        await app.publish("orders", 1)
        await eventually(lambda: app.snapshot().subscribers[0].counters["dead"])
    verb, *options = command.split()
    answer = await run("dlq", verb, "orders", *options)
    assert "the dead letters of orders are at orders.dead" in answer.stderr
    corrected = f"{verb} orders.dead --all" if "--all" in options else f"{verb} orders.dead"
    assert f"streamfw dlq {corrected} --broker {url}" in answer.stderr
    assert "orders.dead" not in answer.stdout
    assert "is empty" not in answer.stdout
    assert "Discard" not in answer.stdout
    assert "no tea" in (await run("dlq", "list", "orders.dead", "--json")).stdout
    await run("publish", "orders", "2")
    with_live_message = await run("dlq", verb, "orders", *options)
    assert with_live_message.output.count("are at orders.dead") == 1
    assert with_live_message.output.count("orders.dead") == 2, "the other one is in the proposed command"


@pytest.mark.parametrize(
    "content", ['{"id": 1}'.encode("utf-16"), '{"item": "thé"}'.encode("cp1252"), '{"id": 1}'.encode("utf-8-sig"), b""]
)
async def test_a_file_is_published_unchanged(url, run, tmp_path, content):
    received = []

    @subscriber("orders")
    async def ship(body: bytes) -> None:
        received.append(body)

    (tmp_path / "order.json").write_bytes(content)
    async with App(ship, name="default", broker=url).running():
        answer = await run("publish", "orders", f"@{tmp_path}/order.json")
        await eventually(lambda: received)
    assert received == [content]
    assert answer.exit_code == 0


async def test_a_file_with_another_content_type_gets_no_warning(url, run, tmp_path):
    (tmp_path / "logo.png").write_bytes(b"\x89PNG")
    answer = await run("publish", "orders", f"@{tmp_path}/logo.png", "--header", "content-type=image/png")
    assert (answer.exit_code, "dead letter" in answer.stderr) == (0, False)


def billing():
    @subscriber("orders")
    async def bill(order: int) -> None: ...

    return App(bill, name="shop")
