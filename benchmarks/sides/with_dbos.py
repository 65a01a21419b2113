"""DBOS: a queued workflow with one transaction, in threads. It has no admin server, and no Conductor without a key."""

import threading
import time

from dbos import DBOS, DBOSClient, SQLAlchemyDatasource

from .sales import Sale
from .work import AWAITED, TRANSACTIONS, Payload, Work


def fill(work: Work) -> None:
    _launch(work, migrate=True)
    DBOS.register_queue(work.plan.name, worker_concurrency=2 * TRANSACTIONS, polling_interval_sec=0.02)
    DBOS.destroy()
    client = DBOSClient(system_database_url=work.plan.url, application_name="shop")
    for chunk in work.chunks():
        for payload in chunk:
            client.enqueue({"workflow_name": "sell", "queue_name": work.plan.name}, payload)
    client.destroy()


def consume(work: Work) -> None:
    _launch(work, migrate=False)
    threading.Event().wait()


def _launch(work: Work, *, migrate: bool) -> None:
    def write(payload: Payload) -> None:
        order = work.convert(payload)
        source.sql_session().add(Sale(id=order.id, customer=order.customer))
        if work.plan.is_real:
            time.sleep(AWAITED)
        with counting:
            work.note(order.id)

    def sell(payload: Payload) -> None:
        write_once(payload)

    config = {
        "name": "shop",
        "application_version": "1",
        "system_database_url": work.plan.url,
        "run_migrations": migrate,
        "enable_otlp": False,
        "log_level": "ERROR",
    }
    DBOS(config=config)
    counting = threading.Lock()
    pool = {"pool_size": TRANSACTIONS, "max_overflow": 0}
    source = SQLAlchemyDatasource.create(work.plan.url, engine_kwargs=pool, run_migrations=migrate)
    write_once = source.transaction(isolation_level="READ COMMITTED")(write)
    DBOS.workflow(name="sell")(sell)
    DBOS.launch()
