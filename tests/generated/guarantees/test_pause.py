"""`streamfw pause` stops all processes of a group, also later ones, until `streamfw resume`."""

import asyncio
import json
import sys
from types import SimpleNamespace

import pytest

from streamfw.administration import pausing
from tests.core.kept_broker import runner
from tests.generated.combinations.ledger import MAIN_GROUP

from .cell import CELLS, cells, plan_of
from .forms import FORMS
from .service import Service

_KEPT = [name for name in CELLS if name.startswith(("sqlite", "postgres", "mysql", "shared_log", "stored"))]
_REFUSED = ["memory-none", "redis-none", "nats-none", "rabbit_quorum-none", "kafka_plain-none"]


@pytest.fixture
def command(cell, monkeypatch):
    """Run a command for the app of the main group."""
    module = SimpleNamespace()
    monkeypatch.setitem(sys.modules, "paused_shop", module)
    monkeypatch.setattr(pausing, "PAUSE_POLL_SECONDS", 0.0)  # only in this process, so the command does not wait

    async def run(*words):
        module.app = Service(plan_of(cell.name, cell.site), None).app
        return await asyncio.to_thread(runner(), *words, "--app", "paused_shop:app")

    return run


@pytest.mark.slow
@cells("sqlite_own-key postgres_lease-key postgres_wal-none mysql_lease-none stored_redis-none", among=_KEPT)
async def test_a_pause_holds_in_all_processes_until_it_is_resumed(cell, command):
    has_groups = "own" not in cell.form
    groups = (MAIN_GROUP, "other") if has_groups else (MAIN_GROUP,)
    first = await cell.start(groups=groups[::-1])  # a member reports the state of its last subscriber
    await cell.until_handled(await cell.publish(*cell.items(3)))

    code, said, warned = await command("pause", cell.name_of_source)
    assert (code, f"for {MAIN_GROUP}_{cell.site.name} on" in said, "earlier releases" in warned) == (0, True, False)
    await cell.until_state("paused", "takes no messages")
    items = await cell.publish(*cell.items(6, "later{}"))
    await cell.start()
    if has_groups:
        await cell.until_handled(items, "other")
    await cell.stop(first)
    await cell.until("the later member is paused", lambda: cell.is_in("paused", "takes no messages"))
    assert not any(map(cell.begins, items))
    shown = json.loads((await command("status", "--json"))[1])
    assert {one["group"] for one in shown if one["state"] == "paused"} == {f"{MAIN_GROUP}_{cell.site.name}"}

    code, said, _ = await command("resume", cell.name_of_source)
    assert (code, said.startswith("Resumed: ")) == (0, True)
    await cell.until_handled(items)
    assert all(cell.attempts(item) == [1] for item in items)
    assert (await command("resume", cell.name_of_source))[1].startswith("Not paused: ")


@cells("redis-none", among=_REFUSED)
async def test_without_a_store_the_command_names_the_other_way(cell, command):
    assert FORMS[cell.form].app_store is None
    code, said, error = await command("pause", cell.name_of_source)
    assert (code, said) == (1, "")
    assert "`store`" in error and "/subscribers/HANDLER/pause" in error
