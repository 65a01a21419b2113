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
    ("body", "is_broken"),
    [
        ("{'id': 1}", True),
        ("{id: 1}", True),
        ("'{id: 1}'", True),
        ('{"paid": True}', True),
        ('{"id": 1}', False),
        ("plain text", False),
        ("item=tea", True),
        ("dGVhcw==", False),
    ],
)
async def test_a_body_that_is_nearly_json_is_published_with_a_warning(run, body, is_broken):
    answer = await run("publish", "orders", body)
    assert answer.exit_code == 0
    assert ("with double quotes" in answer.stderr) == is_broken


@pytest.mark.parametrize(
    ("content", "named"),
    [
        ('{"id": 1}\r\n'.encode("utf-16"), "not UTF-8"),
        ("[1]".encode("utf-16-le"), "JSON is UTF-8"),
        ('{"id": 1}'.encode("utf-32"), "not UTF-8"),
        ('{"item": "thé"}'.encode("cp1252"), "not UTF-8"),
        (b"plain text", "JSON is UTF-8"),
        (b"", "JSON is UTF-8"),
        ('{"item": "thé"}'.encode(), None),
        ('{"id": 1}'.encode("utf-8-sig"), None),
    ],
)
async def test_a_file_that_is_no_json_in_utf8_is_published_unchanged_with_a_warning(url, run, tmp_path, content, named):
    received = []

    @subscriber("orders")
    async def ship(body: bytes) -> None:
        received.append(body)

    (tmp_path / "order.json").write_bytes(content)
    async with App(ship, name="default", broker=url).running():
        answer = await run("publish", "orders", f"@{tmp_path}/order.json")
        await eventually(lambda: received)
    assert received == [content]
    warning = " ".join(answer.stderr.split())
    assert warning.count("dead letter") == (named is not None)
    assert (named or "") in warning


async def test_a_file_with_another_content_type_gets_no_warning(url, run, tmp_path):
    (tmp_path / "logo.png").write_bytes(b"\x89PNG")
    answer = await run("publish", "orders", f"@{tmp_path}/logo.png", "--header", "content-type=image/png")
    assert (answer.exit_code, "dead letter" in answer.stderr) == (0, False)


def billing():
    @subscriber("orders")
    async def bill(order: int) -> None: ...

    return App(bill, name="shop")
