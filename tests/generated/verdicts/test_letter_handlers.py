"""``on_dead_letter=`` changes nothing that the model predicts.

It is called once for each message with a letter, unless that message has committed.
"""

import asyncio
import secrets
from collections import Counter
from contextlib import suppress
from operator import attrgetter

import pytest

from streamfw import Message, Router
from streamfw.message import Headers, Outgoing

from . import running, test_verdicts
from .model import Model
from .programs import generate
from .service import Given, Service, number_of
from .test_verdicts import LOCAL, ROUNDS, SERVERS

pytestmark = pytest.mark.cases("slow", where="postgres")
place = test_verdicts.place
_SEEDS_PER_CASE = 6


class Refunding(Service):
    """The model knows only the first subscriber, so the program's own middleware lets letters pass."""

    def __init__(self, *arguments, **options):
        self.refunds = []
        for name in ("watches", "fails", "repeats", "swallows", "forgets", "acknowledges", "filters", "unpacks"):
            setattr(self, name, _not_for_letters(getattr(self, name)))
        super().__init__(*arguments, **options)

    def router(self, middleware):
        outer = Router(on_dead_letter=self.refund)
        outer.include(super().router(middleware))
        return outer

    async def refund(self, letter: Message) -> None:
        self.refunds.append(number_of(letter))
        letter.body = b"replaced"
        with suppress(AttributeError):  # the key of a Kafka record is read-only
            letter.key = "replaced"

    def has_passed_all_on(self):
        counts = {(one.name, dict(one.labels).get("name")): one.value for one in self.app.metrics()}
        passed = counts.get(("streamfw_messages_acknowledged_total", f"on-dead-letter.{self.name}.{self.name}"), 0)
        return passed == counts["streamfw_messages_dead_lettered_total", self.name]


def _not_for_letters(layer):
    async def unless_letter(given: Given, call_next):
        if given.name.startswith("on-dead-letter."):
            return await call_next(given)
        return await layer(given, call_next)

    return unless_letter


@pytest.mark.cases("repetition", where=["mysql", "rabbit", "nats"])  # the next test has these
@pytest.mark.slow
@pytest.mark.parametrize(("turn", "where"), list(enumerate((LOCAL + SERVERS) * ROUNDS)))
async def test_generated_programs(place, turn, monkeypatch):
    work_off, services = running._work_off, []

    async def work_off_letters_too(service):
        services.append(service)
        await work_off(service)
        await running.eventually(service.has_passed_all_on)

    monkeypatch.setattr(running, "Service", Refunding)
    monkeypatch.setattr(running, "_work_off", work_off_letters_too)
    programs = [program for program in map(generate, range(turn * 50, turn * 50 + 50)) if program.dead_letters]
    for program in programs[:_SEEDS_PER_CASE]:
        model = await running.check(program, place)
        service = services[-1]
        has_inbox = "inbox" in program.layers or (program.transaction and place.broker)
        same = attrgetter("identity" if has_inbox else "number")  # with an inbox, a copy is the same message
        refunded = Counter(same(service.orders[number]) for number in service.refunds)
        allowed = {same(order) for order in model.refundable}
        # A later copy that commits races with the refund.
        required = {same(order) for order in model.refundable if not model.has_committed(order)}
        assert Counter(required) <= refunded <= Counter(allowed), program
    assert any(service.refunds for service in services)


@pytest.mark.cases("repetition", where=["kafka", "redis"])  # the test above has these
@pytest.mark.slow
@pytest.mark.parametrize(("turn", "where"), list(enumerate((LOCAL + SERVERS) * ROUNDS)))
async def test_a_committed_message_has_no_refund(place, turn, monkeypatch):
    """After each program, a copy of each message with a committed row expires."""
    work_off = running._work_off
    copies = []

    async def work_off_copies_too(service):
        await work_off(service)
        await running.eventually(service.has_passed_all_on)
        service.refunds.clear()
        rows = await asyncio.to_thread(place.database.sql, "select token from sale")
        orders = {service.orders[int(token.partition(".")[0])] for (token,) in rows}
        goal = running._count(service, "dead_lettered") + len(orders)
        for order in orders:
            headers = {"number": str(order.number), "state": "copy", "streamfw-due": "1", "streamfw-expires": "1"}
            copy = Outgoing(
                name=service.name, body=b"{}", message_id=f"{service.name}-{order.identity}", headers=Headers(headers)
            )
            assert not any(await service.app.connection().publish([copy]))
        await running.eventually(lambda: running._count(service, "dead_lettered") == goal)
        await running.eventually(service.has_passed_all_on)
        copies.extend(orders)

    def marks_its_commits(program):
        has_store = "store" in place.brokers(program)
        return Model(program, has_store).marks_in_transaction and (has_store or "inbox" in program.layers)

    monkeypatch.setattr(running, "Service", Refunding)
    monkeypatch.setattr(running, "_work_off", work_off_copies_too)
    programs = filter(marks_its_commits, map(generate, range(turn * 200, turn * 200 + 200)))
    for program in [program for program in programs if program.dead_letters][:3]:
        async with running.finished(program, place, f"v{secrets.token_hex(5)}") as service:
            assert service.refunds == [], program
    assert copies
