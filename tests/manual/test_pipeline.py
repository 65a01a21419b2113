"""The document pipeline with real processes, and the rows of the page for users of Celery that it uses."""

import json
import re
from collections import Counter
from contextlib import closing, suppress

import httpx
import psutil
import pytest

from tests.helpers import eventually_blocking
from tests.manual.blocks import ROOT
from tests.manual.test_examples import URL, folder, free_port, run, start  # noqa: F401

pytestmark = pytest.mark.timeout(600)
APP = "scans.handlers:app"


def test_the_example_uses_each_row():
    rows = re.findall(r"^\| (?!Celery )(.+?) \| (.+) \|$", (ROOT / "docs/migrating/from-celery.md").read_text(), re.M)
    source = "\n".join(path.read_text() for path in (ROOT / "examples/django_documents").rglob("*.py"))
    marks = [mark for line in re.findall(r"# Celery: (.+)", source) for mark in line.split("; ")]
    assert sorted(marks) == sorted(next(iter(re.findall("`(.+?)`", celery)), celery) for celery, _ in rows)
    code = re.sub("# Celery: .+", "", source)
    for _, ours in rows:
        words = re.findall(r"[@.]?[A-Za-z_]\w*=?", " ".join(re.findall("`(.+?)`", ours)))
        assert words and [word for word in words if not re.search(rf"{re.escape(word)}(?!(?<=\w)\w)", code)] == []


class Browser(httpx.Client):
    def ready(self):
        with suppress(httpx.ConnectError):
            return self.get("/").is_success

    def send_form(self, path, **options):
        answer = self.post(path, headers={"X-CSRFToken": self.cookies["csrftoken"]}, follow_redirects=True, **options)
        return answer.raise_for_status().url.path

    def upload(self, scan, **fields):
        return self.send_form("/", files={"scan": ("scan.txt", scan)}, data=fields)

    def polls(self, page, until):
        seen = {}
        eventually_blocking(lambda: seen.update(self.get(f"{page}state").json()) or until(seen), 120, page)
        return seen


@pytest.mark.long
@pytest.mark.parametrize("broker", ["sqlite", "redis"])
@pytest.mark.parametrize("folder", ["django_documents"], indirect=True)
def test_documents(folder, start, broker, request, monkeypatch):  # noqa: F811
    def streamfw(*command):
        return run(folder, "manage.py", "streamfw", *command)

    def serve(*command):
        port = free_port()
        start(folder, "manage.py", *command, f"127.0.0.1:{port}")
        return Browser(base_url=f"http://127.0.0.1:{port}", trust_env=False, timeout=120)

    def logged(*texts):
        eventually_blocking(lambda: all(text in log.read_text() for text in texts), 120, f"the log has {texts}")

    if broker == "redis":
        monkeypatch.setenv(URL, request.getfixturevalue("own_redis").url)
    log = folder.parent / "log"
    run(folder, "manage.py", "migrate", "--run-syncdb")
    start(folder, "manage.py", "streamfw", "run", APP, "--workers", "2", PAGE_SECONDS="5")
    with closing(serve("runserver", "--noreload")) as web:
        eventually_blocking(web.ready, 120)
        late, page = web.upload("late", deadline="0.000001"), web.upload((folder / "sample.txt").read_text())
        read = web.polls(page, lambda now: now["ended"])
        first, slow, torn, busy, blurred = read["text"].split("\n---\n")
        assert (first, torn) == ("THE FIRST PAGE.", "(dead: ValueError: the page is torn)")
        assert slow.startswith("(dead: TimeoutError") and "FOURTH" in busy and "FIFTH" in blurred
        assert [one["attempt"] for one in read["pages"]] == [1, 1, 1, 2, 3]
        assert web.polls(late, lambda now: now["ended"])["state"] == "expired"
        assert web.get("/search?word=fifth").json() == {"documents": [2]}

        # Enough slow pages that their time limits do not end the set first.
        page = web.upload("\n---\n".join(["[slow]"] * 40))
        running = {"state": "running", "progress": {"lines": 1}}.items()
        web.polls(page, lambda now: any(running <= one.items() for one in now["pages"]))
        web.send_form(f"{page}cancel")
        ended = web.polls(page, lambda now: now["ended"])
        assert (ended["state"], ended["text"]) == ("cancelled", None)
        assert {"cancelled"} <= {one["state"] for one in ended["pages"]} <= {"cancelled", "dead"}
        logged("mail to owner: document 2 is ready", "mail to archive: document 3 was cancelled", "pages took")
        readers = re.findall(r"process (\d+) reads (\S+)\.\d+,", log.read_text())
        assert max(Counter(pid for pid, _ in readers).values()) <= 3
        stopped = [int(pid) for pid, job in readers if job == ended["job"]]
        eventually_blocking(lambda: not any(map(psutil.pid_exists, stopped)), 120)

    job = json.loads(streamfw("jobs", "show", read["job"], "--json"))
    assert (job["members"], job["result"]) == ({"done": 3, "dead": 2}, 2)
    streamfw("fire", "purge", "--app", APP)
    logged("purged 0 documents")
    assert log.read_text().count("mail to owner: document 2") == 1
    if broker == "sqlite":
        run(folder, "manage.py", "test")  # it uses no broker
        return
    monkeypatch.setenv("STREAMFW_HTTP_TOKEN", "open-sesame")
    with closing(serve("streamfw", "dashboard", "--app", APP, "--listen")) as dashboard:
        dashboard.headers["authorization"] = "Bearer open-sesame"
        eventually_blocking(dashboard.ready, 120)
        assert "2 dead, 3 done" in dashboard.get("/jobs", params={"id": read["job"]}).text
