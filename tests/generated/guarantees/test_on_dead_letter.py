"""``on_dead_letter=`` runs once for each dead message of its group, and the letter is listed as without it."""

from typing import Annotated, Any

import pytest

from streamfw import App, DeadLetter, Header, Message, Reject, Router, UnitConnection
from streamfw.engine.runtime.handler_transaction import TransactionLayer
from streamfw.unit_of_work import after_commit
from tests.generated.combinations.ledger import Item
from tests.helpers import eventually

from .cell import CELLS, cells, refusal
from .forms import FORMS, LONG_SECONDS
from .shop import AT_ONCE

PUBLISHED = [name for name in CELLS if not name.startswith("postgres_wal")]
EACH_BROKER = (
    "memory-none sqlite_lease-key postgres_lease-none mysql_lease-none kafka_retry-none rabbit_quorum-key redis-none "
    "nats-none"
)


class Billing:
    """Fails every item but those that say "pass". Its transactions are in its broker, or else in a SQLite store."""

    def __init__(self, cell):
        self.cell = cell
        self.runs, self.refunds, self.calls = [], [], []
        self.path = cell.site.directory / "store.db"

    def app(self, group="billing", hook=True, **options):
        cell, form = self.cell, FORMS[self.cell.form]
        brokers, store = form.brokers(cell.site), form.app_store
        if not store and (form.server == "kafka" or refusal(cell.name, "transactions")):
            store = "own"
            brokers[store] = f"sqlite:///{self.path}?synchronous=normal&busy_timeout=120"
        router = Router()
        options = {"attempts": 2, "transactional": True, "on_dead_letter": self.refund if hook else None, **options}
        router.subscriber(
            form.source(cell.site, group, LONG_SECONDS),
            ordered_by="key" if cell.ordered else None,
            backoff=AT_ONCE,
            dead_letter=f"{cell.name_of_source}.dead",
            **options,
        )(self.bill if group == "billing" else self.mail)
        return App(router, name=f"{group}_{cell.site.name}", brokers=brokers, store=store, watchdog=None)

    async def bill(self, item: Item) -> None:
        self.runs.append(item)
        if item.act == "reject":
            raise Reject("no such card")
        if item.act != "pass":
            raise ValueError("no such card")

    async def mail(self, item: Item) -> None:
        if item.act == "pass":
            raise DeadLetter("no such address")

    async def refund(
        self, letter: Message, error: Annotated[str, Header("streamfw-error")], sql: Annotated[Any, UnitConnection]
    ) -> None:
        item = self.cell.item_of(letter.body)
        self.calls.append(item)
        assert "no such card" in error
        await after_commit(lambda: self.refunds.append(item))
        if item.act == "broke" or self.calls.count(item) == 1:
            raise ConnectionError("the bank is away")

    async def listed(self, *items):
        async def has_all():
            return (await self.cell.letters()).keys() >= set(items)

        await eventually(has_all)
        return await self.cell.letters()


@pytest.mark.slow
@pytest.mark.sampled
@cells(f"{EACH_BROKER} sqlite_own-none postgres_wal-none shared_log-key rabbit_stream-none")
async def test_the_handler_runs_once_and_each_letter_is_listed(cell):
    billing = Billing(cell)
    async with billing.app().running() as app:
        items = [cell.item(act, act) for act in ("pass", "fail", "reject", "broke")]
        _, failed, rejected, broke = await cell.publish(*items)
        letters = await billing.listed(failed, rejected, broke)
        assert len(await (await cell.dead_letters()).list()) == 3
        assert sorted(billing.refunds, key=items.index) == [failed, rejected]
        assert billing.calls.count(broke) == 5

        for item in (failed, broke):
            headers = letters[item].headers
            assert headers["streamfw-origin"] == app.build().subscribers[0].subscription.name
            assert headers["streamfw-origin-group"] == f"billing_{cell.site.name}"
            assert (headers["streamfw-origin-attempt"], headers["streamfw-error-type"]) == ("2", "ValueError")
            assert "in bill" in headers["streamfw-traceback"]
        error = letters[failed].headers["streamfw-error"]
        assert error == "ValueError: no such card"
        assert letters[broke].headers["streamfw-error"] == (
            f"on_dead_letter failed: ConnectionError: the bank is away. The message had failed: {error}"
        )


@pytest.mark.slow
@cells(f"{EACH_BROKER} sqlite_own-none", among=[name for name in PUBLISHED if "stream" not in name])
async def test_a_requeued_message_that_dies_again_is_listed_without_a_second_call(cell):
    billing = Billing(cell)
    async with billing.app().running():
        (item,) = await cell.publish(cell.item("a"))
        await billing.listed(item)
        assert await (await cell.dead_letters()).requeue() == 1
        await eventually(lambda: len(billing.runs) == 4)
        await billing.listed(item)
    assert billing.refunds == [item]


@pytest.mark.slow
@cells(EACH_BROKER, among=[name for name in PUBLISHED if not refusal(name, "groups")])
async def test_the_letter_of_another_group_is_left_alone(cell):
    billing = Billing(cell)
    async with billing.app().running(), billing.app("mail", hook=False).running():
        items = await cell.publish(cell.item("a", "pass"), cell.item("b"))
        await billing.listed(*items)
    assert set(billing.calls) == {items[1]}


@pytest.mark.slow
@pytest.mark.sampled
@cells(f"{EACH_BROKER} rabbit_classic-none")
async def test_a_deployed_subscriber_gains_and_loses_the_option(cell):
    billing, items = Billing(cell), cell.items(3)
    for item, hook in zip(items, (False, True, False), strict=True):
        async with billing.app(hook=hook).running():
            await cell.publish(item)
            await billing.listed(item)
    assert billing.refunds == [items[1]]
    assert (await cell.letters()).keys() == set(items)


@pytest.mark.slow
@pytest.mark.sampled
@cells(f"{EACH_BROKER} rabbit_classic-none postgres_rowlock-none postgres_wal-none shared_log-key rabbit_stream-none")
async def test_a_timeout_behind_the_commit_brings_no_refund(cell, monkeypatch):
    transact = TransactionLayer._run_in_transaction

    async def lose_the_answer(self, run, given):
        result = await transact(self, run, given)
        if not given.name.startswith("on-dead-letter."):
            raise TimeoutError("no such card")
        return result

    monkeypatch.setattr(TransactionLayer, "_run_in_transaction", lose_the_answer)
    billing = Billing(cell)
    async with billing.app(attempts=1).running() as app:
        committed, failed = await cell.publish(cell.item("a", "pass"), cell.item("a"))
        await billing.listed(failed)
        if not app.build().subscribers[0].transaction.settles:
            await billing.listed(committed)
    assert set(billing.calls) == {failed}
