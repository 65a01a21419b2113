"""``streamfw jobs``, on SQLite."""

import asyncio
import importlib
import json

import pytest

from streamfw import App, DeadLetter, subscriber
from streamfw.jobs import Finished, Jobs
from tests.core.kept_broker import runner
from tests.features.dashboard.kit import HOSTILE_TEXT, with_jobs, workshop
from tests.features.jobs.kit import reaches
from tests.features.store.store_kit import sql


@pytest.fixture
def url(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return f"sqlite:///{tmp_path}/jobs.db"


@pytest.fixture
def ids(url):
    async def work():
        async with workshop(url).running() as app:
            return await with_jobs(app)

    return asyncio.run(work())


@pytest.mark.slow
def test_show(url, ids):
    run = runner()
    code, out, _ = run("jobs", "show", ids["done"], "--broker", url)
    assert code == 0 and out.startswith(f"{ids['done']}: done\n") and '"half"' in out and '"made"' in out
    job = json.loads(run("jobs", "show", ids["done"], "--broker", url, "--json")[1])
    assert (job["state"], job["progress"], job["result"]) == ("done", "half", {"made": HOSTILE_TEXT})
    assert json.loads(run("jobs", "show", ids["bytes"], "--broker", url, "--json")[1])["result_base64"] == "/wA="
    members = json.loads(run("jobs", "show", ids["set"], "--broker", url, "--json")[1])
    assert list(members["listed"].items()) == [(f"{ids['set']}.1", "dead"), (f"{ids['set']}.0", "done")]
    assert "1 dead, 1 done" in run("jobs", "show", ids["set"], "--broker", url)[1]
    for id in (*ids.values(), f"{HOSTILE_TEXT}?"):
        for command in (["show"], ["show", "--json"], ["cancel"], ["retry"]):
            _, out, error = run("jobs", *command, id, "--broker", url)
            assert (out + error).replace("\n", "").isprintable() and (out or error.startswith("error: "))


def test_publish_refuses_the_id_of_a_cancelled_job(url, tmp_path, monkeypatch):
    (tmp_path / "shop_with_ids.py").write_text(
        "from streamfw import App\nfrom streamfw.jobs import Jobs\n"
        f"app = App(name='shop', broker={url!r}, components=[Jobs('q')])\n"
    )
    monkeypatch.syspath_prepend(tmp_path)

    async def cancel():
        jobs = Jobs("q")
        async with App(name="shop", broker=url, components=[jobs]).running() as app:
            await jobs.cancel(await app.publish("q", 1, message_id="used"))

    asyncio.run(cancel())
    publish = ("publish", "q", "2", "--app", "shop_with_ids:app", "--message-id")
    code, _, error = runner()(*publish, "used")
    assert code == 1 and "has ended as 'cancelled'" in error
    assert runner()(*publish, "unused")[:2] == (0, "unused\n")


@pytest.mark.slow
def test_list(url, ids):
    def listed(*options):
        code, out, error = runner()("jobs", "list", "--broker", url, *options)
        assert (out + error).replace("\n", "").isprintable()
        return out if code == 0 else error

    every = [one["id"] for one in json.loads(listed("--json"))["jobs"]]
    assert {ids["done"], ids["waiting"], f"{ids['set']}.1"} <= set(every)
    cursor = listed("--limit", "2").split("For older jobs, add --before ")[1].strip()
    assert [one["id"] for one in json.loads(listed("--before", cursor, "--json"))["jobs"]] == every[2:]
    assert f"{ids['set']}.1" in listed("--state", "dead") and ids["done"] not in listed("--state", "dead")
    assert listed("--name", "other", "--state", "done") == "There are no done jobs with the name 'other'.\n"
    assert "--state 'ded': the states are " in listed("--state", "ded")
    for option, words in (("--before", "is no cursor"), ("--name", "is no name of jobs")):
        assert words in listed(option, HOSTILE_TEXT)
    assert "is no cursor" in listed("--before", "1-00")


def test_cancel(url, ids):
    def cancel(id, *options):
        return runner()("jobs", "cancel", id, "--broker", url, *options)

    assert cancel(ids["waiting"]) == (0, f"{ids['waiting']} is cancelled.\n", "")
    assert json.loads(cancel(ids["waiting"], "--json")[1]) == {
        "id": ids["waiting"],
        "state": "cancelled",
        "changed": False,
    }
    for id, words in ((ids["done"], "had ended as done"), ("other", "there is no job 'other' on sqlite")):
        code, out, error = cancel(id)
        assert (code, out) == (1, "") and words in error


@pytest.mark.parametrize("requeued", [False, True])
def test_the_purge_of_a_final_message_releases_its_set(url, requeued):
    @subscriber("merge")
    async def merge(finished: Finished[None]) -> DeadLetter:
        return DeadLetter("no way")

    async def fail():
        jobs = Jobs("pages")
        async with App(merge, name="default", broker=url, components=[jobs]).running():
            await reaches(jobs, await jobs.publish_all("pages", [], then="merge", unique_key="k"), "dead")

    asyncio.run(fail())
    held = "select count(*) from streamfw_job where expires is null"
    assert sql("jobs.db", held) == [(2,)]
    if requeued:
        assert runner()("dlq", "requeue", "merge.dead", "--all", "--broker", url)[0] == 0
        assert runner()("purge", "merge", "--yes", "--broker", url)[:2] == (0, "1 message deleted, 1 job cancelled.\n")
    else:
        assert runner()("dlq", "purge", "merge.dead", "--all", "--yes", "--broker", url)[:2] == (0, "1 deleted.\n")
    assert sql("jobs.db", held) == [(0,)]


@pytest.mark.slow
def test_the_store_is_found(url, ids, tmp_path, monkeypatch):
    def show(*options):
        code, out, error = runner()("jobs", "show", ids["done"], *options)
        return out if code == 0 else error

    assert "no broker is configured" in show()
    assert "live in one process" in show("--broker", "memory://")
    assert "there is no database" in show("--broker", "sqlite:///misspelt.db")
    monkeypatch.setenv("STREAMFW_BROKERS__DEFAULT__URL", "redis://127.0.0.1:1")
    assert "keeps no records of jobs: name the app" in show()
    monkeypatch.setenv("STREAMFW_BROKERS__DB__URL", url)
    source = "from streamfw import App\nfrom streamfw.jobs import Jobs\n"
    (tmp_path / "records.py").write_text(f"{source}app, plain = App(components=[Jobs('parts', store='db')]), App()")
    assert ": done" in show("--app", "records:app")
    assert "records:plain keeps no records" in show("--app", "records:plain")
    monkeypatch.setenv("STREAMFW_STORE", "db")
    assert ": done" in show()


RETRIED_APP = """
from streamfw import App, Backoff, subscriber
from streamfw.jobs import Finished, Jobs

jobs = Jobs("fails", "waits")
is_broken = True


@subscriber("fails", attempts=1, dead_letter="graveyard")
async def fails(number: int) -> int:
    assert not is_broken
    return number


@subscriber("waits", backoff=Backoff(first=3600, max=3600, jitter=False))
async def waits(number: int) -> int:
    return await fails(number)


@subscriber("merge", attempts=1)
async def merge(finished: Finished[int]) -> int:
    return await fails(finished.value)


def make():
    return App(fails, waits, merge, name="shop", components=[jobs], **OPTIONS)


app = make()
"""


@pytest.mark.slow
@pytest.mark.parametrize("has_store", [False, True])
def test_retry(url, tmp_path, monkeypatch, has_store):
    options = {"broker": url}
    if has_store:
        options = {"brokers": {"default": f"sqlite:///{tmp_path}/messages.db", "db": url}, "store": "db"}
    name = f"retried_{has_store}"
    (tmp_path / f"{name}.py").write_text(RETRIED_APP.replace("OPTIONS", repr(options)))
    monkeypatch.syspath_prepend(tmp_path)
    shop = importlib.import_module(name)
    states = {"dead job": "dead", "slow job": "retrying"}

    async def fail():
        async with shop.make().running() as app:
            await app.publish("fails", 0, message_id="dead job")
            await app.publish("waits", 1, message_id="slow job")
            states[await shop.jobs.publish_all("fails", [], then="merge", value=2)] = "dead"
            for id, state in states.items():
                await reaches(shop.jobs, id, state)

    async def results():
        async with shop.make().running():
            return [await shop.jobs.result(id, int) for id in states]

    def retry(id, *options):
        return runner()("jobs", "retry", id, "--app", f"{name}:app", *options)

    asyncio.run(fail())
    dead, slow, whole_set = states
    code, _, error = runner()("jobs", "retry", dead, "--broker", url)
    assert code == 1 and "its dead letter is not there" in error and "give --app" in error
    assert retry(dead) == (0, "dead job is retried.\n", "")
    assert "it is waiting" in retry(dead)[2]
    assert json.loads(retry(slow, "--json")[1]) == {"id": slow, "retried": True}
    assert retry(whole_set)[0] == 0
    shop.is_broken = False
    assert asyncio.run(results()) == [0, 1, 2]
    for id, words in ((dead, "it is done"), (whole_set, "Retry its members"), ("other", "there is no job 'other'")):
        code, out, error = retry(id)
        assert (code, out) == (1, "") and words in error


def test_retry_without_an_app(url, ids):
    member = f"{ids['set']}.1"
    assert runner()("jobs", "retry", member, "--broker", url) == (0, f"{member} is retried.\n", "")
    assert runner()("jobs", "show", member, "--broker", url)[1].startswith(f"{member}: waiting")
