"""Outcomes of deliveries."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from streamfw.broker import Broker, Capabilities, Delivery, Settlement
from streamfw.brokerkit.own_tables.letters import ROW, ROW_OF
from streamfw.contracts.administration import Administration
from streamfw.engine.assembly.calls.wrappers import dead_letter_of
from streamfw.errors import BrokerRefused, SettleError, Unsupported
from streamfw.message import ERROR, ERROR_TYPE, LETTER_TO, ORIGIN, ORIGIN_ATTEMPT, ORIGIN_GROUP, Headers
from streamfw.outcome import ACK, RELEASE, Ack, DeadLetter, Drop, Outcome, Retry

from ._kit import ConformanceKit, Member, bodies, errors_of, ids, needs, numbered, outgoing


class SettlementConformance(ConformanceKit):
    @asynccontextmanager
    async def _one_taken(self, broker: Broker, name: str, **options: Any) -> AsyncIterator[tuple[Member, list[str]]]:
        """A member whose messages the test settles. Afterwards, asserts that nothing came back."""
        async with self.member(broker, name, **options) as member:
            yield member, await member.send(name, *numbered(3), key="one")
            await member.expect_nothing(self.quiet)
        async with self.member(self.another(broker), name) as successor:
            await successor.expect_nothing(self.quiet)

    @pytest.mark.parametrize("outcome", [ACK, Ack(), Drop()], ids=["ACK", "Ack()", "Drop()"])
    async def test_what_ended_does_not_come_back(self, broker: Broker, name: str, outcome: Outcome) -> None:
        async with self._one_taken(broker, name) as (member, _):
            assert await member.settle(await member.take(3), outcome) == []

    async def test_settling_in_any_order(self, broker: Broker, name: str) -> None:
        async with self._one_taken(broker, name) as (member, _):
            first, second, third = await member.take(3)
            await member.acknowledge([third])
            await member.acknowledge([second, first])

    async def test_settlements_around_a_message_do_not_end_it(
        self, broker: Broker, name: str, capabilities: Capabilities
    ) -> None:
        """A broker may settle many messages with one position or tag, which must not include a slow one."""
        async with self.member(broker, name) as member:
            await member.send(name, *numbered(8), key="one")
            taken = await member.take(8)
            for places in ((0, 2, 4), (5, 6, 7)):
                await member.acknowledge(taken[place] for place in places)
                await member.flush()
        async with self.member(self.another(broker), name) as successor:
            again: list[Delivery] = []
            while not {b"1", b"3"} <= set(bodies(again)):
                again += await successor.take(1)
                await successor.acknowledge(again[-1:])
            assert bodies(again)[0] == b"1"
            assert len(again) == 2 or capabilities.settlement == "positional"

    async def test_settling_twice_changes_nothing(self, broker: Broker, name: str) -> None:
        async with self._one_taken(broker, name) as (member, _):
            taken = await member.take(3)
            await member.acknowledge(taken)
            for error in await member.settle(taken):
                assert isinstance(error, SettleError)
                assert error.delivery in taken
                assert error.delivery.message_id in str(error)

    async def test_settling_nothing(self, broker: Broker, name: str) -> None:
        async with self._one_taken(broker, name) as (member, _):
            assert await member.settle([]) == []
            await member.acknowledge(await member.take(3))

    async def test_an_outcome_not_declared_is_refused(
        self, broker: Broker, name: str, capabilities: Capabilities
    ) -> None:
        """`Unsupported` is raised and nothing is settled. The runtime never does this, so it is a mistake that must be
        visible."""
        absent: list[Outcome] = []
        absent += [] if capabilities.retry else [Retry(0.0)]
        absent += [] if capabilities.release else [RELEASE]
        absent += [] if capabilities.dead_letter else [DeadLetter("no")]
        needs(absent, "undeclared outcome")
        async with self._one_taken(broker, name) as (member, _):
            first, *rest = await member.take(3)
            for outcome in absent:
                with pytest.raises(Unsupported):
                    await member.source.settle([Settlement(first, ACK), Settlement(rest[0], outcome)])
            await member.acknowledge([first, *rest])

    async def test_a_retry_comes_back_and_counts(self, broker: Broker, name: str, capabilities: Capabilities) -> None:
        needs(capabilities.retry, "retries of its own")
        async with self._one_taken(broker, name) as (member, sent):
            taken = await member.take(3)
            for attempt in (1, 2, 3):
                assert ids(taken) == sent, "at once and together: they keep their order"
                assert [delivery.attempt for delivery in taken] == [attempt] * 3
                assert bodies(taken) == numbered(3)
                assert await member.settle(taken, Retry(0.0)) == []
                taken = await member.take(3)
            assert [delivery.attempt for delivery in taken] == [4] * 3
            await member.acknowledge(taken)

    async def test_a_retry_that_is_not_counted_keeps_the_earlier_count(
        self, broker: Broker, name: str, capabilities: Capabilities
    ) -> None:
        needs(capabilities.retry, "retries of its own")
        async with self.member(broker, name) as member:
            await member.send(name, b"x")
            taken = await member.take(1)
            for counted in (True, True, False):
                assert await member.settle(taken, Retry(0.0, counted=counted)) == []
                taken = await member.take(1)
            assert taken[0].attempt == 3
            await member.acknowledge(taken)

    async def test_the_pause_of_a_retry(self, broker: Broker, name: str, capabilities: Capabilities) -> None:
        if not capabilities.retry or capabilities.delay is None:
            pytest.skip("the broker has no pauses of its own")
        async with self._one_taken(broker, name) as (member, sent):
            taken = await member.take(3)
            before = time.monotonic()
            assert await member.settle(taken[:1], Retry(0.7)) == []
            after = time.monotonic()
            again = await member.take(1)
            assert time.monotonic() - before >= 0.7, "never early"
            assert time.monotonic() - after <= 0.7 + capabilities.delay + self.grace, "nor much too late"
            assert (ids(again), again[0].attempt) == (sent[:1], 2)
            taken[:1] = again
            await member.acknowledge(taken)

    async def test_a_release_comes_back_uncounted(self, broker: Broker, name: str, capabilities: Capabilities) -> None:
        needs(capabilities.release, "release of single messages")
        async with self._one_taken(broker, name) as (member, sent):
            taken = await member.take(3)
            await member.acknowledge(taken[:1])
            assert await member.settle(taken[1:], RELEASE) == []
            taken = await member.take(2)
            assert ids(taken) == sent[1:]
            assert [delivery.attempt for delivery in taken] == [1, 1]
            await member.acknowledge(taken)

    async def test_outcomes_mixed_in_one_group(self, broker: Broker, name: str, capabilities: Capabilities) -> None:
        async with self._one_taken(broker, name) as (member, sent):
            acked, odd, dropped = await member.take(3)
            outcome = Retry(0.0) if capabilities.retry else RELEASE if capabilities.release else ACK
            group = [Settlement(acked, ACK), Settlement(odd, outcome), Settlement(dropped, Drop())]
            assert list(await member.source.settle(group)) == []
            if outcome is not ACK:
                again = await member.take(1)
                assert ids(again) == sent[1:2]
                await member.acknowledge(again)

    async def test_attempts_after_a_cut_and_in_another_process(
        self, broker: Broker, name: str, capabilities: Capabilities
    ) -> None:
        """The next receiver sees durable attempts. Other counts belong to one process."""
        durable = capabilities.attempts == "durable"
        async with self.member(broker, name) as member:
            await member.send(name, b"x")
            for attempt in (1, 2):
                (delivery,) = await member.take(1)
                assert delivery.attempt == attempt or not durable
                if capabilities.retry:
                    assert await member.settle([delivery], Retry(0.0)) == []
                    await member.flush()
                    await self.interrupt(broker)
                else:
                    break
        async with self.member(self.another(broker), name) as successor:
            (delivery,) = await successor.take(1)
            assert delivery.attempt == (3 if capabilities.retry else 1) if durable else delivery.attempt >= 1
            await successor.acknowledge([delivery])

    async def test_a_retry_in_the_process_counts_once(
        self, broker: Broker, name: str, capabilities: Capabilities
    ) -> None:
        """A broker need not store a noted attempt. If it does, it must not add the attempts that it had counted."""
        async with self.member(broker, name) as member:
            await member.send(name, b"x")
            (delivery,) = await member.take(1)
            if capabilities.retry:
                assert await member.settle([delivery], Retry(0.0)) == []
                (delivery,) = await member.take(1)
            least = delivery.attempt if capabilities.attempts == "durable" else 1
            noted = delivery.attempt + 1
            delivery.attempt = noted
            member.source.note_attempt(delivery)
        async with self.member(self.another(broker), name) as successor:
            (delivery,) = await successor.take(1)
            assert least <= delivery.attempt <= noted
            await successor.acknowledge([delivery])

    async def test_a_dead_letter_tells_its_origin(self, broker: Broker, name: str, capabilities: Capabilities) -> None:
        if not capabilities.dead_letter:
            # The runtime publishes them, which the tests with an app check. Their queue must exist when a source is
            # open.
            async with self.member(broker, name, dead_letter=f"{name}.dead") as member:
                await member.send(f"{name}.dead", b"kept")
            async with self.member(broker, f"{name}.dead") as dead:
                taken = await dead.take(1)
                assert bodies(taken) == [b"kept"]
                await dead.acknowledge(taken)
            pytest.skip("the broker has no dead letters of its own")
        async with self.member(broker, name, "shop", dead_letter=f"{name}.dead") as member:
            original = outgoing(name, b"\xff\x00raw", key="k", headers=Headers([("a", b"\xfe"), ("b", b"2")]))
            assert errors_of(await member.connection.publish([original])) == []
            taken = await member.take(1)
            outcome = DeadLetter("ValueError: no such item")
            outcome.error_type = "ValueError"
            assert await member.settle(taken, outcome) == []
            await member.expect_nothing(self.quiet)
        async with self.member(broker, f"{name}.dead") as dead:
            (letter,) = await dead.take(1)
            assert (letter.body, letter.key, letter.message_id) == (original.body, "k", original.message_id)
            assert letter.attempt == 1
            told = {header: value for header, value in letter.headers.pairs if header not in (ROW, ROW_OF)}
            assert told.pop(LETTER_TO, None) in (None, letter.name.encode())  # a broker need not write it
            assert told == dict(original.headers.pairs) | {
                ERROR: b"ValueError: no such item",
                ERROR_TYPE: b"ValueError",
                ORIGIN: name.encode(),
                ORIGIN_GROUP: b"shop",
                ORIGIN_ATTEMPT: b"1",
            }
            await dead.acknowledge([letter])

    async def test_a_dead_letter_without_a_place_is_discarded(
        self, broker: Broker, name: str, capabilities: Capabilities
    ) -> None:
        async with self.member(broker, name, dead_letter=None) as member:
            await member.send(name, b"x")
            taken = await member.take(1)
            outcome = DeadLetter("nobody wants it") if capabilities.dead_letter else Drop()
            assert await member.settle(taken, outcome) == []
            await member.expect_nothing(self.quiet)

    async def test_dead_letters_are_listed_requeued_and_purged(
        self, broker: Broker, name: str, capabilities: Capabilities
    ) -> None:
        dead = f"{name}.dead"
        async with (
            self.member(broker, name, "failed", dead_letter=dead) as failed,
            self.member(broker, name, "other", dead_letter=dead) as other,
        ):
            sent = await failed.send(name, *numbered(4), key="one", headers=Headers({"tenant": "acme"}))
            await other.acknowledge(await other.take(4))
            taken = await failed.take(4)
            if capabilities.dead_letter:
                assert await failed.settle(taken, DeadLetter("broken")) == []
            else:  # as the runtime does
                buried = [dead_letter_of(delivery, DeadLetter("broken"), dead, "failed") for delivery in taken]
                assert errors_of(await failed.connection.publish(buried)) == []
                await failed.acknowledge(taken)
            await failed.flush()
            try:
                letters = await Administration.of(failed.connection).dead_letters(dead)
            except Unsupported:
                assert not capabilities.dead_letter, "who moves them can show them"
                pytest.skip("the broker cannot list dead letters")
            listed = await letters.list()
            assert [message.message_id for message in listed] == sent
            assert [message.body for message in listed] == numbered(4)
            assert {message.headers[ERROR] for message in listed} == {"broken"}
            assert len(await letters.list(2)) == 2
            try:
                assert await letters.requeue(sent[:1]) == 1
            except BrokerRefused:  # the other group would get it too
                assert not capabilities.dead_letter, "who moves them knows the way back"
                assert (await letters.purge(), list(await letters.list())) == (4, [])
                return
            assert await letters.requeue(["no such message"]) == 0
            assert await letters.purge(sent[1:2]) == 1
            assert await letters.requeue() == 2
            assert (await letters.requeue(), await letters.purge(), list(await letters.list())) == (0, 0, [])
            back = await failed.take(3)
            assert sorted(ids(back)) == sorted([sent[0], *sent[2:]])
            assert [delivery.attempt for delivery in back] == [1, 1, 1], "their attempts begin anew"
            assert {delivery.headers.pairs for delivery in back} == {(("tenant", b"acme"),)}
            await failed.acknowledge(back)
            await other.expect_nothing(self.quiet)

    async def test_dead_letters_of_one_message_id_are_put_back_one_by_one(
        self, broker: Broker, name: str, capabilities: Capabilities
    ) -> None:
        """Publishers may use an id twice. These are two messages."""
        dead = f"{name}.dead"
        async with self.member(broker, name, dead_letter=dead) as member:
            same = [outgoing(name, body, message_id="twice") for body in (b"1", b"1", b"2")]
            assert errors_of(await member.connection.publish(same)) == []
            taken = await member.take(3)
            if capabilities.dead_letter:
                assert await member.settle(taken, DeadLetter("broken")) == []
            else:
                buried = [dead_letter_of(delivery, DeadLetter("broken"), dead, "default") for delivery in taken]
                assert errors_of(await member.connection.publish(buried)) == []
                await member.acknowledge(taken)
            await member.flush()
            try:
                letters = await Administration.of(member.connection).dead_letters(dead)
                assert await letters.requeue() == 3
            except (Unsupported, BrokerRefused):
                assert not capabilities.dead_letter, "who moves them knows the way back"
                pytest.skip("the broker cannot requeue dead letters")
            back = await member.take(3)
            assert sorted(bodies(back)) == [b"1", b"1", b"2"]
            await member.acknowledge(back)

    async def test_transactions_where_there_are_any(
        self, broker: Broker, name: str, capabilities: Capabilities
    ) -> None:
        options = {"transactional": capabilities.transactions, "workers": 3}  # with row locks, so many can be claimed
        async with self._one_taken(broker, name, **options) as (member, _):
            taken = await member.take(3)
            if not capabilities.transactions:
                with pytest.raises(Unsupported):
                    async with member.source.transaction(taken[:1]):
                        pytest.fail("a broker without transactions must not enter one")
                await member.acknowledge(taken)
                pytest.skip("the broker has no transactions")
            async with member.source.transaction(taken[:1]) as unit:
                await unit.finish(ACK)
            async with member.source.transaction(taken[1:]):
                pass  # left without `finish`: rolled back, and still claimed
            await member.acknowledge(taken[1:])
