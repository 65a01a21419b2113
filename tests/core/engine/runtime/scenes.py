"""A pump in virtual time, whose handler follows a script.

A message is named by its key and a number, as ``a1``, or by a number alone. In ``"a1+a2@0 b1@3"``, a batch of two
messages began at once, and a single one after three seconds.
"""

import asyncio
from contextlib import asynccontextmanager, suppress

from streamfw import Backoff, Batch
from streamfw.engine.runtime.handler_transaction import TransactionLayer
from streamfw.engine.runtime.pump_plan import CommitSharing
from streamfw.outcome import SETTLED
from streamfw.outcome.call_result import messages_of
from streamfw.outcome.policy import Policy
from tests.core.rig import BARE, FakeDelivery, FakeSource, FakeUnit, pumping
from tests.virtual_time import elapsed, now, until


def message(name, **fields):
    key = name.rstrip("0123456789") or None
    fields = {"body": b"1", "key": key, "lane": key, "position": int(name, 36), **fields}
    return FakeDelivery(name="orders", message_id=name, **fields)


def messages(names):
    return [message(name) for name in names.split()]


def names_of(deliveries, between=" "):
    return between.join(one.message_id for one in deliveries)


def among(names):
    return lambda delivery: delivery.message_id in names.split()


def stubborn(times):
    """A step that ignores some cancellations."""

    async def step(given):
        for _ in range(times):
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(1000)
        await asyncio.sleep(1000)

    return step


class Scene(FakeSource):
    """`script` has the step for the first call with some messages, or a tuple of steps for several calls. A step is a
    number of seconds, a coroutine function, or the result after one second. Other calls succeed after one second."""

    def __init__(self, names, script, fields):
        super().__init__([message(name, **fields.get(name, {})) for name in names.split()], BARE)
        self._steps = {name: list(steps) if isinstance(steps, tuple) else [steps] for name, steps in script.items()}
        self.begun = self.cancelled = self.commits = ""
        self.errors = []

    def __getitem__(self, name):
        return next(filter(among(name), self.out.values()))

    async def call(self, given):
        name = names_of(messages_of(given), "+")
        self.begun = f"{self.begun} {name}@{elapsed():g}".strip()
        step = (self._steps.get(name) or [None]).pop(0)
        try:
            if callable(step):
                return await step(given)
            if isinstance(step, int | float):
                return await asyncio.sleep(step)
            return await asyncio.sleep(1, step)
        except asyncio.CancelledError:
            self.cancelled = f"{self.cancelled} {name}@{elapsed():g}".strip()
            raise

    @asynccontextmanager
    async def transaction(self, deliveries):
        unit = FakeUnit(self, deliveries)
        yield unit
        if unit.finished:
            self.commits = f"{self.commits} {names_of(deliveries, '+')}".strip()

    async def to_the_end(self):
        """Return when the calls began, once the pump has nothing left."""
        await until(40)
        assert not self.rig.failures
        self.rig.at_rest()
        return self.begun


async def _numbers(numbers: list[int]) -> None: ...


@asynccontextmanager
async def playing(names="", script=None, fields=None, shared=None, attempts=None, **options):
    """`shared`: the size and the seconds of a shared commit. A failure is retried after 4 s."""
    scene = Scene(names, script or {}, fields or {})
    if shared:
        size, within = shared
        sharing = CommitSharing(
            within, lambda call: TransactionLayer(call, scene.transaction, SETTLED, shared=True).call
        )
        options.update(batch=Batch(size, wait=0), sharing=sharing, in_transaction=True)
    backoff = Backoff(first=4, factor=1, jitter=False)
    policy = Policy(attempts, backoff, told=lambda message, error, *rest: scene.errors.append(error))
    options = {"prefetch": 100, "ordered": True, "wrap": lambda call: scene.call, **options}
    async with pumping(_numbers, scene, policy=policy, clock=now, **options) as scene.rig:
        scene.pump = scene.rig.pump
        scene.pool = scene.pump.worker_pool
        scene.holds = scene.pump._pauses
        yield scene
