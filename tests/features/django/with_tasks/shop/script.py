"""A module with an effect, and without tasks of Django."""

from functools import cache
from pathlib import Path

Path("imported").touch()

from celery import task  # noqa: E402 - the effect comes first


def main():
    Path("called").touch()


@cache
def cached(): ...


@task
def of_celery(): ...


def passed(): ...


remembered = cache(passed)
