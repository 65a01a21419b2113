"""Generated tasks beside pauses, deploys and kills of real worker processes. `django_tasks/` has the project.

`TEST_SEEDS` multiplies the seeds of the matrix. A failure leaves the logs and the trace in the project's folder.
"""

import os
import random
import shutil
from pathlib import Path

import pytest

from tests.features.django.test_admin import with_admin

DATABASES = ("sqlite", "postgres", "mysql")
EVENTS = ("kill", "deploy", "pause")
SEEDS = range(3, 3 + 6 * int(os.environ.get("TEST_SEEDS", "1")))


def play(project, seed, events):
    shutil.copytree(Path(__file__).with_name("django_tasks"), with_admin(project).path, dirs_exist_ok=True)
    project.settings("from plan import STREAMFW, TASKS")
    if project.server is None:
        project.settings('DATABASES["default"]["OPTIONS"] = {"transaction_mode": "IMMEDIATE", "timeout": 60}')
    root = os.fspath(Path(__file__).parents[2])
    print(project.script(f"from scenario import play; play({seed}, {events})", env={"PYTHONPATH": root}))


@pytest.mark.long
@pytest.mark.parametrize(("kind", "event"), list(zip(DATABASES, EVENTS, strict=True)))
def test_no_task_harms_another(make_project, kind, event):
    play(make_project(kind), EVENTS.index(event), [event])


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize(("kind", "seed"), [(DATABASES[seed % 3], seed) for seed in SEEDS])
def test_no_task_harms_another_through_all_events(make_project, kind, seed):
    play(make_project(kind), seed, random.Random(seed).sample(EVENTS, 3))
