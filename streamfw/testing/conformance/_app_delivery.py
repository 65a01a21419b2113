"""Handlers in an app: distribution, order, and draining."""

from __future__ import annotations

import asyncio
import contextlib
import time

import pytest

from streamfw.app import App
from streamfw.broker import Broker, Capabilities, Order
from streamfw.errors import BuildError, NotRunning, PartialFailure, Rejected
from streamfw.message import Message
from streamfw.vocabulary.declaration import Batch, subscriber

from ._app_kit import AT_ONCE, AppKit
from ._kit import needs

Handled = list[tuple[str | None, int]]


class AppDeliveryConformance(AppKit):
    async def test_a_handler_gets_what_the_app_published(self, broker: Broker, name: str) -> None:
        seen: list[Message] = []

        @subscriber(name)
        async def handle(message: Message, body: dict[str, int]) -> None:
            assert body == {"id": 1}
            seen.append(message)

        app = self.app(broker, handle)
        async with app.running():
            published = await app.publish(
                name, {"id": 1}, key="k", headers={"tenant": b"\xff"}, correlation_id="c", reply_to="r"
            )
            await self.until(lambda: seen, "the handler is called")
            assert app.health().ok
        (message,) = seen
        assert (message.message_id, message.key, message.name) == (published, "k", name)
        assert message.headers.raw("tenant") == b"\xff"
        assert (message.correlation_id, message.reply_to, message.attempt) == ("c", "r", 1)
        with pytest.raises(NotRunning):
            await app.publish(name, {"id": 2})

    async def test_two_processes_of_a_group_share_the_work(self, broker: Broker, name: str) -> None:
        seen: list[int] = []

        @subscriber(name, workers=4)
        async def handle(number: int) -> None:
            await asyncio.sleep(0.001)
            seen.append(number)

        first = self.app(broker, handle)
        second = self.app(self.another(broker), handle)
        async with first.running(), second.running():
            for number in range(100):
                await first.publish(name, number, key=f"key-{number}")
            await self.until(lambda: len(seen) >= 100, "all are handled")
            await self.still(seen, 100)
        assert sorted(seen) == list(range(100))

    async def test_slow_messages_do_not_wait_where_others_are_idle(
        self, broker: Broker, name: str, capabilities: Capabilities
    ) -> None:
        """As many handlers run as three processes have workers, whichever process fetched the messages. A partition of
        a log belongs to one process."""
        if capabilities.settlement == "positional":
            pytest.skip("the broker stores positions, so its processes cannot share single messages")
        running: list[int] = []
        all_run = asyncio.Event()

        @subscriber(name, workers=2)
        async def slow(number: int) -> None:
            running.append(number)
            if len(running) == 6:
                all_run.set()
            await all_run.wait()

        apps = [self.app(one, slow) for one in (broker, self.another(broker), self.another(broker))]
        async with contextlib.AsyncExitStack() as stack:
            for app in apps:
                await stack.enter_async_context(app.running())
            await asyncio.gather(*(apps[0].publish(name, number) for number in range(6)))
            await self.until(all_run.is_set, "six workers run six messages")

    async def test_a_busy_key_does_not_keep_idle_workers_from_other_keys(
        self, broker: Broker, name: str, capabilities: Capabilities
    ) -> None:
        needs("key" in capabilities.ordered_by, "order by key")
        others: list[int] = []
        go_on = asyncio.Event()

        @subscriber(name, workers=4, ordered_by="key")
        async def handle(number: int) -> None:
            if number == 0:
                await go_on.wait()
            elif number >= 300:
                others.append(number)

        app = self.app(broker, handle)
        async with app.running():
            for number in range(310):
                await app.publish(name, number, key="busy" if number < 300 else f"key-{number}")
            await self.until(lambda: len(others) == 10, "all other keys are handled")
            go_on.set()

    async def test_every_group_handles_every_message(self, broker: Broker, name: str) -> None:
        seen: dict[str, list[int]] = {"shop": [], "audit": []}

        @subscriber(name)
        async def ship(number: int) -> None:
            seen["shop"].append(number)

        @subscriber(name, group="audit")
        async def audit(number: int) -> None:
            seen["audit"].append(number)

        app = self.app(broker, ship, audit)
        async with app.running():
            for number in range(20):
                await app.publish(name, number, key="one")
            await self.until(lambda: all(len(numbers) >= 20 for numbers in seen.values()), "both have all")
        assert seen == {"shop": list(range(20)), "audit": list(range(20))}

    @pytest.mark.parametrize("order", ["key", "partition"])
    async def test_order_over_workers_processes_and_failures(
        self, broker: Broker, name: str, capabilities: Capabilities, order: Order
    ) -> None:
        """3 keys, 8 workers in each of two processes, and one message that fails twice. Or the build refuses the
        order."""
        handled: Handled = []
        failures: list[int] = []

        @subscriber(name, workers=8, ordered_by=order, attempts=5, backoff=AT_ONCE)
        async def handle(number: int, message: Message) -> None:
            await asyncio.sleep(0.001 * (number % 3))
            if number == 40 and len(failures) < 2:
                failures.append(message.attempt)
                raise ValueError("fails twice")
            handled.append((message.key, number))

        first = self.app(broker, handle)
        second = self.app(self.another(broker), handle)
        if order not in capabilities.ordered_by:
            with pytest.raises(ExceptionGroup) as caught:
                first.build()
            (error,) = caught.value.exceptions
            assert isinstance(error, BuildError)
            assert "ordered_by" in str(error)
            pytest.skip(f"the broker has no order by {order}")
        async with first.running(), second.running():
            for number in range(90):
                await first.publish(name, number, key=f"key-{number % 3}")
            await self.until(lambda: len(handled) >= 90, "all are handled")
            await self.still(handled, 90)
        assert failures == [1, 2]
        for key in range(3):
            assert [number for k, number in handled if k == f"key-{key}"] == list(range(key, 90, 3))

    async def test_a_batch_is_never_larger_than_asked(self, broker: Broker, name: str) -> None:
        batches: list[list[int]] = []
        failed: list[int] = []

        @subscriber(name, batch=Batch(16, wait=0.01), workers=2, attempts=5, backoff=AT_ONCE)
        async def handle(numbers: list[int]) -> None:
            batches.append(numbers)
            if 5 in numbers and not failed:
                failed.append(5)
                raise PartialFailure({numbers.index(5): ValueError("once")})

        app = self.app(broker, handle)
        async with app.running():
            await asyncio.gather(*(app.publish(name, number, key=f"key-{number}") for number in range(100)))
            await self.until(lambda: sum(map(len, batches)) >= 101, "all are handled, one of them twice")
        assert max(map(len, batches)) <= 16
        assert sorted(number for batch in batches for number in batch) == sorted([*range(100), 5])

    async def test_a_drain_loses_nothing(self, broker: Broker, name: str, capabilities: Capabilities) -> None:
        """An app ends while it works. The next one does the rest, and repeats nothing that was done."""
        handled: list[int] = []

        @subscriber(name, workers=4)
        async def handle(number: int) -> None:
            await asyncio.sleep(0.002)
            handled.append(number)

        app = self.app(broker, handle)
        async with app.running():
            for number in range(200):
                await app.publish(name, number, key=f"key-{number % 10}")
            await self.until(lambda: len(handled) >= 40, "some are handled")
        before = list(handled)
        async with self.app(self.another(broker), handle).running():
            await self.until(lambda: set(handled) >= set(range(200)), "the next process handles the rest")
        again = len(handled) - 200
        # A position says nothing about settled messages behind the first open one.
        assert again == 0 if capabilities.settlement != "positional" else again <= len(before)

    async def test_a_cancelled_handler_settles_nothing(self, broker: Broker, name: str) -> None:
        """A handler that does not finish in time is cancelled. Its message is neither acknowledged nor counted as
        failed."""
        begun: list[int] = []
        attempts: list[int] = []

        @subscriber(name, attempts=1)
        async def hang(message: Message) -> None:
            begun.append(message.attempt)
            await asyncio.Event().wait()

        @subscriber(name, attempts=1)
        async def handle(message: Message) -> None:
            attempts.append(message.attempt)

        app = self.app(broker, hang, drain_timeout=0.1)
        async with app.running():
            await app.publish(name, 1)
            await self.until(lambda: begun, "the handler hangs")
        async with self.app(self.another(broker), handle).running():
            await self.until(lambda: attempts, "it comes back")
        assert (begun, attempts) == ([1], [1])

    async def test_an_app_survives_a_cut(self, broker: Broker, name: str) -> None:
        handled: list[int] = []

        @subscriber(name, workers=4)
        async def handle(number: int) -> None:
            await asyncio.sleep(0.002)
            handled.append(number)

        app = self.app(broker, handle)
        async with app.running():
            for number in range(100):
                await app.publish(name, number, key=f"key-{number % 10}")
            await self.until(lambda: len(handled) >= 20, "some are handled")
            was_cut = await self.interrupt(broker)
            self.patience += 60  # rows of a claim whose answer was cut off come back when their lease ends
            await self.until(lambda: set(handled) >= set(range(100)), "all are handled in spite of the cut")
            await self.until(lambda: app.health().ok, "the app is well again")
        needs(was_cut, "hook `interrupt` in its suite, so no connection was broken")

    async def test_many_payloads_are_published_together_with_an_answer_each(self, broker: Broker, name: str) -> None:
        received: list[tuple[int, str | None]] = []

        @subscriber(name)
        async def handle(number: int, message: Message) -> None:
            received.append((number, message.key))

        async with self.app(broker, handle).running() as app:
            payloads = [*range(250), object(), 250]
            answers = await app.publish_many(name, payloads, key_of=lambda n: f"k{hash(n) % 7}")
            assert [type(answer) for answer in answers] == [*[str] * 250, Rejected, str]
            assert len({answer for answer in answers if isinstance(answer, str)}) == 251
            await self.until(lambda: len(received) >= 251, "all of them come")
        assert sorted(received) == [(n, f"k{n % 7}") for n in range(251)]

    async def test_a_delayed_publish(self, broker: Broker, name: str, capabilities: Capabilities) -> None:
        handled: list[float] = []

        @subscriber(name)
        async def handle(number: int) -> None:
            handled.append(time.monotonic())

        app = self.app(broker, handle)
        async with app.running():
            before = time.monotonic()
            if capabilities.delay is None:
                with pytest.raises(Rejected):
                    await app.publish(name, 1, delay=0.5)
                await self.still(handled, 0)
                pytest.skip("the broker has no delays")
            await app.publish(name, 1, delay=0.5)
            after = time.monotonic()
            await self.until(lambda: handled, "it comes")
        assert handled[0] - before >= 0.5, "never early"
        assert handled[0] - after <= 0.5 + capabilities.delay + self.grace, "nor much too late"

    async def test_messages_with_different_delays_that_are_published_together(
        self, broker: Broker, name: str, capabilities: Capabilities
    ) -> None:
        """None waits for the delay of another one."""
        needs(capabilities.delay is not None, "delays")
        delays = (1.2, 0.0, 0.6, 0.0)
        times: dict[int, float] = {}

        @subscriber(name)
        async def handle(number: int) -> None:
            times[number] = time.monotonic()

        app = self.app(broker, handle)
        async with app.running():
            before = time.monotonic()
            await asyncio.gather(*(app.publish(name, n, delay=delay) for n, delay in enumerate(delays)))
            after = time.monotonic()
            await self.until(lambda: len(times) == len(delays), "all of them come")
        for number, delay in enumerate(delays):
            assert times[number] - before >= delay, "never early"
            assert times[number] - after <= delay + (capabilities.delay or 0.0) + self.grace, "nor much too late"

    async def test_what_is_not_declared_is_refused_at_build(
        self, broker: Broker, name: str, capabilities: Capabilities
    ) -> None:
        """All mistakes are reported together, before any I/O."""

        class Foreign:
            pass

        Foreign.name = name  # type: ignore[attr-defined]

        async def handle(number: int) -> None:
            raise AssertionError("nothing is published")

        app = App(name="shop", brokers={"default": broker})
        app.subscriber(Foreign())(handle)
        expected = 1
        for order in ("key", "partition"):
            if order not in capabilities.ordered_by:
                app.subscriber(f"{name}.{order}", ordered_by=order)(handle)
                expected += 1
        if not capabilities.transactions:
            app.subscriber(f"{name}.transactional", transactional=True)(handle)
            expected += 1
        with pytest.raises(ExceptionGroup) as caught:
            app.build()
        assert len(caught.value.exceptions) == expected
        assert all(isinstance(error, BuildError) for error in caught.value.exceptions)

    async def test_a_transactional_handler(self, broker: Broker, name: str, capabilities: Capabilities) -> None:
        attempts: list[int] = []

        @subscriber(name, transactional=capabilities.transactions, attempts=3, backoff=AT_ONCE)
        async def handle(message: Message) -> None:
            attempts.append(message.attempt)
            if len(attempts) == 1:
                raise ValueError("once")

        app = self.app(broker, handle)
        async with app.running():
            await app.publish(name, 1)
            await self.until(lambda: len(attempts) >= 2, "it is tried again")
            await self.still(attempts, 2)
        assert attempts == [1, 2]
        needs(capabilities.transactions, "transactions")

    async def test_tasks_that_outlive_their_handler_publish(
        self, broker: Broker, name: str, capabilities: Capabilities
    ) -> None:
        """A message is accepted and delivered, or refused. One that is published after the handler's transaction is
        refused."""
        tasks: list[asyncio.Task[str]] = []
        handled = asyncio.Event()
        received = set[int]()

        async def publish_later() -> str:
            await handled.wait()
            return await app.publish(f"{name}.out", 2)

        @subscriber(name, transactional=capabilities.transactions)
        async def handle(number: int) -> None:
            tasks.extend(
                (asyncio.create_task(app.publish(f"{name}.out", number)), asyncio.create_task(publish_later()))
            )
            await asyncio.sleep(0)

        @subscriber(f"{name}.out")
        async def receive(number: int) -> None:
            received.add(number)

        app = self.app(broker, handle, receive)
        async with app.running():
            await app.publish(name, 1)
            await self.until(lambda: tasks, "it is handled")
            await self.until(lambda: app.snapshot().subscribers[0].counters["acked"], "it is committed")
            handled.set()
            answers = await asyncio.gather(*tasks, return_exceptions=True)
            accepted = {number for number, answer in enumerate(answers, 1) if isinstance(answer, str)}
            await self.until(lambda: received >= accepted, "what was accepted is delivered")
            assert len(tasks) == 2, "the handler ran once"
        assert received == accepted
        assert isinstance(answers[1], Rejected) is (capabilities.transactions and capabilities.publishing_transactions)

    async def test_the_same_app_runs_again(self, broker: Broker, name: str) -> None:
        handled: list[int] = []

        @subscriber(name)
        async def handle(number: int) -> None:
            handled.append(number)

        app = self.app(broker, handle)
        for number in range(2):
            async with app.running():
                await app.publish(name, number)
                await self.until(lambda: len(handled) > number, "it is handled")  # noqa: B023 - awaited at once
        assert handled == [0, 1]

    async def test_an_error_in_the_body_still_drains(self, broker: Broker, name: str) -> None:
        handled: list[int] = []

        @subscriber(name)
        async def handle(number: int) -> None:
            await asyncio.sleep(0.01)
            handled.append(number)

        app = self.app(broker, handle)
        with contextlib.suppress(ZeroDivisionError):
            async with app.running():
                for number in range(3):
                    await app.publish(name, number, key="one")
                await self.until(lambda: handled, "one is handled")
                raise ZeroDivisionError
        async with self.app(self.another(broker), handle).running():
            await self.until(lambda: len(handled) >= 3, "the rest follows")
        assert sorted(handled) == [0, 1, 2]  # without `ordered_by`, a message that was given back may be passed
