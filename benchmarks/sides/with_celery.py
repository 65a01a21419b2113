"""Celery with orjson, and without results, events and remote control.

It acknowledges after the task, as the other sides do. It has no async tasks, and its pool of threads needs less CPU
than that of gevent.
"""

import threading
import time

import orjson
from celery import Celery
from kombu.entity import Queue
from kombu.serialization import register

from .work import AT_ONCE, AWAITED, PREFETCH, Payload, Work


def fill(work: Work) -> None:
    app = _app(work)
    with app.producer_or_acquire() as producer:
        for chunk in work.chunks():
            for payload in chunk:
                app.tasks["handle"].apply_async((payload,), producer=producer)
    app.close()


def consume(work: Work) -> None:
    pool = ["--pool=threads", f"--concurrency={AT_ONCE}"]
    alone = ["--without-gossip", "--without-mingle", "--without-heartbeat"]
    _app(work).worker_main(["--quiet", "worker", "--loglevel=error", *pool, *alone])


def _app(work: Work) -> Celery:
    def handle(payload: Payload) -> None:
        order = work.convert(payload)
        time.sleep(AWAITED)
        with counting:
            work.note(order.id)

    counting = threading.Lock()
    register("orjson", orjson.dumps, orjson.loads, "application/x-orjson", "binary")  # type: ignore[no-untyped-call]
    name = work.plan.name
    quorum = {"x-queue-type": "quorum"}
    queue = Queue(name, routing_key=name, no_declare=True, queue_arguments=quorum)  # type: ignore[no-untyped-call]
    app = Celery("shop", broker=work.plan.url)
    app.conf.update(
        task_queues=[queue],
        task_default_queue=name,
        task_serializer="orjson",
        accept_content=["orjson"],
        task_acks_late=True,
        task_ignore_result=True,
        worker_prefetch_multiplier=PREFETCH // AT_ONCE,
        worker_disable_rate_limits=True,
        worker_enable_remote_control=False,
        worker_redirect_stdouts=False,  # the reports go there
    )
    app.task(name="handle")(handle)
    return app
