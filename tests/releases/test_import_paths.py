"""Code that has only moved since 495befe can be imported from its old place, also if it is internal.

Of later releases, only the public names keep their paths. `test_programs` checks those.
"""

import ast
import importlib
import re
import subprocess
import sys

import pytest

from streamfw.deprecated.imports import _IN_MANUALS, _MODULES, _MOVED, homes_of

from .conftest import ROOT, only

# In one worker, each release is unpacked and compiled once.
pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::DeprecationWarning"),
    pytest.mark.usefixtures("parses_source"),
    pytest.mark.xdist_group("releases"),
]

# Internal names of 495befe that were renamed, and not moved. An unrelated definition elsewhere has the old name.
RENAMED = {
    "streamfw.cli.grouped": "all_of",
    "streamfw.functions": "Place place_of",
    "streamfw.memory.store": "Queue",
    "streamfw.scheduling.schedule": "MOST",
    "streamfw_kafka.admin.cluster": "Group",
    "streamfw_kafka.consume.finished": "MOST",
    "streamfw_kafka.consume.partition": "Maker",
    "streamfw_kafka.consume.retry_topic": "Waiting",
    "streamfw_kafka.consume.transactions": "Transactions",
    "streamfw_kafka.errors": "translated",
    "streamfw_kafka.protocol.log_reader": "Reader",
    "streamfw_kafka.publish.batches": "Batch Entry",
    "streamfw_kafka.publish.sender": "Sender",
    "streamfw_postgres.consume.host": "Host",
    "streamfw_postgres.consume.settling": "OutcomeWriter",
    "streamfw_postgres.consume.suspects": "IsolatedSuspects",
    "streamfw_postgres.embedded.server": "State",
    "streamfw_postgres.embedded.sharing": "Shared",
    "streamfw_postgres.embedded.steps": "POLL",
    "streamfw_postgres.errors": "translated",
    "streamfw_postgres.publish.encoding": "Item",
    "streamfw_postgres.wal.history": "History",
    "streamfw_postgres.wal.setup": "slot_mistakes",
    "streamfw_postgres.wal.shards": "filter_of",
    "streamfw_postgres.wal.values": "SESSION",
    "streamfw_rabbit.amqp.channel": "Answer",
    "streamfw_rabbit.errors": "translated",
    "streamfw_rabbit.stream.reader": "Reader Survey",
    "streamfw_rabbit.stream.resuming": "Verdict",
    "streamfw_rabbit.topology.declarations": "declare retries",
    "streamfw_rabbit.topology.retry_queues": "LONGEST",
}


def modules(root):
    """Return the names that each module defines, and those that it exports."""
    found = {}
    for path in root.glob("streamfw*/**/*.py"):
        defined, values, exported = set(), set(), None
        for node in ast.parse(path.read_bytes()).body:
            match node:
                case ast.Assign(targets=[ast.Name("__all__")]):
                    exported = set(ast.literal_eval(node.value))
                case ast.Assign(targets=[target]) | ast.AnnAssign(target):
                    values |= {one.id for one in ast.walk(target) if isinstance(one, ast.Name)}
                case ast.ClassDef(name) | ast.FunctionDef(name) | ast.AsyncFunctionDef(name) if name[0] != "_":
                    defined.add(name)
        module = ".".join(path.relative_to(root).with_suffix("").parts).removesuffix(".__init__")
        found[module] = (defined | values, defined if exported is None else exported)
    return found


def imports(module, name):
    try:
        return hasattr(importlib.import_module(module), name)
    except ModuleNotFoundError:
        return False


@only("495befe")
def test_moved_names_keep_their_paths(release):
    old, new = modules(release.packages), modules(ROOT)
    assert [module for module in new if homes_of(module)] == [], "an alias hides a module"
    names = [(module, name) for module, (_, exported) in old.items() if "._" not in module for name in exported]
    assert len(names) > 1000
    moved = {
        f"{module}.{name}": home
        for module, name in names
        if not imports(module, name) and name not in RENAMED.get(module, "").split()
        for home, (defined, _) in new.items()
        if name in defined and (name not in old[module][0] or home not in old or name not in old[home][0])
    }
    assert moved == {}, "add them to streamfw/deprecated/imports.py"


def test_each_alias_leads_to_a_module():
    for homes in (_MODULES | _MOVED).values():
        for home in homes.split():
            assert importlib.import_module(home).__file__


@only("2c68d70f")
@pytest.mark.filterwarnings("error")
def test_the_contracts_that_the_manual_named_import_without_a_warning(release):
    page = (release.packages.parent / "docs/writing-a-broker.md").read_text()
    table = page.partition("| contract | in `streamfw.` | gives |")[2].partition("\n\n")[0]
    named = [
        (f"streamfw.{module}", name)
        for names, module in re.findall(r"^\| (`.*?`) \| `(\S+)` \|", table, re.MULTILINE)
        for name in re.findall(r"\w+", names)
    ]
    assert len(named) > 15
    assert [(module, name) for module, name in named if not imports(module, name)] == []
    for module in _IN_MANUALS:
        exported = {}
        exec(f"from {module} import *", exported)
        assert len(exported) > 1


def test_the_paths_of_the_manual_work_in_every_form_of_import():
    code = """import streamfw.inbox, streamfw.outbox, streamfw_postgres
from streamfw import App
from streamfw.store import transactions
from streamfw.sqs import contracts
streamfw.limit.RateStore, streamfw.store.jobs.JobStore, streamfw.inbox.marks.MarkStore
streamfw.outbox.relay_registry.RelayStore
assert transactions is streamfw.contracts.store.transactions"""
    subprocess.run([sys.executable, "-W", "error", "-c", code], check=True)


UPGRADED_WHILE_RUNNING = """
import asyncio, sys
from streamfw import App, subscriber
from {runtime}.offload import processes
from doubling import double

async def main():
    async with App(subscriber("numbers", run_in="process", attempts=1)(double), broker="memory://").running() as app:
        print(await app.request("numbers", 21, int, timeout=100))

sys.path[:] = [entry for entry in sys.path if not entry.endswith("packages") or "site-" in entry or "dist-" in entry]
asyncio.run(main())
"""


@only("2c68d70f", "372bb896")  # only the first has other module names
def test_a_running_release_can_start_children_after_an_upgrade(release):
    """The parent has the release's modules. Its children find today's, because the release has left its path."""
    handler = "import streamfw\ndef double(number: int) -> int:\n    assert streamfw.__version__\n    return 2 * number"
    (release.folder / "doubling.py").write_text(handler)
    runtime = "streamfw.runtime" if release.name == "2c68d70f" else "streamfw.engine.runtime"
    assert release.then("-c", UPGRADED_WHILE_RUNNING.format(runtime=runtime)) == "42\n"


def test_the_names_that_a_running_worker_of_django_tasks_sends_to_a_new_child():
    """The parent pickles them by their module, and may be of an earlier release."""
    source = (ROOT / "streamfw/integrations/django/tasks/children.py").read_text()
    assert {"_prepare", "_call"} <= {node.name for node in ast.parse(source).body if isinstance(node, ast.FunctionDef)}
