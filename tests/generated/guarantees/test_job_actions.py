"""An operator reads, retries and cancels a job in the dashboard, on every broker."""

import pytest

from streamfw import App, subscriber
from streamfw.contracts.administration import Administration
from streamfw.dashboard import watcher
from streamfw.jobs import Jobs
from tests.features.dashboard.kit import links_of, text_of, visiting
from tests.helpers import eventually

from .cell import cells
from .forms import FORMS, LONG_SECONDS

_DATABASES = ["sqlite_lease", "postgres_lease", "postgres_rowlock", "mysql_lease"]
_FORMS = [*_DATABASES, "stored_redis", "stored_kafka", "stored_rabbit", "stored_nats"]


@pytest.mark.slow
@cells("sqlite_lease-none", among=[f"{form}-none" for form in _FORMS])
async def test_a_dead_job_is_retried_and_then_cancelled(cell_name, site, monkeypatch):
    monkeypatch.setattr(watcher, "COOLDOWN_FACTOR", 0)
    form = FORMS[cell_name.partition("-")[0]]
    jobs = Jobs(site.name)
    calls = []

    def make_app():
        @subscriber(form.source(site, site.name, LONG_SECONDS), attempts=1)
        async def make(part: str) -> None:
            calls.append(part)
            if part != "last":
                raise ValueError("out of stock")

        return App(make, name=site.name, brokers=form.brokers(site), store=form.app_store, components=[jobs])

    async with make_app().running() as app:
        id = await app.publish(site.name, "a small cog")
        letters = await Administration.of(app.connection()).dead_letters(f"{site.name}.dead")
        await eventually(letters.list)
    path = f"/jobs?id={id}"
    async with visiting(make_app()) as visitor:
        page = await visitor.sees(path, f"{id} dead", "a small cog")
        await visitor.submit(await visitor.get(links_of(page, "Retry")[0]), "requeue")
    async with visiting(make_app()) as visitor:  # it has not seen the body yet
        page = await visitor.get(path)
        assert f"{id} waiting" in text_of(page)
        # On RabbitMQ, a look at a waiting message would count as its delivery.
        is_rabbit = "rabbit" in cell_name
        assert ("a small cog" in text_of(page)) != is_rabbit
        question = await visitor.get(links_of(page, "Cancel the job")[0])
        assert f"Broker {app.broker().describe()}" in text_of(question)
        assert f"{id} cancelled" in text_of(await visitor.submit(question, "cancel"))
    async with make_app().broker().connect() as connection:
        subscriptions = [one.subscription for one in make_app().build().subscribers if not one.internal]
        queues = await Administration.of(connection).queues(subscriptions)
        assert sum(queue.waiting for queue in queues if queue.name == site.name) == is_rabbit
    async with make_app().running() as app:
        await jobs.result(await app.publish(site.name, "last"), None, timeout=None)
        if not is_rabbit:  # it keeps delayed messages where they cannot be listed
            scheduled = await app.publish(site.name, "a late cog", delay=600)
            async with visiting(app) as visitor:
                assert "a late cog" in text_of(await visitor.get(f"/jobs?id={scheduled}"))
    assert calls == ["a small cog", "last"]
