"""A back end offers a contract by implementing it."""

import re
import sys
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace

import pytest

from streamfw import App
from streamfw.administration import Administration
from streamfw.broker import Broker, Connection, Subscription
from streamfw.cli import status
from streamfw.cli.brokers import Place
from streamfw.cli.output import CommandError
from streamfw.contracts.limits import RateStore
from streamfw.contracts.optional import HasParts
from streamfw.contracts.store.marks import MarkStore
from streamfw.contracts.store.schedules import ScheduleStore
from streamfw.errors import Unsupported


class Plain(Connection):
    open = publish = check = None


class PlainBroker(Broker):
    def new_connection(self):
        return (self.connection_type or Plain)()


class WithMarks(MarkStore):
    def marks(self):
        return "marks"


@pytest.mark.parametrize("bases", [(Plain, WithMarks), (WithMarks, Plain)])
def test_implementing_is_offering(bases):
    broker = PlainBroker("plain://")
    assert not broker.offers(MarkStore)
    broker.connection_type = type("Both", bases, {})
    assert broker.offers(MarkStore)
    assert not broker.offers(ScheduleStore)
    assert MarkStore.of(broker.new_connection()).marks() == "marks"


class WithPart(HasParts, Plain):
    _part_names = {MarkStore: "inbox"}
    inbox = WithMarks()


class Wrapper:
    def __init__(self, connection):
        self._connection = connection

    def __getattr__(self, name):
        return getattr(self._connection, name)


def test_a_part_offers_its_contract_for_the_connection():
    broker = PlainBroker("plain://")
    broker.connection_type = type("Derived", (WithPart,), {})
    connection = broker.new_connection()
    assert broker.offers(MarkStore) and isinstance(connection, MarkStore)
    assert MarkStore.of(connection) is MarkStore.if_offered(connection) is WithPart.inbox
    assert MarkStore.of(Wrapper(connection)) is WithPart.inbox
    assert not broker.offers(ScheduleStore) and ScheduleStore.if_offered(connection) is None
    with pytest.raises(Unsupported, match="Derived does not implement"):
        ScheduleStore.of(connection)


def test_only_of_accepts_an_object_that_just_has_the_methods():
    wrapper = Wrapper(WithMarks())
    assert MarkStore.of(wrapper) is wrapper
    assert MarkStore.if_offered(wrapper) is None


@pytest.mark.parametrize("bases", [(Plain, MarkStore), (MarkStore, Plain)])
def test_a_missing_method_is_named(bases):
    with pytest.raises(TypeError, match=r"abstract method '?marks"):
        type("Half", bases, {})()


def test_a_missing_contract_is_refused():
    with pytest.raises(Unsupported, match=r"Plain does not implement streamfw\.contracts\.limits\.RateStore"):
        RateStore.of(Plain())
    with pytest.raises(Unsupported, match="Plain cannot tell what waits"):
        Administration.of(Plain())


def test_the_manual_names_every_contract():
    root = Path(__file__).parents[3]
    source = "".join(path.read_text() for path in root.glob("streamfw/**/*.py"))
    page = (root / "docs/reference/api-extensions.md").read_text()
    assert [name for name in re.findall(r"class (\w+)\(Contract\)", source) if f"`{name}`" not in page] == []


def test_each_contract_is_defined_where_the_manual_says():
    page = (Path(__file__).parents[3] / "docs/reference/api-extensions.md").read_text()
    section = page.partition("| contract | in `streamfw.` | gives |")[2].partition("Some features need more")[0]
    in_table = re.findall(r"^\| (`.*?`) \| `(\S+)` \|", section, re.MULTILINE)
    in_text = re.findall(r"`(\w+)`\s\(`(\S+)`\)", section)
    homes = {name: f"streamfw.{path}" for names, path in in_table + in_text for name in re.findall(r"\w+", names)}
    assert len(homes) > 25
    defined = {name: getattr(import_module(home), name).__module__ for name, home in homes.items()}
    exported_from = {"streamfw.administration": "administration", "streamfw.broker": "preflight"}
    for name, home in homes.items():
        assert defined[name] == (f"streamfw.contracts.{exported_from[home]}" if home in exported_from else home)


def test_status_names_a_broker_without_administration(monkeypatch):
    place = Place(PlainBroker("plain://"), [Subscription("orders")])
    monkeypatch.setattr(status, "places_of", lambda url, app: [place])
    monkeypatch.setitem(sys.modules, "shop", SimpleNamespace(app=App(name="shop", broker="memory://")))
    with pytest.raises(CommandError, match=r"Plain cannot tell what waits$"):
        status.raise_all(status.depths_with_brokers("plain://", None)[1])
    for subscriptions in ([Subscription("orders")], []):
        place.subscriptions = subscriptions
        with pytest.raises(CommandError, match=r"^plain://: Plain cannot tell what waits$"):
            status.raise_all(status.depths_with_brokers(None, "shop:app")[1])
