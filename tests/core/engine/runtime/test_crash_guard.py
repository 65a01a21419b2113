"""Crashes are counted outside a lock, and only after an unclean end. The conformance kit kills real workers.

Here, a crash is the state of the store at the moment of a handler, with all its sessions ended.
"""

import asyncio

import pytest

from streamfw import App, Backoff, Message, subscriber
from streamfw.contracts.store.crashes import CrashStore, StoredCrashRecord
from streamfw.engine.runtime import crash_guard
from streamfw.memory.broker import MemoryBroker, MemoryConnection
from streamfw.message import ERROR_TYPE
from tests.helpers import eventually


class Service:
    """Runs one process after another. Each gets all `numbers` again, as from a transaction that was not confirmed."""

    def __init__(self, numbers: range, killer: int | None = None, **options) -> None:
        self.numbers = numbers
        self.killer = killer
        self.options = options
        self.records: dict[str, StoredCrashRecord] = {}
        self.written: list[str] = []
        self.letters: dict[str, str] = {}
        self.crashes = 0

    def broker(self) -> MemoryBroker:
        service = self

        class Connection(MemoryConnection, CrashStore):
            async def exchange_crash_records(self, scope, changes):
                await asyncio.sleep(0)
                for name, record in changes.items():
                    service.records.pop(name, None)
                    if record is not None:
                        service.records[name] = StoredCrashRecord(name, *record, 0.0, True)
                        service.written.append(name)
                return [record for name, record in service.records.items() if name not in changes]

        class Broker(MemoryBroker):
            def new_connection(self):
                return Connection(self, self._store)

        return Broker()

    async def run(self) -> bool:
        """Run one process, and return whether it has crashed."""
        at_crash = []
        handled = set()

        @subscriber("numbers", backoff=Backoff(first=0.001, max=0.001), **self.options)
        async def take(number: int) -> None:
            if number == self.killer and not at_crash:
                at_crash.append(dict(self.records))
            await asyncio.sleep(0)
            handled.add(number)

        @subscriber("numbers.dead", group="audit", dead_letter=None)
        async def audit(message: Message) -> None:
            self.letters[message.message_id] = message.headers[ERROR_TYPE]

        app = App(take, audit, broker=self.broker())
        async with app.running():
            await app.pause(take)
            for number in self.numbers:
                await app.publish("numbers", number, message_id=str(number))
            await app.resume(take)
            await eventually(lambda: at_crash or len(handled) + len(self.letters) == len(self.numbers))
        if at_crash:
            self.crashes += 1
            self.records = {name: record._replace(is_connected=False) for name, record in at_crash[0].items()}
        return bool(at_crash)

    async def run_to_the_end(self) -> None:
        while await self.run():
            assert self.crashes < 20


async def test_without_a_crash_only_the_run_is_stored() -> None:
    service = Service(range(50))
    service.records["run:replica"] = StoredCrashRecord("run:replica", 0, 0, 1.0, True)
    await service.run()
    assert {name[:4] for name in service.written} == {"run:"}
    assert list(service.records) == ["run:replica"]


async def test_behind_a_pooler_the_age_of_a_run_shows_its_end() -> None:
    service = Service(range(5))
    service.records["run:dead"] = StoredCrashRecord("run:dead", 0, 0, 21.0, True)
    await service.run()
    assert len({name for name in service.written if not name.startswith("run:")}) == 5
    assert list(service.records) == ["run:dead"]


@pytest.mark.slow
@pytest.mark.parametrize(("options", "crashes"), [({"attempts": 2, "workers": 4}, 4), ({}, 13)])
async def test_only_the_poison_message_ends_however_often_the_others_are_repeated(options, crashes: int) -> None:
    service = Service(range(8), killer=5, **options)
    await service.run_to_the_end()
    assert (service.letters, service.crashes) == ({"5": "ProcessDied"}, crashes)


async def test_the_care_ends_however_many_crashes_there_were(monkeypatch) -> None:
    monkeypatch.setattr(crash_guard, "CAREFUL_FETCHES", 4)
    service = Service(range(30), killer=0, attempts=2)
    await service.run_to_the_end()
    assert (list(service.letters), service.records) == (["0"], {})
    assert len({name for name in service.written if not name.startswith("run:")}) == 4


async def test_a_poison_message_beyond_the_careful_fetches_is_reached(monkeypatch) -> None:
    monkeypatch.setattr(crash_guard, "CAREFUL_FETCHES", 2)
    service = Service(range(12), killer=10, attempts=1)
    await service.run_to_the_end()
    assert (service.letters, service.crashes) == ({"10": "ProcessDied"}, 5)
