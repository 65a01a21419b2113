"""Judges the operator's views: `status`, the admin and the dashboard."""

import asyncio
import io
import json
import re

from django.contrib.auth.models import User
from django.core.management import call_command
from django.test import Client
from plan import QUEUES

from streamfw.integrations.django import tasks
from tests.features.dashboard.kit import visiting


def command(*words):
    call_command("streamfw", *words, stdout=(output := io.StringIO()))
    return output.getvalue()


def judge_status(states):
    """`states`: the label that the admin must have for each call."""
    rows = {row["name"]: row for row in json.loads(command("status", "--json"))}
    for queue in QUEUES:
        labels = [label for call, label in states.items() if call.queue == queue]
        row = rows[f"tasks.default.{queue}"]
        dead = rows.get(f"tasks.default.{queue}.dead", {"waiting": 0})["waiting"]
        shown = {"Ready": row["waiting"], "Running": row["in_work"], "Retrying": row["delayed"], "Failed": dead}
        wanted = {label: labels.count(label) for label in shown}
        if shown != wanted:
            yield f"status shows {shown} for {queue}, not {wanted}"
        if wanted["Ready"] and not row["oldest"]:
            yield f"the waiting tasks of {queue} have no age"


def judge_admin(states):
    client = Client()
    client.force_login(User.objects.get_or_create(username="ann", is_staff=True, is_superuser=True)[0])
    shown, query = {}, [""]
    while query:
        page = client.get(f"/admin/streamfw/task/{query[0]}").content.decode()
        shown.update(re.findall(r'task/([\w-]+)/change/.*?class="state [^>]*>(\w+)', page, re.S))
        query = re.findall(r'rel="next" href="(.*?)"', page)
    for call, label in states.items():
        if shown.get(call.id) != label:
            yield f"the admin shows {shown.get(call.id)}, not {label}: {call}"


def check_dashboard():
    async def visit(app):
        async with visiting(app, interval=1) as visitor:
            await visitor.sees("/schedules", "done", "dead ValueError: no ink")
            await visitor.sees("/", "dead letter")

    asyncio.run(visit(tasks.app()))
