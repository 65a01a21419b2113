"""The admin beside a real worker. The cases run in their order, on the project's real database."""

import io
import json
import re
import time
from datetime import timedelta
from html import unescape
from pathlib import Path

import django
import pytest

from streamfw.administration import Administration

django.setup()

from django.contrib.admin.models import LogEntry  # noqa: E402
from django.contrib.auth.models import Permission, User  # noqa: E402
from django.core.management import call_command  # noqa: E402
from django.test import Client  # noqa: E402
from django.utils import timezone  # noqa: E402
from shop import tasks  # noqa: E402

from streamfw.contracts.store.jobs import JobStore, Record  # noqa: E402
from streamfw.integrations.django.admin.store import run_on_store  # noqa: E402

LIST = "/admin/streamfw/task/"
HOSTILE = """<img src=x onerror="alert(1)">{{7*7}}\0\u202e\ud800"""
TOMORROW = timezone.now() + timedelta(days=1)


def user(name, *permissions, is_staff=True, **options):
    one, _ = User.objects.get_or_create(username=name, is_staff=is_staff)
    one.user_permissions.set(Permission.objects.filter(codename__in=permissions))
    client = Client(**options)
    client.force_login(one)
    return client


@pytest.fixture(scope="module")
def ann():
    return user("ann", "change_task")


def page(client, url=LIST, status=200, **query):
    response = client.get(url, query or None)
    assert response.status_code == status
    return response.content.decode()


def listed(client, **query):
    """Return the ids on all pages."""
    ids, text = [], page(client, **query)
    while True:
        ids += re.findall(r'<th class="wraps"><a href="/admin/streamfw/task/(.*?)/change/', text)
        if (older := re.search(r'rel="next" href="(.*?)"', text)) is None:
            return ids
        text = page(client, LIST + unescape(older[1]))


def until(condition):
    while not condition():  # the test that runs these cases has a timeout
        time.sleep(0.05)


def act(client, action, *marks):
    response = client.post(LIST, {"action": action, "_selected_action": marks}, follow=True)
    return re.findall(r'<li class="(?:success|warning|error)">(.*?)</li>', response.content.decode())


def status_of(result):
    result.refresh()
    return result.status


async def dead_letters(connection):
    """A worker stores a task's failure first, and then the letter that a retry needs."""
    return await (await Administration.of(connection).dead_letters("tasks.default.default.dead")).list()


def test_filters_by_name_state_and_time(ann):
    rare, other = tasks.send_all.enqueue().id, tasks.привет.enqueue().id
    until(lambda: len(listed(ann, state="done")) == 2)
    middle = timezone.localtime().replace(tzinfo=None).isoformat()
    many = [tasks.send.using(run_after=TOMORROW).enqueue(n, to="ann").id for n in range(52)][::-1]
    run_on_store(
        lambda connection: JobStore.of(connection).jobs().add([Record("export", "exports", "waiting", keep=600)])
    )
    assert listed(ann) == [*many, other, rare]
    assert listed(ann, name="shop.tasks.send") == listed(ann, state="waiting") == listed(ann, since=middle) == many
    assert listed(ann, name="shop.tasks.send_all") == listed(ann, name="shop.tasks.send_all", state="done") == [rare]
    assert listed(ann, name="shop.tasks.привет") == [other]
    assert listed(ann, until=middle) == listed(ann, until=middle, state="done") == [other, rare]
    assert listed(ann, name="shop.tasks.send", state="done") == listed(ann, name="exports") == []
    text = unescape(page(ann))
    for shown in ("Ready (52)", "Successful (2)", '51, to="ann"', ">shop.tasks.send_all<", ">shop.tasks.привет<"):
        assert shown in text
    assert "Successful (1)" in page(ann, name="shop.tasks.send_all")
    assert ann.get(LIST, {"name": rare}).url == f"{LIST}{rare}/change/"
    page(ann, f"{LIST}export/change/", 404)
    assert act(ann, "cancel", "0 export") == ["Task export was not cancelled: there is no such task."]
    for wrong in ({"state": "lost"}, {"since": "soon"}, {"before": "x"}, {"name": "a\0"}, {"name": "a\nb"}):
        assert "errornote" in page(ann, status=400, **wrong)
    assert listed(ann, since="9999-12-31") == listed(ann, until="0001-01-02") == []


def test_permissions_and_csrf():
    id = tasks.send.using(run_after=TOMORROW).enqueue().id
    url, form = f"{LIST}{id}/change/", {"action": "cancel", "_selected_action": f"0 {id}"}
    nobody, viewer = user("bob"), user("cem", "view_task")
    for one in (LIST, url, f"{LIST}{id}/history/"):
        for outsider in (Client(), user("dan", "change_task", is_staff=False)):
            assert "/admin/login/" in outsider.get(one).url
        page(nobody, one, 403)
        assert "_selected_action" not in page(viewer, one)
    assert LIST in page(viewer, "/admin/")
    assert LIST not in page(nobody, "/admin/")
    for client in (nobody, viewer, user("ann", "change_task", enforce_csrf_checks=True)):
        assert [client.post(one, form).status_code for one in (LIST, url)] == [403, 403]
    page(viewer, "/office/streamfw/task/", 302)
    text = page(user("ann", "change_task"), "/office/streamfw/task/", **form)
    assert f"/office/streamfw/task/{id}/change/" in text
    assert 'href="/admin/' not in text
    assert tasks.send.get_result(id).status == "READY"
    assert not LogEntry.objects.exists()


def test_retry_and_cancel(ann):
    failed, paused, running = tasks.charge.enqueue(HOSTILE), tasks.wait_for_bank.enqueue(), tasks.for_ever.enqueue()
    until(lambda: status_of(failed) == "FAILED" and listed(ann, state="running") == [running.id])
    until(lambda: listed(ann, name="shop.tasks.wait_for_bank", state="retrying") == [paused.id])
    assert listed(ann, name="shop.tasks.for_ever", state="running") == [running.id]
    assert listed(ann, name="shop.tasks.charge", state="running") == []
    assert "Running (0)" in page(ann, name="shop.tasks.charge")
    detail = page(ann, f"{LIST}{failed.id}/change/")
    assert "raise ValueError(text)" in detail
    assert detail.count(f"{LIST}{failed.id}/history/") == 1
    for text in (detail, page(ann)):
        assert "&lt;img" in text
        assert not re.search("<img src=x|\0|\u202e", text)

    until(lambda: run_on_store(dead_letters))
    assert act(ann, "retry", f"0 {failed.id}") == ["1 task retried."]
    until(lambda: status_of(failed) == "FAILED" and len(failed.errors) == 2 and run_on_store(dead_letters))
    assert act(ann, "retry", f"0 {failed.id}") == [f"Task {failed.id} was not retried: it was retried meanwhile."]
    assert act(ann, "cancel", f"1 {failed.id}", f"0 {running.id}") == [
        "1 task cancelled.",
        f"Task {failed.id} was not cancelled: it is failed.",
    ]
    Path("mended").touch()
    Path("released").touch()
    assert act(ann, "retry", f"1 {failed.id}", f"0 {paused.id}") == ["2 tasks retried."]
    until(lambda: status_of(failed) == status_of(paused) == "SUCCESSFUL")
    assert status_of(running) == "FAILED"
    entry = LogEntry.objects.get(object_id=running.id)
    assert (entry.user.username, entry.change_message) == ("ann", "Cancelled.")
    assert entry.object_repr == f"shop.tasks.for_ever {running.id}"
    assert entry.get_admin_url() in page(ann, "/admin/")
    assert page(ann, f"{LIST}{failed.id}/history/").count("Retried.") == 2


def test_large_arguments_are_cut(ann):
    result = tasks.send.enqueue("small", "я" * 400_000)
    until(lambda: status_of(result) == "SUCCESSFUL")
    text = page(ann, f"{LIST}{result.id}/change/")
    assert "is shortened" in text
    assert re.search(r'id="result">\[\s+&quot;small', text)
    assert len(text) < 120_000
    assert 0 < page(ann).count("я") < 100


def test_the_commands_of_django_find_no_table():
    call_command("makemigrations", "--check", "--dry-run", "-v0")
    call_command("remove_stale_contenttypes", "--noinput")
    for options in ([], ["--all"]):
        call_command("dumpdata", *options, stdout=(dumped := io.StringIO()))
        assert not [one for one in json.loads(dumped.getvalue()) if one["model"].startswith("streamfw")]
    assert User.objects.get(username="ann").has_perm("streamfw.change_task")
    before = listed(user("ann", "change_task"))
    call_command("flush", "--noinput")
    assert listed(user("ann", "change_task")) == before
