"""The tasks of a project with the admin."""

import time
from pathlib import Path

import django

from streamfw import Retry

if django.VERSION >= (6,):
    from django.tasks import task
else:
    from django_tasks import task


@task
def send(*args, **kwargs):
    return args[:1]


@task
def send_all():
    return None


@task
def привет():
    return None


@task
def charge(text):
    if not Path("mended").exists():
        raise ValueError(text)


@task(backend="patient")
def wait_for_bank():
    if not Path("mended").exists():
        raise Retry(after=3600)


@task(backend="patient")
def for_ever():
    while not Path("released").exists():
        time.sleep(0.02)
