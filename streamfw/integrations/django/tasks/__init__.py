"""A backend for ``django.tasks``, and for its backport django-tasks.

    TASKS = {"default": {"BACKEND": "streamfw.integrations.django.tasks.Backend"}}

A task is a job in one of Django's databases. ``manage.py streamfw run`` runs `app`, which has one subscriber per queue.

An *alias* is one entry of ``settings.TASKS``, such as "default".
"""

from .backend import Backend
from .worker import app

__all__ = ["Backend", "app"]
