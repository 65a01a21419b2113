"""Quix Streams. It has no async handlers, so the real one runs in a batching sink, which is its way to do I/O."""

import asyncio

import uvloop
from quixstreams import Application
from quixstreams.sinks import BatchingSink, SinkBatch

from .with_confluent import NO_TELEMETRY, SETTINGS
from .work import COMMIT_INTERVAL, PATIENCE, Work


class Handlers(BatchingSink):  # type: ignore[misc]
    def __init__(self, work: Work) -> None:
        super().__init__()
        self._work = work
        self._loop = uvloop.new_event_loop() if work.plan.loop == "uvloop" else asyncio.new_event_loop()

    def write(self, batch: SinkBatch) -> None:
        self._loop.run_until_complete(self._work.handle_all([item.value for item in batch], self._work.decode))


def consume(work: Work) -> None:
    plan = work.plan
    # A sink gets its batch at each commit. A batch of the warm-up's size ends where the window begins, and takes about
    # `COMMIT_INTERVAL`. A timer would leave a smaller last batch, which would wait within the window.
    app = Application(
        plan.address,
        consumer_group=plan.group,
        auto_offset_reset="earliest",
        commit_interval=PATIENCE if plan.is_real else COMMIT_INTERVAL,
        commit_every=plan.warm if plan.is_real else 0,
        loglevel="ERROR",
        consumer_extra_config=SETTINGS,
        producer_extra_config=NO_TELEMETRY,
    )
    frame = app.dataframe(app.topic(plan.name, value_deserializer="bytes"))
    if plan.is_real:
        frame.sink(Handlers(work))
    else:
        frame.update(lambda value: work.note(work.decode(value).id))
    app.run()
