"""The list of jobs, and the page of a job."""

from urllib.parse import parse_qs, urlsplit

import pytest

from streamfw import App, Backoff, subscriber
from streamfw.jobs import Jobs
from tests.helpers import eventually

from .kit import HOSTILE_TEXT, letters_of, links_of, text_of, visiting, with_jobs, workshop


@pytest.fixture
async def app(tmp_path):
    async with workshop(f"sqlite:///{tmp_path}/jobs.db").running() as made:
        yield made


async def test_a_job_and_a_set_are_found(app, visitor):
    ids = await with_jobs(app)
    assert links_of(await visitor.get("/"), "Jobs") == ["/jobs"]
    page = await visitor.get("/jobs", params={"id": f" {ids['done']} "})
    assert all(words in text_of(page) for words in (f"{ids['done']} done", 'progress "half"', '"made"'))
    assert "Cancel" not in page.text and "to cancel" not in page.text
    members = await visitor.get("/jobs", params={"id": ids["set"]})
    assert f"{ids['set']}.1 dead {ids['set']}.0 done" in text_of(members)
    assert "ValueError: !<script>" in text_of(await visitor.get(links_of(members, rf"{ids['set']}\.1")[0]))
    for id in (*ids.values(), f"{HOSTILE_TEXT}?"):
        page = await visitor.get("/jobs", params={"id": id})
        assert page.status_code == (200 if id in ids.values() else 404)
        assert "<script>" not in page.text
    async with visiting(app.broker()) as without_app:
        assert "done" in text_of(await without_app.get("/jobs", params={"id": ids["done"]}))


async def test_the_list_is_filtered_and_paged(app, visitor, monkeypatch):
    def listed(page):
        return [parse_qs(urlsplit(one).query)["id"][0] for one in links_of(page, "(?:parts|assemble) <small>")]

    ids = await with_jobs(app)
    page = await visitor.get("/jobs")
    every = listed(page)
    assert len(every) == 7 and every[-1] == ids["done"] and "<script>" not in page.text
    dead = await visitor.get(links_of(page, "dead")[0])
    member, odd_id = listed(dead)
    assert member == f"{ids['set']}.1" and "ValueError: !<script>" in text_of(dead)
    assert "ValueError" in text_of((await visitor.get("/jobs", params={"id": odd_id})).raise_for_status())
    assert links_of(dead, "its set") == [f"/jobs?id={ids['set']}"]
    assert len(listed(await visitor.get("/jobs?name=assemble&state=done"))) == 1
    assert "There are no dead jobs with the name assemble" in text_of(
        await visitor.get("/jobs?name=assemble&state=dead")
    )
    monkeypatch.setattr("streamfw.dashboard.jobs.JOBS_PER_PAGE", 4)
    first = await visitor.get("/jobs")
    second = await visitor.get(links_of(first, "Older")[0])
    assert listed(first) + listed(second) == every and not links_of(second, "Older")
    for query, words in (("state=asleep", "no state 'asleep'"), ("before=1", "no cursor"), ("name=%00", "no name")):
        page = await visitor.get(f"/jobs?{query}")
        assert page.status_code == 400 and words in text_of(page)


async def test_a_running_job_is_linked_and_followed_until_its_end(app, visitor):
    id = await app.publish("parts", "hold")
    (link,) = links_of(await visitor.sees("/queue?name=parts&group=workshop", "Running for", id), id)
    assert links_of(await visitor.sees("/jobs?state=running", id, '"half"'), "parts <small>") == [link]
    assert "data-refresh" in (await visitor.sees(link, "running for")).text
    await app.jobs.cancel(id)
    assert "data-refresh" not in (await visitor.sees(link, "cancelled")).text


@pytest.mark.slow
async def test_a_cancellation_needs_the_token(app, visitor):
    id = await app.publish("parts", "hold", message_id=HOSTILE_TEXT)
    async with visiting(app, signed_in=False) as stranger:
        assert (await stranger.post("/cancel", data={"id": id})).status_code == 403
    assert (await visitor.post("/cancel", data={"id": id})).status_code == 403  # without the key of a form
    page = await visitor.sees(str(visitor.base_url.copy_with(path="/jobs", params={"id": id})), "running", "half")
    page = await visitor.get(links_of(page, "Cancel the job")[0])
    assert "cancelled" in text_of(await visitor.submit(page, "cancel"))
    await app.interrupted.wait()
    assert (await visitor.submit(page, "cancel")).status_code == 409


@pytest.mark.parametrize("with_app", [True, False])
async def test_a_dead_job_is_retried_alone(app, with_app):
    async def dead():
        return len(await letters_of(app, "parts.dead")) == 2

    async def failed_again():
        return (await app.jobs.get(ids["dead"])).started > before.started

    ids = await with_jobs(app)
    await eventually(dead)
    before = await app.jobs.get(ids["dead"])
    async with visiting(app if with_app else app.broker()) as visitor:
        await visitor.sign_in()
        for id in (ids["done"], ids["waiting"], ids["set"]):
            assert not links_of(await visitor.get("/jobs", params={"id": id}), "Retry")
        listed = links_of(await visitor.get("/jobs?state=dead"), "parts <small>")[-1]
        for page in (await visitor.get("/jobs", params={"id": ids["dead"]}), await visitor.get(listed)):
            confirmation = await visitor.get(links_of(page, "Retry")[0])
            assert "Retry 1 dead letter?" in text_of(confirmation)
        assert "1 dead letter retried" in text_of(await visitor.submit(confirmation, "requeue"))
    await eventually(failed_again)


async def test_the_input_and_each_attempt_are_shown_as_text(tmp_path):
    class Detailed(Jobs):
        detailed = True

    @subscriber("parts", attempts=2, backoff=Backoff(first=0.01))
    async def make(part: str) -> None:
        raise ValueError(part)

    async def dead():
        return len(await letters_of(app, "parts.dead")) == 1

    jobs = Detailed("parts")
    async with App(make, name="default", broker=f"sqlite:///{tmp_path}/jobs.db", components=[jobs]).running() as app:
        id = await app.publish("parts", HOSTILE_TEXT)
        await eventually(dead)
        await app.pause(make)
        async with visiting(app) as visitor:
            await visitor.sign_in()
            page = await visitor.get("/jobs", params={"id": id})
            await visitor.submit(await visitor.get(links_of(page, "Retry")[0]), "requeue")
        assert (await jobs.get(id)).state == "waiting"
    assert all(words in text_of(page) for words in ('Input "<script>', "attempt 1 on", "attempt 2 on"))
    assert text_of(page).count("raise ValueError(part)") == 2
    assert "<script>" not in page.text
