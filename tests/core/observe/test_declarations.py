"""A broker states its own facts, and nothing vouches for a broker that states none."""

import ast
import re
import sys
from importlib import import_module
from importlib.metadata import EntryPoint
from pathlib import Path
from types import ModuleType, SimpleNamespace

import pytest
from typer.testing import CliRunner

from streamfw import App, Message, Shared, subscriber
from streamfw.administration.differences import USUAL_BEHAVIOUR, differences
from streamfw.administration.left_behind import names_at_risk, queues_at_former_names
from streamfw.broker import PROMISES, Broker, Capabilities, Connection, Exemption, Source, Subscription
from streamfw.cli.commands import make_program
from streamfw.config import brokers as config
from streamfw.contracts.administration import QueueStatus
from streamfw.memory import MemoryBroker
from streamfw.observe.promises import exceptions_of, has_declared, standing_of, title_of
from streamfw.testing import TestApp

ROOT = Path(__file__).parents[3]
ORDERS = Subscription("orders")
USUAL_LINE = "hold as usual"
FOR_EVER = "a message that kills its process is delivered again for ever"


class Silent(Broker):
    """Declares nothing, and counts attempts per process."""

    def new_connection(self) -> Connection:
        return MemoryBroker().new_connection()


class Declaring(Silent):
    def exemptions_of(self, subscription):
        return [Exemption(("groups", "new group"), "a new group reads everything")]


class Misspelling(Silent):
    def exemptions_of(self, subscription):
        return [Exemption(("grups",), "there is one queue")]


@subscriber("orders", attempts=2)
async def ship(message: Message) -> None: ...


def told(broker: Broker) -> dict[str, str]:
    app = App(ship, name="shop", broker=broker)
    app.build()
    return dict(app.snapshot().subscribers[0].guarantees)


@pytest.fixture
def run(monkeypatch, tmp_path):
    """Run a command on `declared_shop:app`, with the schemes of this module's brokers."""
    known = config.schemes()
    kinds = {"sqlitecloud": Silent, "declaring": Declaring, "misspelling": Misspelling}
    ours = {name: EntryPoint(name, f"{__name__}:{kind.__name__}", "streamfw.brokers") for name, kind in kinds.items()}
    monkeypatch.setattr(config, "schemes", lambda: {**known, **ours})
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COLUMNS", "250")
    monkeypatch.setattr(ship, "__module__", "declared_shop")  # `check` parses the whole package of a handler

    def run(command, *arguments, **options):
        module = ModuleType("declared_shop")
        module.app = App(ship, name="shop", **options)
        monkeypatch.setitem(sys.modules, "declared_shop", module)
        result = CliRunner().invoke(make_program(command), [command, *arguments], catch_exceptions=False)
        return result.stdout + result.stderr

    return run


@pytest.mark.parametrize("scheme", ["sqlitecloud", "redis+cluster", "postgres", "kafka", "amqp", "memory", "other"])
def test_a_url_promises_nothing(scheme):
    words = told(Silent(f"{scheme}://host"))
    assert words["guarantees"] == "unknown: Silent does not declare its exceptions (Broker.exemptions_of)"
    known = {promise for promise in PROMISES if words[promise] != "unknown"}
    assert known == {"crash counts", "poison message", "many killers", "requests"}
    assert FOR_EVER in words["poison message"]


def test_the_name_of_a_class_promises_nothing():
    for name in ("Stream", "LogSource", "QueueTable", "RabbitQueue", "Shared"):
        subscription = Subscription("orders", source=type(name, (), {"single_active": True})())
        assert exceptions_of(Silent("other://"), subscription) == exceptions_of(Silent("other://"), ORDERS)


def test_a_declaration_is_joined_with_the_capabilities():
    words = told(Declaring("other://"))
    assert "guarantees" not in words
    assert (words["groups"], words["delivery"]) == ("exception: a new group reads everything", PROMISES["delivery"])
    assert FOR_EVER in words["poison message"]


@pytest.mark.parametrize(
    ("promises", "reason", "error"),
    [
        (("stored pause",), "why", "there is no promise 'stored pause'; choose among 'delivery', "),
        ("groups", "why", "a tuple of promises is needed, such as ('groups',)"),
        ((), "why", "name at least one promise"),
        (("groups",), " ", "give a reason"),
    ],
)
def test_a_wrong_exemption_is_refused(promises, reason, error):
    with pytest.raises(ValueError, match=re.escape(error)):
        Exemption(promises, reason)


@pytest.mark.parametrize("answer", [["groups"], {"groups": "why"}, Exemption(("groups",), "why"), True])
def test_a_wrong_answer_is_no_declaration(answer):
    broker = Silent("other://")
    broker.exemptions_of = lambda subscription: answer
    with pytest.raises(TypeError, match=r"return a list of streamfw\.broker\.Exemption"):
        exceptions_of(broker, ORDERS)
    assert told(broker)["delivery"] == "unknown"


def test_a_subclass_with_other_connections_declares_again():
    class Renamed(MemoryBroker): ...

    class Rewritten(MemoryBroker):
        def new_connection(self):
            return super().new_connection()

    class Confirmed(Rewritten):
        def exemptions_of(self, subscription):
            return super().exemptions_of(subscription)

    assert told(Renamed()) == told(Confirmed()) == told(MemoryBroker())
    assert "Rewritten replaces the connections of MemoryBroker" in told(Rewritten())["guarantees"]
    assert "messages are in memory" in told(Rewritten())["delivery"]
    assert has_declared(Rewritten(), ORDERS), "the conformance kit holds it to what it has inherited"


def test_a_shared_reader_is_as_unknown_as_its_log_or_its_store():
    def standing(log: Broker, store: Broker):
        source = Shared(SimpleNamespace(name="orders"), store="db").within({"db": store}, lambda name: None)
        return standing_of(log, Subscription("orders", source=source))

    silent, declaring = Silent("log://"), Declaring("log://")
    assert standing(declaring, declaring).unknown is None
    assert standing(silent, declaring).unknown.startswith("Silent does not declare")
    assert standing(declaring, silent).unknown.startswith("the group's state is in the store 'db', and Silent")
    assert "last error" in standing(silent, silent).exceptions
    assert "new group" not in standing(silent, silent).exceptions


async def test_a_test_app_has_the_guarantees_of_memory():
    app = App(ship, name="shop", broker=Silent("other://"))
    async with TestApp(app):
        words = dict(app.snapshot().subscribers[0].guarantees)
    assert "guarantees" not in words
    assert "messages are in memory" in words["delivery"]


def test_only_a_declared_history_hides_what_is_left_behind():
    assert names_at_risk(Silent("kafka://host"), [ORDERS]) == {"orders"}
    assert names_at_risk(Declaring("other://"), [ORDERS]) == set()


def test_only_the_broker_knows_the_other_names_of_a_subscription():
    queues, broker = [QueueStatus(name="orders.default.retry", group="default")], Silent("kafka://host")
    assert queues_at_former_names(broker, queues, {"default"}, [ORDERS]) == queues
    broker.reads_name = lambda subscription, name: name.startswith(subscription.name)
    assert queues_at_former_names(broker, queues, {"default"}, [ORDERS]) == []


def test_the_usual_behaviour_holds_only_for_a_broker_that_says_so():
    broker = Declaring("redis://host")
    assert differences(broker, ORDERS) == {}
    broker.differences_of = lambda subscription: {"names": "short"}
    assert differences(broker, ORDERS).items() >= {"names": "short", "setup": USUAL_BEHAVIOUR["setup"]}.items()


def test_the_usual_behaviour_leaves_out_the_contracts_that_a_broker_lacks():
    broker = Declaring("redis://host")
    broker.differences_of = lambda subscription: {}
    found = differences(broker, ORDERS)
    assert (found["waiting retries"], found["dlq requeue"]) == ("cannot be started early", "is not available")


# -- commands


@pytest.mark.parametrize("flags", [(), ("--all",)])
def test_check_says_that_guarantees_are_unknown(run, flags):
    text = run("check", "declared_shop:app", *flags, broker="sqlitecloud://user:s3cret@host")
    assert "The guarantees of sqlitecloud://user@host are unknown: Silent does not declare its exceptions" in text
    assert FOR_EVER in text
    assert [words for words in (USUAL_LINE, "s3cret", *PROMISES.values()) if words in text] == []


def test_check_shows_a_declaration(run):
    text = run("check", "declared_shop:app", broker="declaring://host")
    assert "exception: a new group reads everything" in text
    assert USUAL_LINE in text
    assert "unknown" not in text


def test_check_shows_the_error_of_a_declaration(run):
    text = run("check", "declared_shop:app", broker="misspelling://host")
    assert "there is no promise 'grups'" in text
    assert USUAL_LINE not in text


def test_check_does_not_vouch_for_a_further_broker(run):
    text = run("check", "declared_shop:app", brokers={"default": "declaring://host", "db": "sqlitecloud://host"})
    assert "The guarantees of sqlitecloud://host are unknown" in text
    assert USUAL_LINE not in text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("here", "there"),
    [
        ("declaring://a", "sqlitecloud://b"),
        ("sqlitecloud://a", "sqlitecloud://b"),
        ("sqlitecloud://a", "declaring://b"),
    ],
)
def test_a_move_says_that_guarantees_are_unknown(run, here, there):
    text = run("check", "declared_shop:app", "--broker", there, broker=here)
    (row,) = [line for line in text.splitlines() if line.strip().startswith("guarantees ")]
    assert row.count("unknown: Silent does not declare") == f"{here}{there}".count("sqlitecloud")
    assert [words for words in ("Nothing would change", "gets only new messages", USUAL_LINE) if words in text] == []


@pytest.mark.parametrize("arguments", [("--app", "declared_shop:app"), ("--broker", "sqlitecloud://host", "--json")])
def test_status_says_that_guarantees_are_unknown(run, arguments):
    text = run("status", *arguments, broker="sqlitecloud://host")
    assert "warning: The guarantees of sqlitecloud://host are unknown" in text
    assert "are unknown" not in run("status", "--app", "declared_shop:app", broker="declaring://host")


# -- the source and the manual


# The parts of the core that must spell a scheme or a class of a back end. None of them decides a guarantee.
SPELLERS = (
    # Other programs and standards have their own names for the servers.
    *("asyncapi/", "observe/otel.py", "integrations/", "orm/", "private/", "unit_of_work/conflicts.py"),
    *("contracts/store/sql.py", "unit_of_work/statement_code.py", "unit_of_work/connection_locks.py", "testing/"),
    # Advice on what to install, import or write.
    *("config/brokers.py", "config/command_urls.py", "cli/commands.py"),
    "engine/assembly/parameters/driver_types.py",
    # URLs with a path, which is resolved before any back end is imported.
    "config/relative_paths.py",
    # The list of our own packages.
    "engine/assembly/own_classes.py",
    # What earlier releases have offered or stored.
    *("engine/assembly/enum_names.py", "engine/assembly/checks/stored_enum_names.py"),
)


@pytest.mark.slow
def test_the_core_knows_no_back_end_by_its_scheme_or_its_classes():
    """Sentences may give examples. A text that is only such a name is there to be compared with something."""
    names = re.compile(
        r"(kafka|amqps?|rediss?|valkeys?|sentinel|postgres(ql)?|mysql|mariadb|sqlite|nats)([+:,].*)?"
        r"|Wal|LogSource|Log|Topic|Stream|Channel|RabbitQueue|retry_topic|single_active|\.retry"
    )
    found = []
    for path in (ROOT / "streamfw").rglob("*.py"):
        name = path.relative_to(ROOT / "streamfw").as_posix()
        if name.startswith(SPELLERS):
            continue
        tree = ast.parse(path.read_text())
        texts = [node.value for node in ast.walk(tree) if isinstance(node, ast.Constant)]
        found += [(name, text) for text in texts if names.fullmatch(str(text))]
    assert found == []


def test_the_manual_has_every_exception_that_a_package_declares():
    pages = [path.read_text() for path in (ROOT / "docs").rglob("*.md")]
    tables = "".join(page.partition("<!-- exceptions -->")[2] for page in pages)
    modules = [f"{path.parent.name}.exemptions" for path in ROOT.glob("streamfw_*/exemptions.py")]
    modules += ["streamfw.memory.broker", "streamfw.brokerkit.own_tables.guarantees"]
    declared = {one for name in modules for one in vars(import_module(name)).values() if isinstance(one, Exemption)}
    assert len(declared) > 20
    assert [one for one in declared if one.reason not in tables] == []


def test_the_api_page_has_the_whole_contract():
    page = (ROOT / "docs/reference/api-extensions.md").read_text()
    classes = {
        one.name: one
        for one in ast.parse((ROOT / "streamfw/contracts/broker.py").read_text()).body
        if isinstance(one, ast.ClassDef)
    }
    for kind in (Broker, Connection, Source):
        entry = re.search(rf"^- \*\*streamfw\.broker\.{kind.__name__}\*\*.*\n((?:    - .*\n)*)", page, re.M)
        body = classes[kind.__name__].body
        methods = {one.name for one in body if isinstance(one, ast.FunctionDef | ast.AsyncFunctionDef)}
        assert set(re.findall(r"- \*\*(\w+)", entry[1])) == {name for name in methods if not name.startswith("_")}
        attributes = [one.target.id for one in body if isinstance(one, ast.AnnAssign)]
        assert [name for name in attributes if f"| `{kind.__name__}.{name}` |" not in page] == []
    fields = set(Capabilities.__struct_fields__)
    rows = [f"| `{name}` |" for name in fields] + [
        f"| `{subject}` | {words} |" for subject, words in USUAL_BEHAVIOUR.items()
    ]
    rows += [f"| {title_of(key)} | `{key}` |" for key in PROMISES if title_of(key) != key]
    assert [row for row in rows if row not in page] == []


def test_the_guide_begins_with_the_abstract_methods():
    table = (ROOT / "docs/project/writing-a-broker.md").read_text().split("\n## ")[1]
    abstract = [name for kind in (Broker, Connection, Source) for name in kind.__abstractmethods__]
    assert sorted(re.findall(r"\| `(\w+)\(", table)) == sorted(abstract)
    assert len(abstract) == 9
