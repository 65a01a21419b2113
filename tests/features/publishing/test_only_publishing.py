"""A script imports the app of a worker, and only publishes."""

import pytest

from streamfw import App, Publisher, every, subscriber
from streamfw.errors import NotRunning
from streamfw.jobs import Jobs
from tests.helpers import eventually, pumps_of


def service(url: str, seen: list[str], **options) -> App:
    @subscriber("orders", group="shipping")
    async def ship(number: int) -> None:
        seen.append(f"ship {number}")

    @subscriber("orders", group="billing")
    async def bill(number: int) -> None:
        seen.append(f"bill {number}")

    @every(days=1000)
    async def clean() -> None: ...

    async def lifespan():
        seen.append("lifespan")
        yield

    return App(ship, bill, clean, name="shop", broker=url, lifespan=lifespan, **options)


async def test_the_advice_of_a_publish_outside_a_run_leaves_the_messages_to_the_worker(local_url):
    seen = []
    orders = Publisher("orders")
    app = service(local_url, seen, publishers=[orders])
    with pytest.raises(NotRunning, match=r"app\.running\(subscribe=False\)"):
        await orders.publish(1)
    if local_url.startswith("memory"):
        app.use(app.broker())  # a URL would give each build its own memory
    with pytest.raises(NotRunning, match=r"app\.running\(subscribe=False\)"):
        await app.publish("orders", 1)

    async with app.running(subscribe=False):
        await app.publish("orders", 1)
        await orders.publish(2)
        assert not pumps_of(app)
    assert seen == []

    async with app.running():
        await eventually(lambda: len(seen) == 5)
    assert sorted(seen) == ["bill 1", "bill 2", "lifespan", "ship 1", "ship 2"]


async def test_a_script_reads_the_job_that_it_has_published(tmp_path):
    jobs = Jobs("orders")
    app = App(name="shop", broker=f"sqlite:///{tmp_path}/shop.db", components=[jobs])

    @app.subscriber("orders")
    async def ship(number: int) -> None: ...

    with pytest.raises(NotRunning, match=r"running\(subscribe=False\).*SyncApp\(app, subscribe=False\)"):
        await jobs.get("1")
    async with app.running(subscribe=False):
        job = await jobs.get(await app.publish("orders", 1))
    assert job.state == "waiting"


async def test_a_start_that_fails_leaves_the_app_whole():
    seen = []
    app = service("nowhere://", seen)
    with pytest.raises(ExceptionGroup):
        await app.running(subscribe=False).__aenter__()

    app.use("memory://")
    async with app.running():
        with pytest.raises(NotRunning, match="runs already"):
            await app.running(subscribe=False).__aenter__()
        await app.publish("orders", 1)
        await eventually(lambda: sorted(seen) == ["bill 1", "lifespan", "ship 1"])
