"""The values that the admin's two templates show."""

from __future__ import annotations

import math
from collections.abc import Mapping
from datetime import datetime, timedelta
from typing import Final
from urllib.parse import urlencode

from django import forms
from django.contrib.admin.utils import quote
from django.utils import timezone

from streamfw.broker import Connection
from streamfw.errors import DecodeError
from streamfw.integrations.django.tasks.calls import Call, encoded
from streamfw.integrations.django.tasks.results import moment
from streamfw.jobs import Job, JobStore
from streamfw.jobs.actions import can_cancel, can_retry
from streamfw.jobs.filters import task_names
from streamfw.jobs.listing import list_jobs
from streamfw.jobs.lookup import Found, duration_of, news_of
from streamfw.jobs.summary import count_jobs, input_starts
from streamfw.observe.messages import SHOWN, body_text
from streamfw.util.printable import one_line
from streamfw.util.quantities import age

from .store import LABELS

ROWS: Final = 50
_NAMES: Final = 100  # in the filter
_SPANS: Final = {"Past hour": timedelta(hours=1), "Past 24 hours": timedelta(days=1), "Past 7 days": timedelta(days=7)}
_TIME: Final = forms.DateTimeInput({"type": "datetime-local"})


class Filters(forms.Form):  # type: ignore[misc]  # Django has no types
    """The query of the list. Times are in the current time zone."""

    name = forms.CharField(required=False, max_length=1000)
    state = forms.ChoiceField(required=False, choices=list(LABELS.items()))
    since = forms.DateTimeField(required=False, widget=_TIME)
    until = forms.DateTimeField(required=False, widget=_TIME)
    before = forms.CharField(required=False)

    def link(self, **changes: str) -> str:
        """Return the query of the first page with these changes."""
        values = {name: self.data.get(name) for name in ("name", "state", "since", "until")} | changes
        return "?" + urlencode({name: value for name, value in values.items() if value})

    def choices(self, field: str, labels: Mapping[str, str]) -> list[dict[str, object]]:
        """Return the links of a filter, from the label of each value."""
        chosen = self.data.get(field, "")
        return [
            {"label": label, "link": self.link(**{field: value}), "selected": value == chosen}
            for value, label in {"": "All", **labels}.items()
        ]


def time_choices(filters: Filters) -> list[dict[str, object]]:
    """Return the links of the filter by time."""
    has_times = bool(filters.data.get("since") or filters.data.get("until"))
    choices: list[dict[str, object]] = [
        {"label": "Any time", "link": filters.link(since="", until=""), "selected": not has_times}
    ]
    for label, span in _SPANS.items():
        since: datetime = timezone.template_localtime(timezone.now() - span)
        choices.append({"label": label, "link": filters.link(since=f"{since:%Y-%m-%dT%H:%M}", until="")})
    return choices


async def list_values(connection: Connection, filters: Filters, queues: tuple[str, ...]) -> dict[str, object]:
    """Return one page, and its filters by name and state. Raises `ValueError` for a wrong name or cursor."""
    given = filters.cleaned_data
    records = JobStore.of(connection).jobs()
    name = given["name"] or None
    since = given["since"]
    until = given["until"]
    page = await list_jobs(
        connection,
        name=name,
        state=given["state"] or None,
        before=given["before"] or None,
        limit=ROWS,
        queues=queues,
        since=since.timestamp() if since else 0.0,
        until=until.timestamp() if until else math.inf,
    )
    arguments = await input_starts(connection, [job.id for job in page.jobs], page.tasks)
    now = await records.now()
    rows = [
        _row(job, page.tasks.get(job.id), now) | {"round": page.rounds[job.id], "arguments": arguments.get(job.id, "")}
        for job in page.jobs
    ]
    states = dict(LABELS)
    if not (since or until):  # the counts are those of all times
        counts = await count_jobs(connection, name, queues)
        states = {state: f"{LABELS[state]} ({count})" for state, count in counts.items()}
    names = await task_names(records, _NAMES)
    return {
        "headings": ("Task", "State", "Error", "Enqueued", "Attempt"),
        "rows": rows,
        "older": page.older and filters.link(before=page.older),
        "newest": given["before"] and filters.link(),
        "states": filters.choices("state", states),
        "names": filters.choices("name", {one: one for one in names if one.isprintable()}),
        "has_more_names": len(names) == _NAMES,
    }


def _row(job: Job, task: str | None, now: float) -> dict[str, object]:
    seconds = duration_of(job, now)
    return {
        "id": job.id,
        "quoted_id": quote(job.id),
        "name": one_line(task or job.name),
        "state": LABELS[job.state],
        "attempt": job.attempt or "",
        "enqueued": moment(job.created),
        "started": moment(job.started),
        "ended": moment(job.ended),
        "duration": "" if seconds is None else age(seconds),
        "news": one_line(news_of(job)[:1000]),
    }


def task_values(found: Found) -> dict[str, object]:
    """Return the page of one task."""
    call = None
    arguments = found.input_text()
    result = found.result_text()
    if found.input is not None and not found.input_is_cut:
        try:
            call = Call.of(found.input)
            arguments = body_text(encoded({"args": call.args, "kwargs": call.kwargs}), most=SHOWN + 1)
        except (DecodeError, ValueError, RecursionError):
            pass  # another program has written it, so it is shown as it is
    attempts = [
        {"run": run, "started": moment(run.started) if run.worker else None, "traceback": traceback}
        for run, (_, traceback) in zip(found.history, found.attempts(), strict=True)
    ]
    return {
        "task": _row(found.job, found.task, found.now) | {"round": found.round},
        "call": call,
        "arguments": arguments[:SHOWN],
        "result": result[:SHOWN],
        "is_cut": found.input_is_cut or max(len(arguments), len(result)) > SHOWN,
        "attempts": attempts,
        "can_retry": can_retry(found.job, found.is_letter),
        "can_cancel": can_cancel(found.job),
    }
