"""``streamfw status``, ``dlq`` without a name, ``peek`` and ``forget``."""

import asyncio
import itertools
import json
from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from streamfw.administration.depths import Depth
from streamfw.administration.findings import finding_of
from streamfw.broker import Subscription
from streamfw.config.command_urls import commands_on
from streamfw.contracts.administration import LogStatus
from streamfw.errors import redact
from streamfw.memory.broker import MemoryBroker
from streamfw.message import Headers, Outgoing
from streamfw.observe.diagnosis import WITHHELD_REASON, Diagnosis, diagnose_group
from streamfw.outbox.outbox import queue_of
from streamfw.outbox.ownership import Origin, digest
from streamfw.outbox.routing import ADDRESS_GROUP, LEFT_SUFFIX, queue_of_address
from tests.core.kept_broker import KeptBroker, Run, kept_url, put, runner

COMMAND = commands_on(MemoryBroker())
_numbers = itertools.count()
_TARGET = queue_of_address(queue_of("default"), Origin("shop", "kafka://localhost:9092"))
_HELD = f"{_TARGET}.{digest('orders')}"


@pytest.fixture
def url(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    with kept_url(tmp_path, monkeypatch) as url:
        yield url


@pytest.fixture
def run() -> Run:
    return runner()


@pytest.fixture
def shop(url: str) -> str:
    """The URL of a broker with two messages for the group shop, one dead letter, and one at a misspelt name."""

    async def register() -> None:
        async with KeptBroker(url).connect() as connection:
            await (await connection.open(Subscription("orders", "shop"))).close()

    asyncio.run(register())
    origin = Headers({"streamfw-error": "no stock", "streamfw-origin": "orders", "streamfw-origin-group": "shop"})
    put(
        url,
        Outgoing(name="orders", body=b'{"id": 1}', message_id="1", key="k", headers=Headers({"tenant": b"\xff"})),
        Outgoing(name="orders", body=b"\xff", message_id="2"),
        Outgoing(name="orders.dead", body=b"{}", message_id="3", headers=origin),
        Outgoing(name="ordres", body=b"{}", message_id="4"),
    )
    return url


def test_status_shows_what_waits_and_for_whom(run: Run, shop: str) -> None:
    code, out, error = run("status", "--broker", shop)
    assert (code, error) == (0, "")
    rows = [line.split()[:4] for line in out.splitlines()]
    assert ["orders", "shop", "2", "0"] in rows
    assert ["orders.dead", "1", "0", "0"] in rows
    assert ["ordres", "(no", "group)", "1"] in rows
    assert "No group reads ordres. 1 message waiting" in out
    assert f"`streamfw purge ordres --broker {redact(shop)}` deletes" in out
    assert run("purge", "ordres", "--broker", shop, "--yes")[0] == 0
    assert "ordres" not in run("status", "--broker", shop)[1]


@pytest.mark.parametrize(
    ("name", "words"),
    [
        (_HELD, "The broker refuses"),
        (_HELD + LEFT_SUFFIX, "The relay's log names the reason"),
        (_TARGET, "wait for a relay"),
        (queue_of("default"), "wait for a relay"),
    ],
)
def test_status_does_not_advise_to_forget_outbox_messages(run: Run, url: str, name: str, words: str) -> None:
    put(url, Outgoing(name=name, body=b"{}", message_id="1"))
    code, out, _ = run("status", "--broker", url)
    assert code == 0
    assert words in " ".join(out.split())
    assert "forget" not in out and "purge" not in out
    assert "No group reads" not in out


@pytest.mark.parametrize(
    ("name", "group", "words"),
    [
        (_TARGET, ADDRESS_GROUP, "wait for a relay"),
        (queue_of("default"), ADDRESS_GROUP, "wait for a relay"),
        (queue_of("a"), "b", "stopped"),
    ],
)
def test_nobody_advises_to_forget_a_relay_that_is_long_gone(name: str, group: str, words: str) -> None:
    depth = Depth(name=name, group=group, waiting=2, consumers=0, unread=1e7, broker="", dead_letters=False)
    finding = finding_of(depth, diagnose_group(depth), COMMAND)
    assert finding is not None and words in finding.title
    assert "forget" not in finding.reason


def test_a_group_is_paused_only_if_all_its_processes_are() -> None:
    depth = Depth(name="orders", group="shop", waiting=2, consumers=1, broker="", dead_letters=False)
    paused, busy = Diagnosis("paused", "it takes no messages"), Diagnosis("busy", "all workers are busy")
    assert diagnose_group(depth, process_diagnoses=[paused, busy]) == busy
    assert diagnose_group(depth, process_diagnoses=[paused, paused]) == paused


@pytest.mark.parametrize(
    ("replica", "state", "ok"),
    [
        (Diagnosis("stopped", "not running", False, in_transition=True), "busy", True),
        (Diagnosis("away", "not reached since the start", False, in_transition=True), "busy", True),
        (Diagnosis("away", "no answer", False), "away", False),
    ],
)
def test_only_a_replica_in_trouble_changes_the_state_of_its_group(replica: Diagnosis, state: str, ok: bool) -> None:
    depth = Depth(name="orders", group="shop", waiting=2, consumers=1, broker="", dead_letters=False)
    found = diagnose_group(depth, process_diagnoses=[replica, Diagnosis("busy", "all workers are busy")])
    assert (found.state, found.ok) == (state, ok)
    assert ok or found.reason == "no answer; 1 of 2 processes can work"
    assert not diagnose_group(replace(depth, consumers=0), process_diagnoses=[replica]).ok


def test_a_message_that_kills_its_process_is_named() -> None:
    facts = {"waiting": 9, "in_work": 0, "oldest": 99, "crashes": 4, "crashed": "poison"}
    depth = Depth(name="orders", group="shop", broker="", dead_letters=False, **facts)
    finding = finding_of(depth, diagnose_group(depth), COMMAND)
    assert finding is not None and finding.title == "orders (shop) has a message that may kill its process"
    assert finding.reason.startswith("Message poison was running during 4 crashes")


def test_a_process_names_its_suspect() -> None:
    depth = Depth(name="orders", group="shop", waiting=9, oldest=99, consumers=1, broker="", dead_letters=False)
    alone = Diagnosis("working", "message poison may have killed its process", suspect=True)
    finding = finding_of(
        depth, diagnose_group(depth, process_diagnoses=[Diagnosis("busy", "all workers are busy"), alone]), COMMAND
    )
    assert finding is not None and finding.word == "crashes" and "poison" in finding.reason


@pytest.mark.parametrize(
    "log", [LogStatus(fault="no standby"), LogStatus(behind=9, unreplayed=9, obstacle="no standby")]
)
def test_a_process_does_not_hide_what_the_server_says_of_its_log(log) -> None:
    depth = Depth(name="orders", group="shop", consumers=1, log=log, broker="", dead_letters=False)
    found = diagnose_group(depth, process_diagnoses=[Diagnosis("away", "no answer", False)])
    assert found.reason.startswith("no answer; ") and found.reason.endswith("no standby")
    assert diagnose_group(depth).reason.count("no standby") == 1


@pytest.mark.parametrize(
    "of_processes", [[], [Diagnosis("idle", "no message")], [Diagnosis("blocked", WITHHELD_REASON)]]
)
def test_a_log_that_waits_for_a_standby_is_blocked_and_not_grave(of_processes) -> None:
    log = LogStatus(behind=9, obstacle="no standby")
    depth = Depth(name="orders", group="shop", consumers=1, log=log, broker="", dead_letters=False)
    finding = finding_of(depth, diagnose_group(depth, process_diagnoses=of_processes), COMMAND)
    assert finding is not None and (finding.word, finding.grave) == ("blocked", False)
    assert finding.reason.endswith("no standby.")


def test_status_for_programs(run: Run, shop: str) -> None:
    code, out, _ = run("status", "--broker", shop, "--json")
    assert code == 0
    facts = {row["name"]: (row["group"], row["waiting"], row["dead_letters"]) for row in json.loads(out)}
    assert facts == {"orders": ("shop", 2, False), "orders.dead": ("", 1, True), "ordres": ("", 1, False)}
    assert "hidden" not in out


def test_status_of_an_app_has_its_own_names(run: Run, shop: str, tmp_path: Path) -> None:
    name = f"looking{next(_numbers)}"
    (tmp_path / f"{name}.py").write_text(
        f"""
from streamfw import App, subscriber

@subscriber("orders")
async def ship(body: bytes) -> None: ...

app = App(ship, name="shop", broker={shop!r})
"""
    )
    code, out, _ = run("status", "--app", f"{name}:app", "--json")
    assert (code, [row["name"] for row in json.loads(out)]) == (0, ["orders", "orders.dead", "ordres"])
    run("publish", "invoices", "1", "--broker", shop)
    out = run("status", "--app", f"{name}:app")[1]
    assert "No group reads 2 other names. Messages wait at invoices, ordres." in out
    assert "(no group)" not in out
    assert "No group reads invoices" in run("status", "--broker", shop)[1]


def test_a_database_with_two_names_shows_an_unread_name_once(run: Run, url: str, tmp_path: Path) -> None:
    name, file = f"looking{next(_numbers)}", f"sqlite:///{tmp_path}/shop.db"
    (tmp_path / f"{name}.py").write_text(
        f"from streamfw import App\napp = App(brokers=dict(db={file!r}, default={file!r}), store='db')"
    )
    assert run("publish", "ordres", "1", "--broker", file)[0] == 0
    assert [row["name"] for row in json.loads(run("status", "--app", f"{name}:app", "--json")[1])] == ["ordres"]


def test_an_empty_broker(run: Run, url: str) -> None:
    assert run("status", "--broker", url) == (0, "There are no queues yet.\n", "")
    assert run("dlq", "--broker", url) == (0, "There are no dead letters.\n", "")


def test_dlq_without_a_name_shows_every_one(run: Run, shop: str) -> None:
    code, out, _ = run("dlq", "--broker", shop)
    assert code == 0
    assert "orders.dead" in out and "ordres" not in out
    assert f"streamfw dlq list orders.dead --broker {redact(shop)} shows them." in out
    assert [row["waiting"] for row in json.loads(run("dlq", "--broker", shop, "--json")[1])] == [1]


def test_letters_for_programs(run: Run, shop: str) -> None:
    for verb in ("list", "show"):
        (record,) = json.loads(run("dlq", verb, "orders.dead", "--broker", shop, "--json")[1])
        assert (record["id"], record["error"], record["origin"], record["group"]) == ("3", "no stock", "orders", "shop")


def test_peek_shows_messages_and_leaves_them(run: Run, shop: str) -> None:
    for _ in range(2):
        code, out, _ = run("peek", "orders", "--broker", shop)
        assert code == 0
        assert out.index('"id": 1') < out.index("b'\\xff'\n")
    first, second = json.loads(run("peek", "orders", "--broker", shop, "--json")[1])
    assert (first["id"], first["key"], first["body"]) == ("1", "k", '{"id": 1}')
    assert first["headers"] == [{"name": "tenant", "value_base64": "/w=="}]
    assert second["body_base64"] == "/w=="
    assert len(json.loads(run("peek", "orders", "--broker", shop, "--json", "--limit", "1")[1])) == 1


def test_peek_at_a_name_or_group_that_does_not_exist(run: Run, shop: str) -> None:
    code, _, error = run("peek", "order", "--broker", shop)
    assert code == 1
    assert error.startswith("error: there is no queue 'order': `streamfw status")
    code, _, error = run("peek", "orders", "--broker", shop, "--group", "bank")
    assert (code, error) == (1, "error: no group 'bank' reads 'orders'; its groups are shop\n")
    code, _, error = run("peek", "orders.dead", "--broker", shop, "--group", "bank")
    assert (code, error) == (1, "error: no group 'bank' reads 'orders.dead'; it has no group\n")


def test_forget_what_waits_at_a_misspelt_name(run: Run, shop: str) -> None:
    code, out, _ = run("forget", "ordres", "--broker", shop, stdin="n\n")
    assert code == 1
    assert "Delete the 1 message at ordres that wait for no group?" in out
    assert run("forget", "ordres", "--broker", shop, "--yes") == (0, "Forgotten; 1 message deleted.\n", "")
    assert "ordres" not in run("status", "--broker", shop)[1]


def test_forget_a_group(run: Run, shop: str) -> None:
    assert run("forget", "orders", "--broker", shop, "--yes") == (0, "Forgotten; 2 messages deleted.\n", "")
    code, _, error = run("forget", "orders.dead", "--broker", shop, "--yes")
    command = f"streamfw dlq purge orders.dead --all --broker {redact(shop)}"
    assert (code, error) == (1, f"error: dead letters wait at 'orders.dead': delete them with {command}\n")


def test_no_type_stands_beside_a_flag(run: Run) -> None:
    for command in (["status"], ["dlq", "purge"], ["run"], ["kafka", "seek"]):
        assert "<bool>" not in run(*command, "--help")[1]
