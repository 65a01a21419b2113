"""Delayed and unique messages are found under each address that their broker has had."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from streamfw.broker import Connection, UnitOfWork
from streamfw.contracts.store.addresses import StoredAddresses, UsedAddress
from streamfw.contracts.store.relays import RelayStore
from streamfw.errors import BrokerClosed, BrokerRefused, Rejected, Unavailable
from streamfw.message import STAMP_HEADER, Placed, Unique
from streamfw.outbox import Outbox
from streamfw.outbox.addresses import BrokerAddresses
from streamfw.outbox.outbox import is_waiting_row, restore_message, row_of, slot_options
from streamfw.outbox.outbox_unit import OutboxUnit
from streamfw.outbox.ownership import Origin, digest
from streamfw.outbox.waiting_messages import WaitingMessages, without_prefix
from streamfw.unit_of_work import CURRENT_UNIT
from tests.virtual_time import in_virtual_time

from .rig import AWAY, COMMON, outgoing

A, B, C, AB, AC = (f"kafka://{hosts}" for hosts in ("a", "b", "c", "a,b", "a,c"))


class Database(Connection, RelayStore): ...


class Shop:
    """An app with the address `target`. Its store knows the `former` and the `running` addresses."""

    def __init__(self, target=A, aliases=(), former=(), running=()):
        self.table = Mock(StoredAddresses)
        self.table.used.return_value = [UsedAddress("web", one, one in running) for one in (*former, *running)]
        self.table.latest_key.return_value = None
        self.store = Mock(Database)
        self.store.relays().addresses.return_value = self.table
        origin = Origin("shop", target)
        self.addresses = BrokerAddresses(COMMON, origin, aliases, lambda: self.store)
        self.waiting = WaitingMessages("db", "default", origin, self.addresses, False, "t".__eq__)

    def address_of_key(self):
        return self.addresses.address_for_key(self.store, lambda address: ("queue", address))


@pytest.mark.parametrize(
    ("options", "known", "for_new_keys"),
    [
        ({"target": AB, "aliases": ["old", C]}, [AB, C, A, B], AB),
        ({"former": [AB, B], "running": [C]}, [A, AB, B], A),
        ({"former": [AB], "running": [AC, A]}, [A, AB, AC], AC),
        ({"aliases": ["web"], "running": ["", C]}, [A, C], A),
        ({"target": "", "aliases": ["web"], "running": [C]}, [""], ""),
    ],
)
async def test_a_key_stays_with_its_address_and_a_new_one_gets_the_oldest_running(options, known, for_new_keys):
    shop = Shop(**options)
    assert (await shop.address_of_key(), shop.addresses.known) == (for_new_keys, known)
    for place, address in enumerate(known):
        shop.table.latest_key.return_value = place
        assert await shop.address_of_key() == address


@in_virtual_time
async def test_an_app_with_one_address_only_reads_the_table_every_three_seconds():
    shop = Shop()
    for pause, reads in (0, 1), (2, 1), (2, 2):
        await asyncio.sleep(pause)
        await shop.addresses.register(shop.store)
        await shop.address_of_key()
        assert [name for name, *_ in shop.table.method_calls] == ["used"] * reads


@in_virtual_time
async def test_the_table_is_read_in_all_but_the_transaction_of_a_test():
    shop = Shop()
    CURRENT_UNIT.set(own := Mock(UnitOfWork))
    for through, reads in (None, 1), (shop.store, 2), (own, 3), (Mock(UnitOfWork), 3):
        await shop.addresses.refresh(through, force=True)
        assert shop.table.used.call_count == reads


async def test_a_list_of_servers_is_noted_until_that_is_committed():
    shop = Shop(AB)
    for used in [], [], [UsedAddress("shop", AB, False)], []:
        shop.table.used.return_value = used
        await shop.addresses.register(shop.store)
    assert [call.args for call in shop.table.note.mock_calls] == [(COMMON, "shop", AB)] * 2


@pytest.mark.parametrize(
    ("target", "method", "notes", "warnings"),
    [(A, "used", 0, 0), (AB, "used", 0, 1), (AB, "note", 1, 1), (AB, "latest_key", 2, 1)],
)
async def test_a_missing_right_warns_once_if_there_are_several_addresses(target, method, notes, warnings, caplog):
    shop = Shop(target)
    getattr(shop.table, method).side_effect = BrokerRefused("no right")
    for _ in range(2):
        await shop.addresses.register(shop.store)
        assert await shop.address_of_key() == target
    assert (shop.table.note.call_count, caplog.text.count("no right")) == (notes, warnings)


@pytest.mark.parametrize("how", ["keep", "replace"])
async def test_answers_name_the_messages_and_not_their_rows(how):
    prefix = digest(f"{A} a") + ":"

    async def publish(rows):
        for row, message in zip(rows, messages, strict=True):
            assert (row.delay, row.unique) == (5, Unique(prefix + "key", how, 9))
            assert without_prefix(row.message_id) == without_prefix(message.message_id) == message.message_id
            sent = restore_message(row)
            assert (sent.message_id, sent.delay, sent.unique) == (message.message_id, 0, Unique("key", how))
            assert STAMP_HEADER in sent.headers
        rows[1].unique.placed = Placed("replaced", prefix + "new")
        rows[1].unique.replaced = (prefix + "old",)
        return [Rejected("no"), None, Rejected("no")]

    shop = Shop()
    shop.store.publish = publish
    messages = [outgoing(f"ak{number}", delay=5, unique=Unique("key", how, 9)) for number in range(3)]
    answers = await OutboxUnit(Outbox(), shop.store, "default", waiting=shop.waiting, stamped=True).publish(messages)
    assert [one and (one.name, one.message_id) for one in answers] == [("a", "ak0"), None, ("a", "ak2")]
    assert (messages[1].unique.placed, messages[1].unique.replaced) == (Placed("replaced", "new"), ("old",))


async def test_only_an_outage_of_the_store_is_an_answer():
    shop = Shop(AB)
    shop.table.used.side_effect = [AWAY, BrokerClosed("closed")]
    (answer,) = await shop.waiting.publish(shop.store, [outgoing("ak1", delay=1)])
    assert (type(answer), answer.name, answer.message_id) == (Unavailable, "a", "ak1")
    with pytest.raises(BrokerClosed):
        await shop.waiting.publish(shop.store, [outgoing("ak1", delay=1)])


@pytest.mark.parametrize(
    ("by", "answers"),
    [
        ("message_id", [True]),
        ("message_id", [False, True]),
        ("unique_key", [True, False]),
        ("unique_key", [False, False, True]),
        ("unique_key", [False, False, False, True]),
        ("message_id", [False] * 4),
    ],
)
async def test_a_change_tries_known_addresses_then_new_ones_then_the_name(by, answers):
    shop = Shop(aliases=[B])
    await shop.addresses.refresh()
    shop.table.used.return_value = [UsedAddress("web", AC, True)]
    change = AsyncMock(side_effect=answers)
    assert await shop.waiting.change_row(change, "a", **{"message_id": None, "unique_key": None, by: "x"}) == any(
        answers
    )
    places = [*((COMMON, digest(f"{address} a") + ":x") for address in (A, B, AC)), ("a", "x")]
    assert [(call.args[0], call.kwargs[by]) for call in change.mock_calls] == places[: len(answers)]


def test_which_messages_wait():
    takes = Shop().waiting.takes
    unique = outgoing("ak1", unique=Unique("key"))
    assert all(map(takes, [unique, outgoing("ak1", delay=1)]))
    assert not any(map(takes, [outgoing("ak1"), outgoing("tk1", delay=1)]))
    row = row_of(unique, "default", waiting=True)
    assert is_waiting_row(row)
    assert not is_waiting_row(row_of(outgoing("ak1", delay=1), "default"))
    assert not is_waiting_row(outgoing("ak1", headers=row.headers))
    with pytest.raises(Rejected, match="message ak1 to 'a'"):
        row_of(unique, "default")


@pytest.mark.parametrize("options", [{}, {"slot": "s", "failover": True, "max_retained": 0}])
def test_a_slot_gets_the_options_that_are_set(options):
    assert slot_options(Outbox(**options)) == options
